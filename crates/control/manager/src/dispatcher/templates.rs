//! Expands a task's templates on the leader, with the values that the task's node uses.

use state::Snapshot;
use template::TemplateContext;
use types::{Slot, Task};

/// Returns `None` if the task has no node or service, or the template is invalid.
pub(super) fn expand(view: &Snapshot, task: &Task, text: &str) -> Option<String> {
    let service = &view.service(task.service)?.spec;
    let node = view.node_of(task)?;
    let slot = match task.slot {
        Slot::Replica(number) => number.to_string(),
        Slot::Node => node.id.to_string(),
    };

    let context = TemplateContext {
        service_id: task.service.to_string(),
        service_name: service.name.clone(),
        service_labels: service.labels.clone(),
        node_id: node.id.to_string(),
        node_hostname: node.hostname().to_owned(),
        architecture: node.description.platform.architecture.clone(),
        os: node.description.platform.os.clone(),
        task_id: task.id.to_string(),
        task_name: format!("{}.{slot}.{}", service.name, task.id),
        slot,
    };
    context.expand(text).ok()
}
