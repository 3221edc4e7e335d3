//! Tells a crash from a periodic run, and counts the crashes of a service's version.

use base::{Millis, Nanos, Timestamp};

use crate::{RestartCondition, ServiceSpec, TaskState, TaskStatus};

/// The crashes of one version, in all of its slots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Crashes {
    pub total: u64,
    /// When the last of them were stored, oldest first.
    pub recent: Vec<Timestamp>,
    /// How long the last task had run.
    pub last_run: Millis,
}

impl Crashes {
    pub const RECENT_MAX: usize = 20;

    pub fn add(&mut self, at: Timestamp, run: Millis) {
        self.total += 1;
        self.last_run = run;
        self.recent.push(at);
        self.recent.drain(..self.recent.len().saturating_sub(Self::RECENT_MAX));
    }
}

impl ServiceSpec {
    /// An exit with 0 before an explicit restart delay is a periodic run, unless the service is
    /// meant to answer requests.
    ///
    /// For example, `--restart-delay 1h IMAGE cleanup` runs hourly. But a web server with a
    /// published port and that delay has failed if it exits with 0.
    #[must_use]
    pub fn is_periodic_run(&self, status: &TaskStatus) -> bool {
        let task = &self.task;
        let is_routed = |key: &String| key == crate::web::HTTP || key.starts_with("traefik.");
        status.state == TaskState::Complete
            && !self.mode.is_job()
            && task.restart.condition == RestartCondition::Any
            && task.restart.delay != Nanos::ZERO
            && task.has_explicit_restart_delay()
            && task.container.healthcheck.is_none()
            && self.ports().is_empty()
            && !self.labels.keys().any(is_routed)
    }

    /// `true` if a task with this status has exited, although it was meant to keep running.
    #[must_use]
    pub fn is_crash(&self, status: &TaskStatus) -> bool {
        match status.state {
            TaskState::Failed => !status.ended_with_node(),
            TaskState::Complete => {
                self.task.restart.condition == RestartCondition::Any
                    && !self.is_periodic_run(status)
            }
            _ => false,
        }
    }
}
