//! Reports the objects that a manager has set aside after an internal error.

use std::collections::BTreeMap;

use state::{FailedStep, ObjectLabel, Snapshot, StoredObject};

use crate::{Problem, ProblemKind, Subject};

/// Returns one problem for each object, however many of its steps and tasks are failing.
pub(crate) fn find(view: &Snapshot) -> impl Iterator<Item = Problem> {
    let mut found = BTreeMap::new();
    for FailedStep { object, step, error } in view.failed_steps() {
        let Some(ObjectLabel { kind, name, id }) = object.label(view) else { continue };
        let (message, remedy) = match object {
            StoredObject::Cluster => (
                format!("the cluster's {step} step is failing: {error}"),
                "undo the last change to the cluster".to_owned(),
            ),
            _ => (
                format!("{kind} {name} is set aside because its {step} step is failing: {error}"),
                format!("update or remove the {kind}"),
            ),
        };

        let hint = format!("this is a bug in Shoal: {remedy}, and report it with the leader's log");
        found.entry(Subject { kind, name, id }).or_insert_with_key(|subject| {
            Problem::new(ProblemKind::SetAside, subject.clone(), message, hint)
        });
    }
    found.into_values()
}
