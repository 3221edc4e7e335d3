//! The table of all tasks, stored by service and slot.
//!
//! IDs are random, so a table that is ordered by them has no locality: every change would copy a
//! different part of the tree, and reading a service's tasks would miss the cache each time. The
//! index by ID only changes when a task is created or removed.

use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use imbl::OrdMap;
use types::{ServiceId, Slot, Task, TaskId};

/// A task's service and slot never change.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct TaskTable {
    by_service: OrdMap<(ServiceId, Slot, TaskId), Arc<Task>>,
    locations: OrdMap<TaskId, (ServiceId, Slot)>,
}

impl TaskTable {
    pub(crate) fn len(&self) -> usize {
        self.locations.len()
    }

    pub(crate) fn contains_key(&self, id: &TaskId) -> bool {
        self.locations.contains_key(id)
    }

    pub(crate) fn get(&self, id: &TaskId) -> Option<&Arc<Task>> {
        let (service, slot) = self.locations.get(id)?;
        self.by_service.get(&(*service, *slot, *id))
    }

    /// Adds or replaces a task.
    pub(crate) fn insert(&mut self, task: Task) {
        let Task { service, slot, id, .. } = task;
        if self.by_service.insert((service, slot, id), Arc::new(task)).is_none() {
            self.locations.insert(id, (service, slot));
        }
    }

    pub(crate) fn remove(&mut self, id: &TaskId) -> Option<Arc<Task>> {
        let (service, slot) = self.locations.remove(id)?;
        self.by_service.remove(&(service, slot, *id))
    }

    pub(crate) fn in_id_order(&self) -> impl Iterator<Item = &Arc<Task>> {
        let keys = self.locations.iter().map(|(id, (service, slot))| (*service, *slot, *id));
        keys.filter_map(|key| self.by_service.get(&key))
    }

    pub(crate) fn in_service_order(&self) -> impl Iterator<Item = &Arc<Task>> {
        self.by_service.values()
    }

    pub(crate) fn of_service(&self, service: ServiceId) -> impl Iterator<Item = &Arc<Task>> {
        let first = (service, Slot::Replica(0), TaskId::MIN);
        let last = (service, Slot::Node, TaskId::MAX);
        self.by_service.range(first..=last).map(|(_, task)| task)
    }

    pub(crate) fn next_service(&self, after: Option<ServiceId>) -> Option<ServiceId> {
        let from = after.map_or(Unbounded, |id| Excluded((id, Slot::Node, TaskId::MAX)));
        self.by_service.range((from, Unbounded)).next().map(|((service, ..), _)| *service)
    }
}
