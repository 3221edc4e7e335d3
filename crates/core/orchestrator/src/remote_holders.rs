//! Finds the writers that a standalone container must not run beside, and that only the managers
//! know.
//!
//! For example, a Compose project doesn't start its database on a share while a stack's task on
//! another node writes there, or is being restarted. It waits if that service has been removed.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::Timestamp;
use rollout::{DataIntent, data_intent};
use state::Snapshot;
use types::writable_data::{Conflict, StartingWriter, UnknownWriter, WritableData};
use types::{NodeId, Task, TaskState};

use crate::fence;
use crate::unknown_writers::has_other_directory;

/// A task or a container that writes to the same data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteHolder {
    /// The container's name and its node.
    pub name: String,
    pub conflict: Conflict,
}

/// Returns a holder that keeps the container on `node` from starting. One that stays comes first.
#[must_use]
pub fn remote_holder(
    view: &Snapshot,
    now: Timestamp,
    node: NodeId,
    starting: &StartingWriter,
) -> Option<RemoteHolder> {
    let own = &starting.writer;
    let holder = |name: &str, node: NodeId, conflict: Conflict| RemoteHolder {
        name: format!("{name} on node {}", view.node_name(node)),
        conflict,
    };
    // Tasks that wait for the project must not keep out its further containers.
    let has_data = view.unknown_writers(node).iter().any(|it| {
        it.data == own.data
            && it.container != own.container
            && it.writer.is_in_group_of(&own.writer)
    });
    let tasks = tasks_with_data_of(view, own);
    let tasks = tasks.filter(|task| task.desired >= TaskState::Running || !has_data);
    let tasks = tasks.filter_map(|task| {
        let conflict = conflict_with(view, now, task, own)?;
        Some(holder(&view.container_name(task), task.node?, conflict))
    });

    // One project often runs on many nodes, each time with the same path on a local disk. Its files
    // can't declare that the copies share anything.
    let is_rival = |other: &UnknownWriter| {
        let is_declared = own.writer.may_share(&own.sharing, &other.writer, &other.sharing);
        other.data == own.data
            && (starting.is_on_share || other.task.is_some())
            && (own.writer == other.writer || !is_declared)
    };
    let others = view.live_unknown_writers().filter(|(id, it)| *id != node && is_rival(it));
    let others = others.map(|(id, it)| {
        let conflict = if it.is_leaving { Conflict::Leaving } else { Conflict::Undeclared };
        holder(&it.container, id, conflict)
    });
    tasks.chain(others).max_by_key(|holder| holder.conflict)
}

/// Returns a task on another node that runs on the container's data without a declaration.
#[must_use]
pub fn task_beside<'a>(
    view: &'a Snapshot,
    node: NodeId,
    container: &'a UnknownWriter,
) -> Option<&'a Arc<Task>> {
    tasks_with_data_of(view, container).find(|task| {
        task.node != Some(node)
            && task.status.state == TaskState::Running
            && conflict_with(view, view.time(), task, container) == Some(Conflict::Undeclared)
    })
}

fn tasks_with_data_of<'a>(
    view: &'a Snapshot,
    container: &'a UnknownWriter,
) -> impl Iterator<Item = &'a Arc<Task>> {
    let services = view.services_mounting(&container.data).into_iter();
    services
        .flat_map(|id| view.tasks_of_service(id))
        .filter(move |task| task.node.is_some() && !has_other_directory(view, task, container))
}

fn conflict_with(
    view: &Snapshot,
    now: Timestamp,
    task: &Task,
    container: &UnknownWriter,
) -> Option<Conflict> {
    let is_same = |data: &WritableData| data.name == container.data && data.may_span_nodes;
    let data = view.writable_data(task).into_iter().find(is_same)?;
    let is_live = task.holds_resources() && view.node_of(task).is_some_and(|it| !it.is_lost());
    if !is_live {
        let until = fence::writes_until_in(view, now, &BTreeMap::new(), task)?;
        return (until > now).then_some(Conflict::Leaving);
    }

    let service = view.service(task.service);
    let Some(service) =
        service.filter(|_| data_intent(view, task, &data.name) != DataIntent::GivesUp)
    else {
        return Some(Conflict::Leaving);
    };
    let template = &view.revision(task.service, task.revision)?.spec;
    let mount = &template.container.mounts[data.mount as usize];
    (!container.shares_with(&service.spec, mount)).then_some(Conflict::Undeclared)
}
