//! Works out when a task that must never run twice has certainly stopped on an unreachable node.
//!
//! The node stops such a task itself once it loses the managers. The wait counts from when the
//! managers gave up on the node, which is later than the node's last contact with them.

use base::Timestamp;
use types::{Task, TaskState};

use crate::decision::ServiceDecision;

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
