//! Reports the tasks' statuses to the managers.

use base::Millis;
use interfaces::network::NodeNetworking;
use interfaces::runtime::ContainerBackend;
use interfaces::{Clock, SessionDialer};
use lifecycle::DesiredTask;
use types::{TaskId, TaskState};
use wire::v1::node_message::Message as Out;
use wire::v1::{self, ManagerMessage, NodeMessage};

use super::{Agent, Connection, LocalTask};
use crate::db::{Batch, DbError};
use crate::logs::LogUplink;

/// How often a report that is due tries a congested session again.
const CONGESTION_DELAY: Millis = Millis(100);

impl LocalTask {
    /// How long the task's status may wait for a later one to replace it.
    pub(super) fn report_delay(&self) -> Millis {
        let desired = match *self.wanted.borrow() {
            DesiredTask::Desired(state) => state,
            DesiredTask::Deleted => TaskState::Remove,
        };
        lifecycle::report_delay(&self.status, desired, self.restart)
    }
}

impl<R, N, C, D> Agent<R, N, C, D>
where
    R: ContainerBackend,
    N: NodeNetworking,
    C: Clock,
    D: SessionDialer<NodeMessage, ManagerMessage> + LogUplink,
{
    pub(super) fn queue_report(&mut self, id: TaskId) {
        let Some(task) = self.tasks.get(&id) else { return };
        let delay = task.report_delay();
        self.unreported.push(
            id,
            task.status.clone(),
            Millis(self.node.clock.monotonic().0 + delay.0),
        );
    }

    /// A new session reports everything, so nothing is due without one.
    pub(super) fn next_report(&self) -> Millis {
        let due =
            self.unreported.next_due().filter(|_| matches!(self.connection, Connection::Up(_)));
        match due {
            Some(_) if self.is_congested() => {
                Millis(self.node.clock.monotonic().0 + CONGESTION_DELAY.0)
            }
            due => due.unwrap_or(Millis::MAX),
        }
    }

    /// Sends the statuses that are due. They are stored first, so that a restarted daemon never
    /// reports an earlier one.
    pub(super) fn report(&mut self) -> Result<(), DbError> {
        if self.is_congested() {
            return Ok(());
        }
        let Connection::Up(session) = &mut self.connection else { return Ok(()) };
        let complete = std::mem::take(&mut session.inventory_due);
        let due = self.unreported.take_due(self.node.clock.monotonic());
        if due.is_empty() && !complete {
            return Ok(());
        }

        let mut batch = Batch::default();
        for (id, _) in &due {
            if let Some(task) = self.tasks.get_mut(id).filter(|task| !task.is_status_stored) {
                task.is_status_stored = true;
                batch.put.push((*id, task.stored.clone()));
            }
        }
        if !batch.is_empty() {
            self.db.write(&batch)?;
        }

        let tasks = due.iter().map(|(id, status)| v1::TaskReport {
            task: wire::id_bytes(id.0),
            status: Some(status.into()),
        });
        self.send(Out::Report(v1::StatusReport { tasks: tasks.collect(), complete }));
        Ok(())
    }
}
