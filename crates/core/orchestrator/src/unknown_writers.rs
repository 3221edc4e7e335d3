//! Keeps a task away from writers that aren't tasks in the store: those that nodes have reported,
//! and those that a node may have but hasn't reported.
//!
//! For example, a database has moved to another node since the only manager's disk was copied. If
//! the manager starts from that copy, the old version must not start on the same share. It waits
//! for the node's report, and then until the user has adopted or removed the unknown task.

use std::collections::BTreeSet;

use state::Snapshot;
use types::slot_data::Data;
use types::writable_data::{DataName, OwnTasks, UnknownWriter, WritableData, Writer};
use types::{ConditionCode, Node, NodeId, Service, Task, TaskState};

use crate::single_writer::data_of;
use crate::start::Candidate;
use crate::wait::{Wait, WaitEnd};

/// Why a node must not prepare or start a task yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StartHold {
    pub reason: String,
    pub needs_user: bool,
}

/// Applies the rule to a task that has its node. The task may have been released before the
/// managers lost their later changes, and a task that is only prepared may have the address of the
/// writer that it waits for.
#[must_use]
pub fn start_hold(view: &Snapshot, unheard: &BTreeSet<NodeId>, task: &Task) -> Option<StartHold> {
    if !task.is_active() || task.status.state >= TaskState::Running {
        return None;
    }
    let candidate = Candidate {
        key: task.slot_key()?,
        slot: None,
        template: view.revision(task.service, task.revision)?,
        task: Some(task),
        may_overlap: false,
    };
    let wait = unknown_writer_wait(view, unheard, view.service(task.service)?, candidate)?;
    let (_, reason) = wait.reason(view, view.time())?;
    Some(StartHold { reason, needs_user: wait.end(view, view.time()) == WaitEnd::ByUser })
}

pub(crate) fn unknown_writer_wait<'a>(
    view: &'a Snapshot,
    unheard: &BTreeSet<NodeId>,
    service: &Service,
    candidate: Candidate<'_, '_>,
) -> Option<Wait<'a>> {
    let own = data_of(view, service, candidate);
    if own.is_empty() {
        return None;
    }
    let reported = view.live_unknown_writers().filter_map(|(node, writer)| {
        let data = own.iter().find(|data| data.name == writer.data)?;
        wait_for(view, service, candidate, data, (node, writer))
    });
    let reported = reported.min_by_key(|wait| wait.end(view, view.time()) != WaitEnd::ByUser);
    if matches!(reported, Some(Wait::UnknownWriter { .. })) {
        return reported;
    }
    let has_label = Writer::has_label(&service.spec.labels);
    let unreported = || unreported_wait(view, unheard, candidate, &own);
    (!has_label).then(unreported).flatten().or(reported)
}

fn wait_for<'a>(
    view: &Snapshot,
    service: &Service,
    candidate: Candidate<'_, '_>,
    data: &WritableData,
    (node, writer): (NodeId, &'a UnknownWriter),
) -> Option<Wait<'a>> {
    let spec = &service.spec;
    let mount = &candidate.template.spec.container.mounts[data.mount as usize];
    let may_run_beside = if writer.task.is_none() {
        // A node checks its own containers, and learns first that they have exited.
        !data.may_span_nodes
            || candidate.node() == Some(node)
            || writer.shares_with(spec, mount)
            || candidate.task.is_some_and(|task| has_other_directory(view, task, writer))
    } else if writer.writer.name == Writer::of_service(spec).name {
        let is_replica = match spec.mode.is_global() {
            true => view
                .node(node)
                .is_some_and(|it| candidate.node() != Some(node) && candidate.template.allows(it)),
            false => OwnTasks::of_service(spec) == OwnTasks::Replicas,
        };
        is_replica && !mount.source.contains(".Task.Slot")
    } else {
        !writer.is_leaving && writer.shares_with(spec, mount)
    };

    match candidate.node() {
        _ if may_run_beside => None,
        None if !data.may_span_nodes || writer.task.is_none() => Some(Wait::Placement),
        Some(own) if own != node && !data.may_span_nodes => None,
        _ => Some(Wait::UnknownWriter { node, writer }),
    }
}

/// A node that ignores the managers reports nothing, so any data may have a writer there.
fn unreported_wait<'a>(
    view: &Snapshot,
    unheard: &BTreeSet<NodeId>,
    candidate: Candidate<'_, '_>,
    own: &[WritableData],
) -> Option<Wait<'a>> {
    let may_span_nodes = own.iter().any(|data| data.may_span_nodes);
    let may_meet = |node: NodeId| may_span_nodes || candidate.node() == Some(node);
    if let Some(node) = nodes_ahead(view).find(|node| may_meet(*node)) {
        return Some(Wait::NodeAhead(node));
    }

    let only = unheard.first().copied().filter(|_| unheard.len() == 1);
    let is_awaited = match may_span_nodes {
        true => !unheard.is_empty(),
        false => candidate.node().is_some_and(|node| unheard.contains(&node)),
    };
    is_awaited.then_some(Wait::Unheard(only))
}

/// `true` if some node may have writers that the managers don't know.
#[must_use]
pub fn has_unreported_writers(view: &Snapshot, unheard: &BTreeSet<NodeId>) -> bool {
    !unheard.is_empty() || nodes_ahead(view).next().is_some()
}

fn nodes_ahead(view: &Snapshot) -> impl Iterator<Item = NodeId> {
    // Its tasks may outlast its daemon, so only a later forced cluster ends the wait for a node
    // that is down.
    let is_overruled = |node: &Node| {
        node.is_lost() && view.last_fork().is_some_and(|fork| fork.at >= node.status.since)
    };
    let nodes = view.nodes_with_conditions().filter(move |node| !is_overruled(node));
    nodes.filter(|node| node.status.has(ConditionCode::ManagersBehind)).map(|node| node.id)
}

/// `true` if the task's slot and the writer have the same path, but each on its own local disk.
pub(crate) fn has_other_directory(view: &Snapshot, task: &Task, writer: &UnknownWriter) -> bool {
    let (DataName::Directory(shared), Some(theirs)) = (&writer.data, writer.local_directory) else {
        return false;
    };
    view.bindings_of(task).iter().any(|binding| match &binding.data {
        Data::Directory { path, identity: Some(own), .. } => path == shared && !own.matches(theirs),
        _ => false,
    })
}
