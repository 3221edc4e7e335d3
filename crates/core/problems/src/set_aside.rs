//! Reports the objects that a manager has set aside after an internal error.

use std::collections::BTreeMap;

use state::{ObjectLabel, Snapshot, StoredObject};

use crate::{Problem, ProblemKind, Subject};

/// Returns one problem for each object, however many of its steps and tasks are failing.
pub(crate) fn find(view: &Snapshot) -> impl Iterator<Item = Problem> {
    let mut found = BTreeMap::new();
    for failed in view.failed_steps() {
        let Some(ObjectLabel { kind, name, id }) = failed.object.label(view) else { continue };
        let Some(message) = failed.describe(view) else { continue };
        let service = match failed.object {
            StoredObject::Service(service) => Some(service),
            StoredObject::Task(task) => view.task(task).map(|task| task.service),
            _ => None,
        };
        let remedy = if failed.object == StoredObject::Cluster {
            "undo the last change to the cluster".to_owned()
        } else if service.is_some_and(|service| view.service(service).is_none()) {
            "stop the removed service's containers on their nodes".to_owned()
        } else {
            format!("update or remove the {kind}")
        };

        let hint = format!("this is a bug in Shoal: {remedy}, and report it with the leader's log");
        found.entry(Subject { kind, name, id }).or_insert_with_key(|subject| {
            Problem::new(ProblemKind::SetAside, subject.clone(), message, hint)
        });
    }
    found.into_values()
}
