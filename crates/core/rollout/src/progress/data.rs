//! The verdict on a service whose task waits for another writer.

use state::TaskPhase;
use types::delivery::ProgressState;
use types::{ReasonCode, TaskCause};

use super::{DECISION_MAX, Judge, Progress, ProgressCause};
use crate::writers::held_data;

impl Judge<'_> {
    /// A wait that only the user can end is over for the command.
    pub(super) fn waiting_for_user(&self) -> Option<Progress> {
        if self.service.spec.is_stopped() {
            return None;
        }
        if let Some(held) = held_data(self.view, self.service) {
            // The same deploy may just have changed the holder.
            let is_certain = self.now >= held.since.max(self.changed_at()) + DECISION_MAX;
            let state = if is_certain { ProgressState::Failed } else { ProgressState::Working };
            let message = self.after_rollback(held.message.to_owned());
            return Some(self.verdict(state, ProgressCause::Obstacle, message));
        }

        let overdue = self.reasons().find(|reason| reason.code == ReasonCode::ExitOverdue)?;
        let message = self.after_rollback(overdue.message.clone());
        Some(self.verdict(ProgressState::Blocked, ProgressCause::Obstacle, message))
    }

    /// Describes a task that its node holds back until another writer has exited.
    pub(super) fn awaited_writer(&self) -> Option<String> {
        let task = self.tasks().find(|task| {
            matches!(task.status.cause(), TaskCause::AwaitsWriter | TaskCause::DataHeld)
                && self.view.phase(task) == TaskPhase::Starting
        })?;
        Some(format!("task {}: {}", self.name(task), task.status.message.as_deref()?))
    }
}
