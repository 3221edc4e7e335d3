//! What a task's status says about its failure, and the messages that go with the causes.
//!
//! Statuses that were stored below format level 5 have only such a message, and no cause.

use crate::{Task, TaskCause, TaskState, TaskStatus, legacy_text};

pub const NODE_RESTARTED: &str = "the node restarted";
pub const CONTAINER_LOST: &str = "the container was lost: its exit status is unknown";
pub const TASK_LOST: &str = "the node no longer has this task: its record of it is gone";
/// The start of a running task's message while a published port has no listener.
pub const NOT_LISTENING: &str = "started, but it did not listen on all of its published ports";
/// The start of the message of a task that failed its health check. The check's output follows.
pub const HEALTH_CHECK_FAILED: &str = "the last health check";

impl TaskStatus {
    #[must_use]
    pub fn cause(&self) -> TaskCause {
        self.stated_cause.unwrap_or_else(|| legacy_text::task_cause(self))
    }

    /// `true` if the task ended with its node, which says nothing about the service or about the
    /// node's ability to run it.
    #[must_use]
    pub fn ended_with_node(&self) -> bool {
        matches!(
            self.cause(),
            TaskCause::NodeRestarted | TaskCause::ContainerLost | TaskCause::TaskLost
        )
    }

    #[must_use]
    pub fn is_out_of_disk_space(&self) -> bool {
        self.cause() == TaskCause::DiskFull
    }

    #[must_use]
    pub fn is_not_listening(&self) -> bool {
        self.state == TaskState::Running && self.cause() == TaskCause::NotListening
    }

    /// `true` if the task has failed its health check, and its process has not exited yet. Its node
    /// stops it without an order, and then reports it as failed.
    #[must_use]
    pub fn is_unhealthy(&self) -> bool {
        !self.state.is_terminal() && self.stated_cause == Some(TaskCause::HealthCheckFailed)
    }

    /// `true` if the task has failed, or will be reported as failed once its process has exited.
    #[must_use]
    pub fn is_failing(&self) -> bool {
        self.has_failed() || self.is_unhealthy()
    }

    /// `true` if the task is over, or about to be, although nobody has told it to stop.
    #[must_use]
    pub fn ends_by_itself(&self) -> bool {
        self.is_failing() || self.state == TaskState::Complete
    }

    #[must_use]
    pub fn awaits_secrets(&self) -> bool {
        self.state < TaskState::Running && self.stated_cause == Some(TaskCause::AwaitsSecrets)
    }

    /// The result and output of the health check that ended the task.
    #[must_use]
    pub fn failed_health_check(&self) -> Option<&str> {
        self.message.as_deref().filter(|_| self.cause() == TaskCause::HealthCheckFailed)
    }
}

impl Task {
    /// `true` if the task ended because its node lost power, rebooted or shut down.
    #[must_use]
    pub fn was_interrupted(&self) -> bool {
        let is_halted =
            self.status.state == TaskState::Shutdown && self.desired <= TaskState::Running;
        is_halted || self.status.ended_with_node()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_status_without_a_cause_gets_that_of_its_message() {
        for (text, cause) in [
            (NODE_RESTARTED, TaskCause::NodeRestarted),
            (CONTAINER_LOST, TaskCause::ContainerLost),
            (TASK_LOST, TaskCause::TaskLost),
            (NOT_LISTENING, TaskCause::NotListening),
            (HEALTH_CHECK_FAILED, TaskCause::HealthCheckFailed),
        ] {
            let status = TaskStatus {
                message: Some(text.into()),
                error: Some(text.into()),
                ..TaskStatus::default()
            };
            assert_eq!(status.cause(), cause);
        }
    }
}
