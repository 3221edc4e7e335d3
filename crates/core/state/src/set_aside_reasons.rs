//! Finds the failed step that holds up a service, a task or a volume, so that commands can name it.

use std::collections::{BTreeMap, BTreeSet};

use types::{ServiceId, Task, TaskState, Volume};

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

/// The failed steps of each object that is set aside. A task's failure is filed under its service.
pub struct SetAsideReasons<'a> {
    view: &'a Snapshot,
    failures: BTreeMap<StoredObject, Vec<FailedStep>>,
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
        let mut failures = BTreeMap::<StoredObject, Vec<FailedStep>>::new();
        for failed in view.failed_steps().into_iter().filter(|it| is_relevant(it.step)) {
            let owner = match &failed.object {
                StoredObject::Task(id) => match view.task(*id) {
                    Some(task) if is_live(view, task) => StoredObject::Service(task.service),
                    _ => continue,
                },
                other => other.clone(),
            };
            failures.entry(owner).or_default().push(failed);
        }
        Self { view, failures }
    }

    #[must_use]
    pub fn of(&self, object: impl Into<StoredObject>) -> Option<String> {
        let object: StoredObject = object.into();
        self.failures.get(&object)?.first()?.describe(self.view)
    }

    /// The service's own failure, that of a node which has to start or stop one of its tasks, or
    /// that of the cluster's routes.
    #[must_use]
    pub fn of_service(&self, id: ServiceId) -> Option<String> {
        if self.failures.is_empty() {
            return None;
        }

        self.of(id)
            .or_else(|| {
                self.view
                    .tasks_of_service(id)
                    .filter(|task| task.status.state < task.desired && is_live(self.view, task))
                    .find_map(|task| self.of(task.node?))
            })
            .or_else(|| self.of_cluster_routes(id))
    }

    /// The volume's own failure, that of a volume with which it is decided or sent to a node, or
    /// that of a service whose mounts can't be read.
    #[must_use]
    pub fn of_volume(&self, volume: &Volume) -> Option<String> {
        let nodes = [volume.primary, volume.standby, volume.target];
        let is_shared = |failed: &&FailedStep| {
            let StoredObject::Volume(key) = &failed.object else {
                return failed.object == StoredObject::Cluster && failed.step == "volumes";
            };
            self.view.volume(key).is_some_and(|other| match failed.step {
                "volumes" => other.services.iter().any(|id| volume.services.contains(id)),
                "volume-orders" => [other.primary, other.standby]
                    .iter()
                    .any(|it| it.is_some() && nodes.contains(it)),
                _ => false,
            })
        };
        self.of(StoredObject::Volume(volume.key()))
            .or_else(|| self.failures.values().flatten().find(is_shared)?.describe(self.view))
            .or_else(|| self.of_mounts(volume))
    }

    /// Like [`Self::of_volume`], for work that also stops or starts the volume's tasks.
    #[must_use]
    pub fn of_volume_or_services(&self, volume: &Volume) -> Option<String> {
        self.of_volume(volume)
            .or_else(|| volume.services.iter().find_map(|id| self.of_service(*id)))
    }

    /// Without routes, the proxy gets no changes, and a new leader sends no network updates.
    fn of_cluster_routes(&self, id: ServiceId) -> Option<String> {
        let view = self.view;
        let failed =
            self.failures.get(&StoredObject::Cluster)?.iter().find(|it| it.step == "routes")?;

        let may_wait_for_network = |task: &Task| {
            task.node.is_some()
                && task.status.state < TaskState::Running
                && task.desired <= TaskState::Running
                && is_live(view, task)
        };
        let is_affected = view.service(id)?.spec.uses_proxy(view.label_dialect())
            || view.tasks_of_service(id).any(|task| may_wait_for_network(task));
        failed.describe(view).filter(|_| is_affected)
    }

    /// A failed `mounts` step stops the service's volumes, and all that share a service with them.
    fn of_mounts(&self, volume: &Volume) -> Option<String> {
        let mut failures =
            self.failures.values().flatten().filter(|it| it.step == "mounts").peekable();
        failures.peek()?;

        let mut linked = BTreeSet::new();
        let mut left: Vec<ServiceId> = volume.services.clone();
        while let Some(id) = left.pop() {
            if linked.insert(StoredObject::Service(id)) {
                let shared = self.view.volumes().filter(|it| it.services.contains(&id));
                left.extend(shared.flat_map(|it| &it.services));
            }
        }
        failures.find(|it| linked.contains(&it.object))?.describe(self.view)
    }
}

/// Nothing waits for a task that has ended, or whose node is down.
fn is_live(view: &Snapshot, task: &Task) -> bool {
    !task.status.state.is_terminal() && view.node_of(task).is_none_or(|node| !node.is_lost())
}
