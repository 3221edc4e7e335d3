//! Counts each version's crashes, in the change that reports them.

use std::sync::Arc;

use base::Timestamp;
use types::replay::Gate;
use types::{Crashes, Service, TaskCause, TaskId, TaskState};

use crate::Snapshot;

impl Snapshot {
    /// The crashes of the service's current version, if it has had any.
    #[must_use]
    pub fn crashes(&self, service: &Service) -> Option<&Crashes> {
        let history = self.history.services.get(&service.id)?;
        history.crashes.get(&history.current()?.number)
    }

    /// Call this once, when the task's new status has been stored.
    pub(crate) fn count_crash(&mut self, now: Timestamp, id: TaskId) {
        let task = self.task(id).filter(|task| task.status.state.is_terminal());
        let Some(task) = task.filter(|_| self.follows(Gate::CrashCounts)) else { return };
        let Some(service) = self.service(task.service) else { return };
        let status = &task.status;

        // An unhealthy task is replaced before it has exited.
        let was_wanted =
            task.desired <= TaskState::Running || status.cause() == TaskCause::HealthCheckFailed;
        let is_counted = was_wanted
            && service.spec.is_crash(status)
            && !service.spec.mode.is_job()
            && !self.is_pre_deploy(task)
            && (task.revision == service.revision || !service.has_unfinished_update());
        if !is_counted {
            return;
        }

        let has_run = status.ran_since > Timestamp::ZERO;
        let run = if has_run { status.at.since(status.ran_since) } else { base::Millis::ZERO };
        let mut history = Arc::unwrap_or_clone(self.history(service));
        let Some(number) = history.current().map(|version| version.number) else { return };
        history.crashes.entry(number).or_default().add(now, run);
        let service = service.id;
        self.history.services.insert(service, Arc::new(history));
    }
}
