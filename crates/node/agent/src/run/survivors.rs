//! Reports the tasks that restored managers may not know about.
//!
//! A task from before a restore keeps running until the managers adopt it or dismiss it.

use std::collections::BTreeMap;

use interfaces::network::NodeNetworking;
use interfaces::runtime::ContainerBackend;
use interfaces::{Clock, SessionDialer};
use lifecycle::DesiredTask;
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
    /// Handles the welcome message. Ends the session if it comes from managers that this node does
    /// not follow.
    pub(super) fn follow(&mut self, welcome: v1::Welcome) -> Result<(), DbError> {
        let epoch = self.stored.epoch;
        let is_other = welcome.incarnation != self.stored.incarnation;
        // An older release on this node may have stored the epoch without its incarnation.
        let is_bound = self.stored.incarnation != 0 && welcome.epoch == epoch;
        if is_other && (welcome.epoch < epoch || is_bound) {
            tracing::warn!(
                "rejected the managers: this node belongs to another restore of the swarm"
            );
            self.close_session("the managers belong to another restore of the swarm");
            return Ok(());
        }
        if is_other {
            let runs = DesiredTask::Desired(TaskState::Running);
            let wanted = self.tasks.iter().filter(|(_, task)| *task.wanted.borrow() == runs);
            self.stored.survivors = wanted.map(|(id, _)| wire::id_bytes(id.0)).collect();
            self.stored.epoch = welcome.epoch;
            self.stored.index = 0;
            self.stored.incarnation = welcome.incarnation;
            self.db.write(&Batch { node: Some(self.stored.clone()), ..Batch::default() })?;
        }
        self.apply_welcome(welcome);
        if welcome.incarnation != 0 {
            self.report_survivors();
        }
        Ok(())
    }

    pub(super) fn survivors(&self) -> impl Iterator<Item = TaskId> {
        self.stored.survivors.iter().filter_map(|id| TaskId::from_bytes(id))
    }

    pub(super) fn is_survivor(&self, task: TaskId) -> bool {
        self.survivors().any(|id| id == task)
    }

    fn report_survivors(&mut self) {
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
        self.unreported.extend(
            confirmed.iter().filter_map(|id| Some((*id, self.tasks.get(id)?.status.clone()))),
        );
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
