//! The status texts that managers act on. Nodes of every release send the same words, so they must
//! not change.

use crate::{Task, TaskState, TaskStatus};

pub const NODE_RESTARTED: &str = "the node restarted";
pub const CONTAINER_LOST: &str = "the container was lost: its exit status is unknown";
pub const TASK_LOST: &str = "the node no longer has this task: its record of it is gone";
/// The start of a running task's message while a published port has no listener.
pub const NOT_LISTENING: &str = "started, but it did not listen on all of its published ports";
/// The start of the message of a task that failed its health check. The check's output follows.
pub const HEALTH_CHECK_FAILED: &str = "the last health check";
/// The runtime's and the C library's texts for a full disk.
const NO_SPACE: [&str; 2] = ["no space left in ", "No space left on device"];

impl TaskStatus {
    /// `true` if the task ended with its node, which says nothing about the service or about the
    /// node's ability to run it.
    #[must_use]
    pub fn ended_with_node(&self) -> bool {
        let errors = [NODE_RESTARTED, CONTAINER_LOST, TASK_LOST];
        self.error.as_deref().is_some_and(|error| errors.contains(&error))
    }

    #[must_use]
    pub fn is_out_of_disk_space(&self) -> bool {
        self.error.as_deref().is_some_and(|error| NO_SPACE.iter().any(|it| error.contains(it)))
    }

    #[must_use]
    pub fn is_not_listening(&self) -> bool {
        self.state == TaskState::Running
            && self.message.as_deref().is_some_and(|message| message.starts_with(NOT_LISTENING))
    }

    /// The result and output of the health check that ended the task.
    #[must_use]
    pub fn failed_health_check(&self) -> Option<&str> {
        self.message.as_deref().filter(|message| message.starts_with(HEALTH_CHECK_FAILED))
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
