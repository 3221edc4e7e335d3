//! Reports the tasks that the managers may not know about, for example after a restore.
//!
//! Such a task keeps running until the managers assign it, adopt it or dismiss it.

use std::collections::BTreeMap;

use interfaces::network::NodeNetworking;
use interfaces::runtime::ContainerBackend;
use interfaces::{Clock, SessionDialer};
use lifecycle::DesiredTask;
use lifecycle::unlisted::{Omission, UnlistedStep, decide_unlisted};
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
    /// Starts to follow a restored or forced cluster, which may not know the running tasks.
    pub(super) fn enter_fork(&mut self, leader: &LeaderPosition) -> Result<(), DbError> {
        let runs = DesiredTask::Desired(TaskState::Running);
        let wanted = self.tasks.iter().filter(|(_, task)| *task.wanted.borrow() == runs);
        self.stored.survivors = wanted.map(|(id, _)| wire::id_bytes(id.0)).collect();

        self.set_seen(self.seen().entering(leader));
        self.save_node()
    }

    /// Sorts the tasks that a full set doesn't name into survivors and `removed`. Returns `true` if
    /// there are new survivors.
    pub(super) fn settle_unlisted(
        &mut self,
        sorted_names: &[TaskId],
        omission: Omission,
        removed: &mut Vec<TaskId>,
    ) -> bool {
        let before = self.stored.survivors.len();
        for (id, task) in &self.tasks {
            if sorted_names.binary_search(id).is_ok() || self.is_survivor(*id) {
                continue;
            }
            match decide_unlisted(omission, *task.wanted.borrow(), &task.status) {
                UnlistedStep::Keep => self.stored.survivors.push(wire::id_bytes(id.0)),
                UnlistedStep::Remove => removed.push(*id),
            }
        }
        self.stored.survivors.len() > before
    }

    pub(super) fn has_survivors(&self) -> bool {
        self.survivors().next().is_some() || self.unknown_containers().next().is_some()
    }

    pub(super) fn survivors(&self) -> impl Iterator<Item = TaskId> {
        self.stored.survivors.iter().filter_map(|id| TaskId::from_bytes(id))
    }

    pub(super) fn is_survivor(&self, task: TaskId) -> bool {
        self.survivors().any(|id| id == task)
    }

    pub(super) fn report_survivors(&mut self) {
        let mut revisions = BTreeMap::new();
        let mut tasks = Vec::from_iter(self.unknown_containers());
        for task in self.survivors().filter_map(|id| self.tasks.get(&id)) {
            revisions.extend(
                task.stored.revision.iter().map(|item| ((&item.service, item.revision), item)),
            );
            tasks.push(v1::Survivor {
                assignment: task.stored.assignment.clone(),
                status: Some((&task.status).into()),
                service_name: None,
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

    pub(super) fn dismiss(&mut self, dismissed: &v1::Dismiss) {
        let ids = self.survivors().filter(|id| dismissed.tasks.contains(&wire::id_bytes(id.0)));
        for (id, task) in ids.filter_map(|id| self.tasks.get_key_value(&id)) {
            self.abandon_claim(*id);
            task.wanted.send_replace(DesiredTask::Deleted);
        }
        for id in dismissed.tasks.iter().filter_map(|id| TaskId::from_bytes(id)) {
            self.remove_unclaimed(id);
        }
    }
}
