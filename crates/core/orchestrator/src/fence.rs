//! Works out when a task that must never run twice has certainly stopped on an unreachable node.
//!
//! The node stops such a task itself once it loses the managers. The wait counts from when the
//! managers gave up on the node, which is later than the node's last contact with them.

use std::collections::BTreeMap;

use base::{Millis, Timestamp};
use state::Snapshot;
use types::{NodeId, Task, TaskState};

use crate::decision::ServiceDecision;

/// How long a node that is up takes to learn that it was removed.
const REMOVAL_NOTICE: Millis = Millis::from_secs(3);

/// Like [`stopped_by`], and also for a task with writable data whose node was removed while it was
/// up. That node stops the task, but can't report the exit.
pub(crate) fn writes_until(decision: &ServiceDecision<'_>, task: &Task) -> Option<Timestamp> {
    writes_until_in(decision.view, decision.now, decision.silent, task)
}

pub(crate) fn writes_until_in(
    view: &Snapshot,
    now: Timestamp,
    silent: &BTreeMap<NodeId, Timestamp>,
    task: &Task,
) -> Option<Timestamp> {
    let after_removal = || {
        let may_run = task.holds_resources() || task.status.state == TaskState::Orphaned;
        let removed = view.removed_while_up(task.node.filter(|_| may_run)?)?;
        let grace = view.revision(task.service, task.revision)?.spec.container.stop_grace();
        let has_share = view.writable_data(task).iter().any(|data| data.may_span_nodes);
        has_share.then(|| removed + REMOVAL_NOTICE + grace)
    };
    stopped_by_in(view, now, silent, task).or_else(after_removal)
}

/// `None` if the task may run twice, has already exited, or its node can still report.
pub(crate) fn stopped_by(decision: &ServiceDecision<'_>, task: &Task) -> Option<Timestamp> {
    stopped_by_in(decision.view, decision.now, decision.silent, task)
}

fn stopped_by_in(
    view: &Snapshot,
    now: Timestamp,
    silent: &BTreeMap<NodeId, Timestamp>,
    task: &Task,
) -> Option<Timestamp> {
    let id = task.node?;
    let status = &task.status;
    let is_orphan = status.state == TaskState::Orphaned;
    if status.state.is_terminal() && !is_orphan {
        return None;
    }
    let since = match view.node(id) {
        Some(node) if node.is_lost() => node.status.since,
        Some(_) => return None,
        None if is_orphan => status.at,
        None => now,
    };
    let since = silent.get(&id).copied().unwrap_or(since);
    let container = &view.revision(task.service, task.revision)?.spec.container;
    Some(since + container.isolation_wait()?)
}
