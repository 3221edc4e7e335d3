//! Adds the host names that services give their tasks to the tasks' DNS names.
//!
//! A template is expanded once for each task, rather than at each change of the task.

use std::collections::BTreeMap;

use state::Snapshot;
use types::{EndpointPart, Task, TaskId, is_valid_endpoint_name};

/// Expands a template as the task's node does.
pub type TemplateExpander = fn(&Snapshot, &Task, &str) -> Option<String>;

#[derive(Debug, Default)]
pub(super) struct Hostnames {
    pub(super) expander: Option<TemplateExpander>,
    by_task: BTreeMap<TaskId, String>,
}

impl Hostnames {
    pub(super) fn insert(&mut self, view: &Snapshot, id: TaskId) {
        if let Some(name) = self.hostname_of(view, id) {
            self.by_task.insert(id, name);
        }
    }

    pub(super) fn remove(&mut self, id: TaskId) {
        self.by_task.remove(&id);
    }

    /// An abandoned task leaves the name to its replacement, whose peers need it before it is
    /// healthy.
    pub(super) fn add_to(&self, part: &mut EndpointPart) {
        if !part.is_abandoned {
            part.names.extend(self.by_task.get(&part.task).cloned());
        }
    }

    fn hostname_of(&self, view: &Snapshot, id: TaskId) -> Option<String> {
        let task = view.task(id)?;
        let text = &view.revision(task.service, task.revision)?.spec.container.hostname;
        let name = match text.contains("{{") {
            true => self.expander.and_then(|expand| expand(view, task, text))?,
            false => text.clone(),
        };
        is_valid_endpoint_name(&name).then_some(name)
    }
}
