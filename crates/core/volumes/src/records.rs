//! Creates records for the volumes that services mount, and keeps them up to date with the services
//! and the nodes' reports. The records of one name are updated together.

use std::collections::{BTreeMap, BTreeSet};

use base::IdGenerator;
use state::{Snapshot, StoredObject};
use types::{
    Labels, LocalVolume, NodeId, Service, ServiceId, Slot, Task, TaskState, Volume, VolumePolicy,
    limits,
};

use crate::{VolumeInput, binding};

/// A service that mounts a name, with the mount's labels.
pub(crate) type MountingService<'a> = (&'a Service, &'a Labels);

/// Returns all records, brought up to date with the services and the nodes' reports. It leaves out
/// those of services that are set aside, which then stay as they are stored.
pub(crate) fn updated_records(input: VolumeInput<'_>) -> Vec<Volume> {
    updated_records_named(input, |_| true)
}

pub(crate) fn updated_records_named(
    input: VolumeInput<'_>,
    is_meant: impl Fn(&str) -> bool,
) -> Vec<Volume> {
    let view = input.view;
    let mut ids = IdGenerator::new(u128::from(input.now.0) << 64 | u128::from(view.index()));

    // Until a volume has a record, users only know it by its service. A service's new volumes share
    // one step, or the success of one would clear the failure of another.
    let mut by_object = BTreeMap::<StoredObject, Vec<_>>::new();
    for (name, users) in mounting_services(input).into_iter().filter(|(name, _)| is_meant(name)) {
        let object = match (view.volumes_named(&name).next(), users.first()) {
            (Some(stored), _) => StoredObject::Volume(stored.key()),
            (None, Some((service, _))) => StoredObject::Service(service.id),
            (None, None) => StoredObject::Volume(name.clone()),
        };
        by_object.entry(object).or_default().push((name, users));
    }

    let mut records: Vec<Volume> = Vec::new();
    for (object, names) in by_object {
        let updated = view.isolate("volume-record", object, || {
            let each =
                names.iter().map(|(name, users)| binding::update(input, &mut ids, name, users));
            each.flatten().collect::<Vec<_>>()
        });
        // A record that can't be updated stays in its group, which must only move as a whole.
        records.extend(updated.unwrap_or_else(|| {
            let stored = names.iter().flat_map(|(name, _)| view.volumes_named(name));
            stored.map(|volume| Volume::clone(volume)).collect()
        }));
    }
    records
}

fn mounting_services<'a>(input: VolumeInput<'a>) -> BTreeMap<String, Vec<MountingService<'a>>> {
    let view = input.view;
    let mut users: BTreeMap<_, Vec<MountingService<'a>>> =
        view.volumes().map(|volume| (volume.name.clone(), Vec::new())).collect();
    let mut set_aside = BTreeSet::new();
    for service in view.services_in(state::ServiceClass::HasMounts) {
        let added = view.isolate("mounts", service.id, || {
            // A record of its own would keep a service from the volume that it waits for.
            if !service.spec.follows_volumes() || view.awaited_data(service).is_some() {
                return;
            }
            for (name, mount) in slots(view, service)
                .into_iter()
                .flat_map(|slot| service.spec.followed_volumes(slot))
            {
                // A job goes to data that exists, unless its labels ask for a record.
                let may_bind =
                    mount.asks_for_protection() || view.volumes_named(&name).next().is_some();
                if may_bind || !service.spec.mode.is_job() {
                    users.entry(name).or_default().push((service, mount.volume_labels()));
                }
            }
        });
        set_aside.extend(added.is_none().then_some(service.id));
    }

    // A volume's own labels ask for backups or copies, with or without a service.
    let mut unused = BTreeMap::<Option<NodeId>, usize>::new();
    for volume in view.volumes().filter(|volume| volume.services.is_empty()) {
        *unused.entry(volume.primary).or_default() += 1;
    }
    for (node, report) in input.facts.reports.iter().filter(|(_, report)| report.is_current) {
        let is_new = |local: &&LocalVolume| {
            local.retained_reason.is_none()
                && !local.is_external
                && view.volumes_named(&local.name).next().is_none()
                && VolumePolicy::parse(&local.labels).is_ok_and(|item| item.protection().is_some())
                && types::validate_volume_name("name", &local.name).is_ok()
        };
        let held = unused.get(&Some(*node)).copied().unwrap_or_default();
        let room = limits::UNUSED_VOLUMES_PER_NODE_MAX.saturating_sub(held);
        for local in report.volumes.local.iter().filter(is_new).take(room) {
            users.entry(local.name.clone()).or_default();
        }
    }
    remove_volumes_of(view, set_aside, &mut users);
    users.values_mut().for_each(|list| list.sort_by_key(|(service, _)| service.meta.created));
    users
}

/// Also removes the volumes that share a service with these, because a group only moves as a whole.
fn remove_volumes_of<T>(
    view: &Snapshot,
    mut services: BTreeSet<ServiceId>,
    users: &mut BTreeMap<String, T>,
) {
    while let Some(service) = services.pop_first() {
        for volume in view.volumes().filter(|volume| volume.services.contains(&service)) {
            if users.remove(&volume.name).is_some() {
                services.extend(view.volumes_named(&volume.name).flat_map(|it| &it.services));
            }
        }
    }
}

/// The slots that have a task, or the first slot if the service is stopped.
pub(crate) fn slots(view: &Snapshot, service: &Service) -> BTreeSet<Slot> {
    let wanted =
        view.tasks_of_service(service.id).filter(|task| task.desired <= TaskState::Running);
    let slots: BTreeSet<Slot> = wanted.map(|task| task.slot).collect();
    if slots.is_empty() { [Slot::Replica(1)].into() } else { slots }
}

pub(crate) fn tasks<'a>(
    view: &'a Snapshot,
    service: &Service,
    name: &'a str,
) -> impl Iterator<Item = &'a Task> {
    let placed = view
        .tasks_of_service(service.id)
        .filter(move |task| task.node.is_some() && view.mounts_volume(task, name));
    placed.map(|task| &**task)
}

/// The node that the service's tasks with this volume run on. `None` if there is none, or if there
/// are several, as during a scale-down.
pub(crate) fn running_on(view: &Snapshot, service: &Service, name: &str) -> Option<NodeId> {
    let mut nodes =
        tasks(view, service, name).filter(|task| task.is_active()).filter_map(|task| task.node);
    nodes.next().filter(|first| nodes.all(|node| node == *first))
}

pub(crate) fn is_spread(view: &Snapshot, service: &Service, name: &str) -> bool {
    running_on(view, service, name).is_none() && tasks(view, service, name).any(Task::is_active)
}

pub(crate) fn allows(view: &Snapshot, service: &Service, node: NodeId) -> bool {
    view.revision(service.id, service.revision)
        .zip(view.node(node))
        .is_some_and(|(revision, node)| revision.allows(node))
}

pub(crate) fn allowed_nodes(view: &Snapshot, service: &Service) -> impl Iterator<Item = NodeId> {
    view.nodes().map(|node| node.id).filter(|id| allows(view, service, *id))
}
