//! Makes a task wait for the host ports that an earlier task of its slot still has on this node.

use std::collections::BTreeMap;

use interfaces::Clock;
use interfaces::network::NodeNetworking;
use interfaces::runtime::{ContainerBackend, RuntimeError};
use lifecycle::host_ports::{TaskPorts, holds_ports};
use tokio::sync::watch;
use types::{TaskCause, TaskId, TaskStatus};

use super::TaskLoop;

/// The tasks of this node that a successor may have to wait for.
pub(crate) type Occupants = watch::Sender<BTreeMap<TaskId, TaskPorts>>;

impl<R: ContainerBackend, N: NodeNetworking, C: Clock> TaskLoop<R, N, C> {
    /// Tells the other tasks' loops what this task holds now.
    pub(crate) fn publish_holding(&self) {
        let has_ports = !self.network.container.host_ports.is_empty()
            && holds_ports(&self.status, &self.observed);
        let occupant = has_ports.then(|| self.task_ports());

        let task = &self.identity;
        self.node.occupants.send_if_modified(|all| match occupant {
            None => all.remove(&task.id).is_some(),
            Some(occupant) if all.get(&task.id) == Some(&occupant) => false,
            Some(occupant) => {
                all.insert(task.id, occupant);
                true
            }
        });
    }

    /// If a predecessor has one of the task's host ports, fetches the image and reports that. The
    /// managers then stop the predecessor.
    pub(super) async fn wait_for_ports(&mut self) -> Result<(), RuntimeError> {
        if !self.has_predecessor(&self.node.occupants.borrow()) {
            return Ok(());
        }

        self.image().await?;
        let message = Some("waiting for the old task's ports".into());
        let stated_cause = Some(TaskCause::AwaitsPorts);
        self.report(TaskStatus { message, stated_cause, ..self.status.clone() }).await;
        let mut occupants = self.node.occupants.subscribe();
        // This can't fail, because the node's context owns the sender.
        let _ = occupants.wait_for(|all| !self.has_predecessor(all)).await;
        Ok(())
    }

    fn has_predecessor(&self, all: &BTreeMap<TaskId, TaskPorts>) -> bool {
        let own = self.task_ports();
        all.iter().any(|(id, holder)| *id != self.identity.id && own.waits_for(holder))
    }

    fn task_ports(&self) -> TaskPorts {
        let ports = self.network.container.host_ports.clone();
        TaskPorts { service: self.identity.service, slot: self.identity.slot, ports }
    }
}
