//! Stops all of the node's tasks, when its host shuts down or the node has been removed.
//!
//! A shutdown needs no manager, because the whole cluster may be shutting down. The managers see
//! tasks that have stopped without being asked to, and replace them.

use interfaces::network::NodeNetworking;
use interfaces::runtime::ContainerBackend;
use interfaces::{Clock, SessionDialer};
use lifecycle::DesiredTask;
use lifecycle::shutdown::{LiveTask, tasks_to_stop};
use types::{ServiceSpec, TaskState};
use wire::v1::{ManagerMessage, NodeMessage};

use super::Agent;
use crate::logs::LogUplink;
use crate::task::is_wanted;

impl<R, N, C, D> Agent<R, N, C, D>
where
    R: ContainerBackend,
    N: NodeNetworking,
    C: Clock,
    D: SessionDialer<NodeMessage, ManagerMessage> + LogUplink,
{
    /// The managers replace a removed node's tasks, and can send it no other order. The containers
    /// stay, with their logs and anonymous volumes, until the node leaves.
    pub(super) fn stop_after_removal(&mut self) {
        if !self.orders.send_if_modified(|it| !std::mem::replace(&mut it.removed, true)) {
            return;
        }

        tracing::warn!("stopping all tasks, because this node was removed from the cluster");
        for task in self.tasks.values().filter(|task| is_wanted(*task.wanted.borrow())) {
            task.wanted.send_replace(DesiredTask::Desired(TaskState::Shutdown));
        }
        self.stop_unclaimed();
    }

    /// Stops the tasks whose turn has come, if the host is shutting down.
    pub(super) fn advance_halt(&mut self) {
        if !*self.halt.borrow_and_update() {
            return;
        }
        let mut live = Vec::new();
        for (id, task) in self.tasks.iter().filter(|(_, task)| !task.status.state.is_terminal()) {
            let Some(revision) = &task.stored.revision else { continue };
            let name = revision.service_name.clone();
            let labels = revision.service_labels.clone();
            live.push(LiveTask {
                id: *id,
                service: ServiceSpec { name, labels, ..Default::default() },
            });
        }
        for id in tasks_to_stop(&live) {
            let Some(task) = self.tasks.get_mut(&id) else { continue };
            if is_wanted(*task.wanted.borrow()) {
                task.is_halted = true;
                task.wanted.send_replace(DesiredTask::Desired(TaskState::Shutdown));
            }
        }
        let is_done = live.is_empty();
        self.orders.send_if_modified(|it| std::mem::replace(&mut it.is_halted, is_done) != is_done);
    }
}
