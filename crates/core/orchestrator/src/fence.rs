//! Works out when a task that must never run twice has certainly stopped on an unreachable node.
//!
//! The node stops such a task itself once it loses the managers. The wait counts from when the
//! managers gave up on the node, which is later than the node's last contact with them.

use base::{Millis, Timestamp};
use types::{Task, TaskState};

use crate::decision::ServiceDecision;

/// How long a node that is up takes to learn that it was removed.
const REMOVAL_NOTICE: Millis = Millis::from_secs(3);

/// Like [`stopped_by`], and also for a task with writable data whose node was removed while it was
/// up. That node stops the task, but can't report the exit.
pub(crate) fn writes_until(decision: &ServiceDecision<'_>, task: &Task) -> Option<Timestamp> {
    let after_removal = || {
        let view = decision.view;
        let may_run = task.holds_resources() || task.status.state == TaskState::Orphaned;
        let removed = view.removed_while_up(task.node.filter(|_| may_run)?)?;
        let grace = view.revision(task.service, task.revision)?.spec.container.stop_grace();
        let has_share = view.writable_data(task).iter().any(|data| data.may_span_nodes);
        has_share.then(|| removed + REMOVAL_NOTICE + grace)
    };
    stopped_by(decision, task).or_else(after_removal)
}

/// `None` if the task may run twice, has already exited, or its node can still report.
pub(crate) fn stopped_by(decision: &ServiceDecision<'_>, task: &Task) -> Option<Timestamp> {
    let id = task.node?;
    let status = &task.status;
    let is_orphan = status.state == TaskState::Orphaned;
    if status.state.is_terminal() && !is_orphan {
        return None;
    }
    let since = match decision.view.node(id) {
        Some(node) if node.is_lost() => node.status.since,
        Some(_) => return None,
        None if is_orphan => status.at,
        None => decision.now,
    };
    let since = decision.silent.get(&id).copied().unwrap_or(since);
    let container = &decision.view.revision(task.service, task.revision)?.spec.container;
    Some(since + container.isolation_wait()?)
}
