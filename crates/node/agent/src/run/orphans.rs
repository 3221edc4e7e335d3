//! Handles containers that belong to no stored task, for example after the task database was lost.
//!
//! Such a container may be the only evidence that its task has run. It is stopped at once, but only
//! removed once the managers' assignments show that the task no longer exists.

use std::sync::Arc;

use base::Millis;
use interfaces::network::NodeNetworking;
use interfaces::runtime::ContainerBackend;
use interfaces::{Clock, SessionDialer};
use lifecycle::TaskObservation;
use types::TaskId;
use wire::v1::{ManagerMessage, NodeMessage};

use super::Agent;
use crate::logs::LogUplink;

impl<R, N, C, D> Agent<R, N, C, D>
where
    R: ContainerBackend,
    N: NodeNetworking,
    C: Clock,
    D: SessionDialer<NodeMessage, ManagerMessage> + LogUplink,
{
    /// Stops the container now, because the managers replace a task that its node doesn't report.
    pub(super) async fn keep_orphan(&mut self, id: String) {
        tracing::warn!(container.id = id, "found a container without a stored task");
        if let Err(error) = self.node.runtime.stop(&id, Millis::ZERO).await {
            tracing::warn!(container.id = id, %error, "cannot stop an orphaned container");
            remove(&self.node.runtime, &id).await;
        }
        self.orphans.insert(id);
    }

    /// Returns the state of a newly assigned task's container, and leaves that to the task's loop.
    /// An orphan's exit code isn't trusted, because `keep_orphan` may have caused the exit.
    pub(super) fn claim_orphan(&mut self, task: TaskId) -> TaskObservation {
        match self.orphans.remove(&task.to_string()) {
            true => TaskObservation::Lost,
            false => TaskObservation::Absent,
        }
    }

    /// Removes the orphans that no task has claimed. Call this after a full set of assignments.
    pub(super) fn remove_orphans(&mut self) {
        for id in std::mem::take(&mut self.orphans) {
            let node = Arc::clone(&self.node);
            self.loops.spawn(async move { remove(&node.runtime, &id).await });
        }
    }
}

async fn remove(runtime: &impl ContainerBackend, id: &str) {
    match runtime.remove(id).await {
        Ok(()) => tracing::warn!(container.id = id, "removed an orphaned container"),
        Err(error) => {
            tracing::warn!(container.id = id, %error, "cannot remove an orphaned container");
        }
    }
}
