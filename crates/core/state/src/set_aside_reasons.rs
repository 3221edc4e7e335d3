//! Finds the failed step that holds up a service, a task or a volume, so that commands can name it.

use std::collections::BTreeMap;

use types::{ServiceId, Task, Volume};

use crate::{FailedStep, Snapshot, StoredObject};

/// The steps without which tasks can't start or stop, or volumes can't move.
const BLOCKING_STEPS: [&str; 11] = [
    "orchestrator",
    "allocator",
    "scheduler",
    "dispatch",
    "assignment",
    "node-updates",
    "mounts",
    "volumes",
    "volume-record",
    "volume-orders",
    "storage",
];
/// The steps without which a service's tasks run, but may be unreachable.
const ROUTING_STEPS: [&str; 3] = ["network-map", "routes", "route-guards"];

/// One failed step for each object that is set aside. A task's failure is filed under its service.
pub struct SetAsideReasons<'a> {
    view: &'a Snapshot,
    failures: BTreeMap<StoredObject, FailedStep>,
}

impl<'a> SetAsideReasons<'a> {
    #[must_use]
    pub fn all(view: &'a Snapshot) -> Self {
        Self::for_steps(view, |_| true)
    }

    /// The failures that keep tasks and volumes where they are.
    #[must_use]
    pub fn blocking_moves(view: &'a Snapshot) -> Self {
        Self::for_steps(view, |step| BLOCKING_STEPS.contains(&step))
    }

    /// The failures that keep a change to a service from taking effect.
    #[must_use]
    pub fn blocking_updates(view: &'a Snapshot) -> Self {
        Self::for_steps(view, |step| {
            BLOCKING_STEPS.contains(&step) || ROUTING_STEPS.contains(&step)
        })
    }

    #[must_use]
    pub fn for_steps(view: &'a Snapshot, is_relevant: impl Fn(&'static str) -> bool) -> Self {
        let mut failures = BTreeMap::new();
        for failed in view.failed_steps().into_iter().filter(|it| is_relevant(it.step)) {
            let owner = match &failed.object {
                StoredObject::Task(id) => match view.task(*id) {
                    Some(task) if is_live(view, task) => StoredObject::Service(task.service),
                    _ => continue,
                },
                other => other.clone(),
            };
            failures.entry(owner).or_insert(failed);
        }
        Self { view, failures }
    }

    #[must_use]
    pub fn of(&self, object: impl Into<StoredObject>) -> Option<String> {
        let object: StoredObject = object.into();
        self.failures.get(&object)?.describe(self.view)
    }

    /// The service's own failure, or that of a node which has to start or stop one of its tasks.
    #[must_use]
    pub fn of_service(&self, id: ServiceId) -> Option<String> {
        if self.failures.is_empty() {
            return None;
        }

        self.of(id).or_else(|| {
            self.view
                .tasks_of_service(id)
                .filter(|task| task.status.state < task.desired && is_live(self.view, task))
                .find_map(|task| self.of(task.node?))
        })
    }

    /// The volume's own failure, or that of a volume with which it is decided or sent to a node.
    #[must_use]
    pub fn of_volume(&self, volume: &Volume) -> Option<String> {
        let nodes = [volume.primary, volume.standby, volume.target];
        let is_shared = |failed: &&FailedStep| {
            let StoredObject::Volume(name) = &failed.object else {
                return failed.object == StoredObject::Cluster && failed.step == "volumes";
            };
            self.view.volume(name).is_some_and(|other| match failed.step {
                "volumes" => other.services.iter().any(|id| volume.services.contains(id)),
                "volume-orders" => [other.primary, other.standby]
                    .iter()
                    .any(|it| it.is_some() && nodes.contains(it)),
                _ => false,
            })
        };
        self.of(StoredObject::Volume(volume.name.clone()))
            .or_else(|| self.failures.values().find(is_shared)?.describe(self.view))
    }

    /// Like [`Self::of_volume`], for work that also stops or starts the volume's tasks.
    #[must_use]
    pub fn of_volume_or_services(&self, volume: &Volume) -> Option<String> {
        self.of_volume(volume)
            .or_else(|| volume.services.iter().find_map(|id| self.of_service(*id)))
    }
}

/// Nothing waits for a task that has ended, or whose node is down.
fn is_live(view: &Snapshot, task: &Task) -> bool {
    !task.status.state.is_terminal() && view.node_of(task).is_none_or(|node| !node.is_lost())
}
