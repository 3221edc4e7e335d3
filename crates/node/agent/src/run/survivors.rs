//! Reports the tasks that restored managers may not know about.
//!
//! A task from before a restore keeps running until the managers adopt it or dismiss it.

use std::collections::BTreeMap;

use interfaces::network::NodeNetworking;
use interfaces::runtime::ContainerBackend;
use interfaces::{Clock, SessionDialer};
use lifecycle::DesiredTask;
use recovery::LeaderPosition;
use types::{TaskId, TaskState};
use wire::v1::node_message::Message as Out;
use wire::v1::{self, ManagerMessage, NodeMessage};

use super::Agent;
use crate::db::{Batch, DbError};
use crate::logs::LogUplink;

impl<R, N, C, D> Agent<R, N, C, D>
where
    R: ContainerBackend,
    N: NodeNetworking,
    C: Clock,
    D: SessionDialer<NodeMessage, ManagerMessage> + LogUplink,
{
    /// Starts to follow a restored cluster, which may not know the running tasks.
    pub(super) fn enter_restore(&mut self, leader: &LeaderPosition) -> Result<(), DbError> {
        let runs = DesiredTask::Desired(TaskState::Running);
        let wanted = self.tasks.iter().filter(|(_, task)| *task.wanted.borrow() == runs);
        self.stored.survivors = wanted.map(|(id, _)| wire::id_bytes(id.0)).collect();

        self.set_seen(self.seen().entering(leader));
        self.save_node()
    }

    pub(super) fn survivors(&self) -> impl Iterator<Item = TaskId> {
        self.stored.survivors.iter().filter_map(|id| TaskId::from_bytes(id))
    }

    pub(super) fn is_survivor(&self, task: TaskId) -> bool {
        self.survivors().any(|id| id == task)
    }

    pub(super) fn report_survivors(&mut self) {
        let mut revisions = BTreeMap::new();
        let mut tasks = Vec::new();
        for task in self.survivors().filter_map(|id| self.tasks.get(&id)) {
            revisions.extend(
                task.stored.revision.iter().map(|item| ((&item.service, item.revision), item)),
            );
            tasks.push(v1::Survivor {
                assignment: task.stored.assignment.clone(),
                status: Some((&task.status).into()),
            });
        }
        let revisions = revisions.into_values().cloned().collect();
        self.send(Out::Survivors(v1::Survivors { revisions, tasks }));
    }

    /// Turns the survivors that the managers have assigned into ordinary tasks.
    pub(super) fn confirm_survivors(&mut self, named: &[TaskId], batch: &mut Batch) {
        let confirmed: Vec<TaskId> = self.survivors().filter(|id| named.contains(id)).collect();
        // Managers ignore a task's reports until they adopt it, so send them again.
        confirmed.iter().for_each(|id| self.queue_report(*id));
        self.drop_survivors(&confirmed, batch);
    }

    /// Notifies the managers if a batch from the task loops affects a survivor.
    pub(super) fn note_survivors(&mut self, batch: &mut Batch) {
        if batch.put.iter().map(|(id, _)| id).chain(&batch.delete).any(|id| self.is_survivor(*id)) {
            self.drop_survivors(&batch.delete.clone(), batch);
            self.report_survivors();
        }
    }

    fn drop_survivors(&mut self, tasks: &[TaskId], batch: &mut Batch) {
        self.stored
            .survivors
            .retain(|id| TaskId::from_bytes(id).is_some_and(|id| !tasks.contains(&id)));
        batch.node = Some(self.stored.clone());
    }

    pub(super) fn dismiss(&self, dismissed: &v1::Dismiss) {
        let ids = self.survivors().filter(|id| dismissed.tasks.contains(&wire::id_bytes(id.0)));
        for task in ids.filter_map(|id| self.tasks.get(&id)) {
            task.wanted.send_replace(DesiredTask::Deleted);
        }
    }
}
