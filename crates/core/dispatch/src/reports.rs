//! Interprets a node's report on a task in the light of the stored status.

use state::Snapshot;
use types::stack::hide_variable_fields;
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
    for text in [&mut status.error, &mut status.message].into_iter().flatten() {
        if let Some(hidden) = without_variables(view, task, text) {
            *text = hidden.into();
        }
    }
    status
}

/// Every role, alert and event sees a task's error and message, which may quote its command,
/// its health check or its options.
/// Returns `None` if no variable has gone into the task's stack.
fn without_variables(view: &Snapshot, task: TaskId, text: &str) -> Option<String> {
    // Most reports only have a word such as `started`.
    let task = view.task(task).filter(|_| text.contains(' '))?;
    let spec = &view.service(task.service)?.spec;
    // A one-off task has the spec of another service.
    let fields = view.stack(spec.stack()?)?.variable_fields();
    let fields = Vec::from_iter(fields.filter(|it| it.service == spec.name || spec.is_one_off()));
    let revision = view.revision(task.service, task.revision).filter(|_| !fields.is_empty())?;
    Some(hide_variable_fields(text, &*revision.spec, &fields))
}
