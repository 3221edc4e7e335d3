//! The one definition of a running task, for rollouts, dependencies, problems and waiting commands.
//!
//! `apply` checks transitions with it, so a change needs a new format level.

use types::{Task, TaskState, limits};

use crate::Snapshot;

impl Snapshot {
    /// `true` if the task is running on a reachable node, and its update doesn't wait for it.
    #[must_use]
    pub fn is_ready(&self, task: &Task) -> bool {
        task.desired == TaskState::Running
            && task.status.state == TaskState::Running
            && self.node_of(task).is_some_and(|node| !node.is_lost() && !self.is_unheard(node.id))
            && !self.awaits_port(task)
    }

    /// `true` if the task is running, but a published or proxied port has no listener.
    #[must_use]
    pub fn is_silent(&self, task: &Task) -> bool {
        // An older node reports that a port is silent, but not when that ends.
        task.status.is_not_listening()
            && self.node_of(task).is_some_and(|node| {
                !node.is_lost() && node.description.format_level >= limits::MONITORING_LEVEL
            })
    }

    /// `true` for a silent task that may not replace an old one before it listens.
    #[must_use]
    pub fn awaits_port(&self, task: &Task) -> bool {
        self.is_silent(task)
            && self.service(task.service).is_some_and(|service| {
                service.must_listen_after().is_some_and(|revision| task.revision > revision)
                    && service.hold().is_none_or(|hold| !hold.is_stable(task.revision))
            })
    }
}
