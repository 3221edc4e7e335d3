//! Decides whether to start, stop or remove a standalone container, including restart policies and
//! back-off.
//!
//! Each start is a numbered run, which is stored before it begins. An observation only counts for
//! its own run, so a crash between any two steps never starts a run twice.

use base::{Millis, Timestamp};
use serde::{Deserialize, Serialize};

/// The desired state of a standalone container.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ContainerGoal {
    #[default]
    Stopped,
    Running,
    /// The container is running and a user has sent its stop signal, so no policy restarts it.
    LastRun,
    Removed,
    RemovedWithVolumes,
}

impl ContainerGoal {
    #[must_use]
    pub const fn is_removal(self) -> bool {
        matches!(self, Self::Removed | Self::RemovedWithVolumes)
    }
}

/// What to do when a run ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExitPolicy {
    No,
    /// `--rm`.
    Remove,
    /// At most so many restarts; zero: any number.
    OnFailure(u64),
    UnlessStopped,
    Always,
}

/// The stored progress of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RunRecord {
    pub goal: ContainerGoal,
    /// The newest run that was asked for, from 1.
    pub run: u64,
    /// The newest run whose exit is recorded in `exit`.
    pub ended: u64,
    pub exit: RunExit,
    /// Restarts by the policy since the last start by hand.
    pub restarts: u64,
    /// Pause between `exit` and `run`; zero after a start by hand.
    pub backoff: Millis,
    /// Boot id of the machine at the last command.
    pub boot: String,
}

/// The end of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RunExit {
    pub code: i32,
    pub oom: bool,
    /// Reason why the program could not be started; empty if it ran.
    pub error: String,
    /// Start and end of the last run whose program ran.
    pub span: Option<(Timestamp, Timestamp)>,
    pub at: Timestamp,
}

/// The newest run, as the runtime shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RunObservation {
    NotBegun,
    Running(u64),
    Ended(u64, RunExit),
}

/// The state of the node that a decision depends on.
#[derive(Clone, Copy, Debug)]
pub struct HostContext<'a> {
    pub now: Timestamp,
    pub boot: &'a str,
    /// The host is shutting down. Nothing runs, and goals are kept for the next boot.
    pub halted: bool,
    /// Time since which the container waits for others that it needs; `None`: they are ready.
    pub blocked_since: Option<Timestamp>,
}

/// The next action. Decide again after it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StandaloneStep {
    Wait,
    Sleep(Millis),
    Start,
    Stop,
    /// A run has ended: store this record.
    Finish(RunRecord),
    Store(RunRecord),
    Remove,
}

impl RunRecord {
    /// The record after `start` or `restart`. A run that is still going is stopped first.
    #[must_use]
    pub fn started(&self) -> Self {
        let run = self.run + 1;
        Self {
            goal: ContainerGoal::Running,
            run,
            restarts: 0,
            backoff: Millis::ZERO,
            ..self.clone()
        }
    }

    /// The record after the end of a run, or after a start that failed.
    #[must_use]
    pub fn finished(&self, run: u64, exit: &RunExit, policy: ExitPolicy) -> Self {
        let span = exit.span.or(self.exit.span);
        let mut next = Self { ended: run, exit: RunExit { span, ..exit.clone() }, ..self.clone() };
        if run < self.run || !matches!(self.goal, ContainerGoal::Running | ContainerGoal::LastRun) {
            return next;
        }
        let is_due = match policy {
            ExitPolicy::No | ExitPolicy::Remove => false,
            ExitPolicy::OnFailure(max) => exit.code != 0 && (max == 0 || self.restarts < max),
            ExitPolicy::UnlessStopped | ExitPolicy::Always => true,
        };
        if !is_due || self.goal == ContainerGoal::LastRun {
            return Self { goal: ContainerGoal::Stopped, ..next };
        }
        let was_steady = exit.span.is_some_and(|(start, end)| end.since(start) >= STEADY_RUN);
        let doubled = self.backoff.saturating_mul(2).clamp(BACKOFF_MIN, BACKOFF_MAX);
        next.backoff = if was_steady { BACKOFF_MIN } else { doubled };
        next.run = run + 1;
        next.restarts = self.restarts + 1;
        next
    }
}

/// Decides the next step for one container.
#[must_use]
pub fn decide_standalone(
    record: &RunRecord,
    policy: ExitPolicy,
    seen: &RunObservation,
    around: HostContext<'_>,
) -> StandaloneStep {
    match seen {
        RunObservation::Running(run) => {
            let may_run = matches!(record.goal, ContainerGoal::Running | ContainerGoal::LastRun)
                && !around.halted;
            return if may_run && *run == record.run {
                StandaloneStep::Wait
            } else {
                StandaloneStep::Stop
            };
        }
        RunObservation::Ended(run, exit) if *run > record.ended => {
            return StandaloneStep::Finish(record.finished(*run, exit, policy));
        }
        RunObservation::Ended(..) | RunObservation::NotBegun => {}
    }
    let is_new_boot = record.boot != around.boot && record.exit.span.is_some();
    match (record.goal, policy) {
        (ContainerGoal::Removed | ContainerGoal::RemovedWithVolumes, _) => StandaloneStep::Remove,
        (ContainerGoal::Running, _) => decide_start(record, around),
        (_, ExitPolicy::Remove) if record.run > 0 => StandaloneStep::Remove,
        (_, ExitPolicy::Always) if is_new_boot => StandaloneStep::Store(record.started()),
        _ => StandaloneStep::Wait,
    }
}

fn decide_start(record: &RunRecord, around: HostContext<'_>) -> StandaloneStep {
    let HostContext { now, halted, blocked_since, .. } = around;
    // A future time means that the clock was set back, and must not delay anything.
    let is_within = |from: Timestamp, length: Millis| (from..from + length).contains(&now);
    if halted {
        StandaloneStep::Wait
    } else if is_within(record.exit.at, record.backoff) {
        StandaloneStep::Sleep((record.exit.at + record.backoff).since(now))
    } else if blocked_since.is_some_and(|since| is_within(since, BLOCKED_MAX)) {
        StandaloneStep::Sleep(BLOCKED_PERIOD)
    } else {
        StandaloneStep::Start
    }
}

/// Docker's back-off, and how long a run must last to reset it.
const BACKOFF_MIN: Millis = Millis(100);
const BACKOFF_MAX: Millis = Millis::from_secs(60);
const STEADY_RUN: Millis = Millis::from_secs(10);
/// A dependency that never gets ready, or a cycle, delays a start by this much.
const BLOCKED_MAX: Millis = Millis::from_secs(60);
const BLOCKED_PERIOD: Millis = Millis(100);

#[cfg(test)]
mod tests;
