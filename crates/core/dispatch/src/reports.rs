//! Interprets a node's report on a task in the light of the stored status.

use state::Snapshot;
use types::{TaskId, TaskStatus};

/// Returns the status to store for a report.
///
/// The store ignores a report whose state is behind, but a failed health check is always news. For
/// example, a node that has lost its records doesn't know that a task had come up, and reports it
/// as unhealthy while starting. The task would otherwise count as serving until it has exited.
#[must_use]
pub fn interpret_report(view: &Snapshot, task: TaskId, mut status: TaskStatus) -> TaskStatus {
    let known = view.task(task).map(|task| task.status.state);
    if let Some(known) = known.filter(|known| status.is_unhealthy() && !known.is_terminal()) {
        status.state = status.state.max(known);
    }
    status
}
