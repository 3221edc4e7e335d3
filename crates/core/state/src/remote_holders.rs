//! Finds the writers on other nodes that a container must not run beside, if it is no task in the
//! store.
//!
//! For example, a Compose project doesn't start its database on a share while a stack's task on
//! another node writes there. It waits if that task is only being stopped.

use std::sync::Arc;

use types::writable_data::{Conflict, StartingWriter, UnknownWriter, WritableData};
use types::{NodeId, Task, TaskState};

use crate::Snapshot;

/// A task or a container that writes to the same data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteHolder {
    /// The container's name and its node.
    pub name: String,
    pub conflict: Conflict,
}

impl Snapshot {
    /// Returns a holder that keeps the container on `node` from starting. One that stays comes
    /// first.
    #[must_use]
    pub fn remote_holder(&self, node: NodeId, starting: &StartingWriter) -> Option<RemoteHolder> {
        let own = &starting.writer;
        let holder = |name: &str, node: NodeId, is_leaving: bool| RemoteHolder {
            name: format!("{name} on node {}", self.node_name(node)),
            conflict: if is_leaving { Conflict::Leaving } else { Conflict::Undeclared },
        };
        let tasks = self.tasks_in_conflict_with(node, own).filter_map(|task| {
            Some(holder(&self.container_name(task), task.node?, task.desired > TaskState::Running))
        });

        // One project often runs on many nodes, each time with the same path on a local disk.
        let is_rival = |other: &UnknownWriter| {
            let is_declared = own.writer.may_share(&own.sharing, &other.writer, &other.sharing);
            let is_same_service = own.writer == other.writer;
            other.data == own.data
                && (starting.is_on_share || other.task.is_some())
                && (is_same_service || !is_declared)
        };
        let others = self.live_unknown_writers().filter(|(id, it)| *id != node && is_rival(it));
        let others = others.map(|(id, it)| holder(&it.container, id, it.is_leaving));
        tasks.chain(others).max_by_key(|holder| holder.conflict)
    }

    /// The tasks on other nodes that have been told to run on the writer's data, and haven't exited
    /// or been declared to share it.
    pub fn tasks_in_conflict_with<'a>(
        &'a self,
        node: NodeId,
        writer: &'a UnknownWriter,
    ) -> impl Iterator<Item = &'a Arc<Task>> {
        let services = self.services_mounting(&writer.data).into_iter();
        services.flat_map(|id| self.tasks_of_service(id)).filter(move |task| {
            let is_shared = |data: &WritableData| {
                let service = self.service(task.service).filter(|_| task.is_active());
                service.zip(self.revision(task.service, task.revision)).is_some_and(|(it, own)| {
                    writer.shares_with(&it.spec, &own.spec.container.mounts[data.mount as usize])
                })
            };
            let is_contested = |data: &WritableData| {
                data.name == writer.data && data.may_span_nodes && !is_shared(data)
            };

            task.desired >= TaskState::Running
                && task.holds_resources()
                && self.node_of(task).is_some_and(|own| own.id != node && !own.is_lost())
                && self.writable_data(task).iter().any(is_contested)
        })
    }
}
