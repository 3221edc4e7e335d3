//! Makes a task wait for the host ports that an earlier task of its slot still has on this node.
//!
//! The managers assign a replacement while the old task has its ports, so that the image is pulled
//! first.

use std::collections::BTreeMap;

use interfaces::Clock;
use interfaces::network::NodeNetworking;
use interfaces::runtime::{ContainerBackend, RuntimeError};
use lifecycle::TaskObservation;
use tokio::sync::watch;
use types::{HostPort, ServiceId, Slot, TaskCause, TaskId, TaskStatus};

use super::TaskLoop;

/// The tasks of this node that a successor may have to wait for.
pub(crate) type Occupants = watch::Sender<BTreeMap<TaskId, Occupant>>;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Occupant {
    service: ServiceId,
    slot: Slot,
    ports: Vec<HostPort>,
}

impl<R: ContainerBackend, N: NodeNetworking, C: Clock> TaskLoop<R, N, C> {
    /// Tells the other tasks' loops what this task holds now.
    pub(crate) fn publish_holding(&self) {
        let ports = &self.network.container.host_ports;
        // The ports are released when the task is reported as ended.
        let has_ports = !ports.is_empty()
            && self.observed != TaskObservation::Absent
            && !self.status.state.is_terminal();

        let task = &self.identity;
        let occupant = has_ports.then(|| Occupant {
            service: task.service,
            slot: task.slot,
            ports: ports.clone(),
        });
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

    fn has_predecessor(&self, all: &BTreeMap<TaskId, Occupant>) -> bool {
        let task = &self.identity;
        let own = &self.network.container.host_ports;
        all.iter().any(|(id, other)| {
            *id != task.id
                && other.service == task.service
                && other.slot == task.slot
                && other.ports.iter().any(|held| own.iter().any(|port| collide(held, port)))
        })
    }
}

/// A port without a fixed number is always available.
fn collide(one: &HostPort, other: &HostPort) -> bool {
    one.published != 0
        && (one.protocol, one.published) == (other.protocol, other.published)
        && (one.host.is_empty() || other.host.is_empty() || one.host == other.host)
}
