//! Tracks the containers that a `--dry-run` would have changed, so that later steps see them.

use std::cell::RefCell;
use std::collections::BTreeMap;

use docker_api::object::ContainerSummary;
use serde_json::Value as Json;

use super::context::Container;

/// The changed containers by ID. `None` stands for one that is removed.
#[derive(Default)]
pub(super) struct DryRun(RefCell<BTreeMap<String, Option<Container>>>);

impl DryRun {
    /// The container gets its name as its ID.
    pub(super) fn create(&self, name: &str, body: &Json) {
        let container = Container(ContainerSummary {
            id: name.to_owned(),
            names: vec![name.to_owned()],
            labels: serde_json::from_value(body["Labels"].clone()).unwrap_or_default(),
            state: "created".to_owned(),
            ..ContainerSummary::default()
        });
        self.0.borrow_mut().insert(name.to_owned(), Some(container));
    }

    pub(super) fn stop(&self, container: &Container) {
        let stopped = ContainerSummary { state: "exited".to_owned(), ..container.0.clone() };
        self.0.borrow_mut().insert(container.0.id.clone(), Some(Container(stopped)));
    }

    pub(super) fn remove(&self, container: &Container) {
        self.0.borrow_mut().insert(container.0.id.clone(), None);
    }

    /// Applies the changes to a list from the daemon.
    pub(super) fn apply(&self, all: &mut Vec<Container>) {
        let changes = self.0.borrow();
        all.retain(|item| !changes.contains_key(&item.0.id));
        all.extend(changes.values().flatten().cloned());
    }
}
