//! Creates records for the volumes that services mount, and keeps their labels and services up to
//! date.
//!
//! A new record looks for existing data of that name and makes its node the primary. A record never
//! takes a running task away from its data.

use std::collections::{BTreeMap, BTreeSet};

use base::{IdGenerator, Millis};
use state::{Snapshot, StoredObject};
use types::{
    Labels, LocalVolume, LossGuard, Node, NodeId, ReplicaReport, Service, ServiceId, Slot, Task,
    TaskState, Volume, VolumeId, VolumePhase, VolumePolicy, limits,
};

use crate::VolumeInput;

/// A service that mounts a name, with the mount's labels.
type MountingService<'a> = (&'a Service, &'a Labels);

/// Returns all records, brought up to date with the services and the nodes' reports. It leaves out
/// those of services that are set aside, which then stay as they are stored.
pub(crate) fn updated_records(input: VolumeInput<'_>) -> Vec<Volume> {
    let mut ids = IdGenerator::new(u128::from(input.now.0) << 64 | u128::from(input.view.index()));
    let mut record = |name: String, users: Vec<MountingService<'_>>| {
        let stored = input.view.volume(&name).map(|stored| Volume::clone(stored));
        let mut volume = match stored {
            Some(stored) if !should_replace_record(input, &stored, &users) => stored,
            stored if !input.has_all_reports() || input.view.is_settling(input.now) => {
                return stored;
            }
            stored => {
                let version = stored.map_or(0, |stored| stored.version);
                Volume { version, ..Volume::new(VolumeId(ids.generate()), name, input.now) }
            }
        };
        if volume.primary.is_none() {
            find_primary(input, &mut volume, &users);
        }
        adopt_newer_data(input, &mut volume, &users);
        bind_services(input, &mut volume, &users);
        Some(volume)
    };

    // Until a volume has a record, users only know it by its service. A service's new volumes share
    // one step, or the success of one would clear the failure of another.
    let mut by_object = BTreeMap::<StoredObject, Vec<_>>::new();
    for (name, users) in mounting_services(input) {
        let object = match users.first().filter(|_| input.view.volume(&name).is_none()) {
            Some((service, _)) => StoredObject::Service(service.id),
            None => StoredObject::Volume(name.clone()),
        };
        by_object.entry(object).or_default().push((name, users));
    }

    let mut records: Vec<Volume> = Vec::new();
    for (object, volumes) in by_object {
        let updated = input.view.isolate("volume-record", object.clone(), || {
            volumes.into_iter().filter_map(|(name, users)| record(name, users)).collect::<Vec<_>>()
        });
        if let Some(updated) = updated {
            records.extend(updated);
        } else if let StoredObject::Volume(name) = &object {
            // A record that can't be updated stays in its group, which must only move as a whole.
            records.extend(input.view.volume(name).map(|stored| Volume::clone(stored)));
        }
    }
    records
}

fn mounting_services<'a>(input: VolumeInput<'a>) -> BTreeMap<String, Vec<MountingService<'a>>> {
    let view = input.view;
    let mut users: BTreeMap<_, Vec<MountingService<'a>>> =
        view.volumes().map(|volume| (volume.name.clone(), Vec::new())).collect();
    let mut set_aside = BTreeSet::new();
    for service in view.services().filter(|it| !it.spec.task.container.mounts.is_empty()) {
        let added = view.isolate("mounts", service.id, || {
            if !service.spec.follows_volumes() {
                return;
            }
            for (name, mount) in slots(view, service)
                .into_iter()
                .flat_map(|slot| service.spec.followed_volumes(slot))
            {
                users.entry(name).or_default().push((service, mount.volume_labels()));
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
                && view.volume(&local.name).is_none()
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
                services.extend(&volume.services);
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

fn tasks<'a>(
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
fn running_on(view: &Snapshot, service: &Service, name: &str) -> Option<NodeId> {
    let mut nodes =
        tasks(view, service, name).filter(|task| task.is_active()).filter_map(|task| task.node);
    nodes.next().filter(|first| nodes.all(|node| node == *first))
}

fn is_spread(view: &Snapshot, service: &Service, name: &str) -> bool {
    running_on(view, service, name).is_none() && tasks(view, service, name).any(Task::is_active)
}

fn allows(view: &Snapshot, service: &Service, node: NodeId) -> bool {
    view.revision(service.id, service.revision)
        .zip(view.node(node))
        .is_some_and(|(revision, node)| revision.allows(node))
}

/// `true` if a record that no service follows should give way to another node's data of the same
/// name.
fn should_replace_record(
    input: VolumeInput<'_>,
    volume: &Volume,
    users: &[MountingService<'_>],
) -> bool {
    let view = input.view;
    let name = &volume.name;
    let is_idle = volume.services.is_empty() && volume.standby.is_none() && volume.job.is_none();
    let (Some(primary), Some((service, _)), true) = (volume.primary, users.first(), is_idle) else {
        return false;
    };
    let has_own =
        |node: &NodeId| allows(view, service, *node) && input.local(name, Some(*node)).is_some();
    match running_on(view, service, name) {
        Some(node) => node != primary,
        None if users.iter().any(|(other, _)| running_on(view, other, name).is_some()) => false,
        None => !allows(view, service, primary) && input.facts.reports.keys().any(has_own),
    }
}

fn find_primary(input: VolumeInput<'_>, volume: &mut Volume, users: &[MountingService<'_>]) {
    let view = input.view;
    let name = volume.name.as_str();
    if users.iter().any(|(service, _)| is_spread(view, service, name)) {
        return;
    }
    let marked = |node: NodeId| -> Option<&ReplicaReport> {
        input
            .report(node)?
            .volumes
            .replicas
            .iter()
            .find(|item| item.name == name && !item.state.is_copy())
    };
    let last_run = |node: NodeId| {
        let all = users.iter().flat_map(|(service, _)| tasks(view, service, name));
        all.filter(|task| task.node == Some(node))
            .map(|task| task.status.ran_since)
            .max()
            .filter(|at| at.0 > 0)
    };
    // A node that does not report may have it if a task has run there.
    let has_it = |node: &NodeId| {
        input.local(name, Some(*node)).is_some()
            || input.report(*node).is_none() && last_run(*node).is_some()
    };
    let rank = |node: &NodeId| {
        let is_labelled = input.local(name, Some(*node)).is_some_and(|local| {
            local.labels.keys().any(|label| VolumePolicy::is_known_label(label))
        });
        let is_allowed = users.first().is_none_or(|(service, _)| allows(view, service, *node));
        (is_allowed, last_run(*node), marked(*node).map(|item| item.generation), is_labelled)
    };
    // Data on a node that the service excludes is unrelated, unless the cluster has marked it.
    let best = || {
        view.nodes()
            .map(|node| node.id)
            .filter(has_it)
            .max_by_key(rank)
            .filter(|node| rank(node).0 || marked(*node).is_some())
    };
    let primary =
        users.iter().find_map(|(service, _)| running_on(view, service, name)).or_else(best);
    if let Some(known) = primary.and_then(marked) {
        volume.id = known.id;
        volume.generation = known.generation;
    }
    volume.primary = primary;
}

/// Believes a node that has newer data than the record says: the record is from a restored file,
/// or the host has joined again. The primary gets the volume's tasks and their secrets, so except
/// after a recent restore, a node cannot claim a volume whose primary is serving it, or whose
/// services may not run there.
fn adopt_newer_data(input: VolumeInput<'_>, volume: &mut Volume, users: &[MountingService<'_>]) {
    let view = input.view;
    let is_restored = view.restore_info().is_some_and(|restored| restored.is_recent(input.now));
    let is_vacant_for = |node: NodeId| match volume.primary.and_then(|primary| view.node(primary)) {
        None => true,
        Some(primary) if primary.is_lost() => {
            volume.standby == Some(node) || has_joined_since(view, node, primary)
        }
        Some(primary) => {
            input.report(primary.id).is_some()
                && input.local(&volume.name, Some(primary.id)).is_none()
        }
    };
    let may_claim = |node: NodeId| {
        let mut followers = users.iter().filter(|(item, _)| volume.services.contains(&item.id));
        // Placement rules in a restored file may be older than the move.
        volume.primary == Some(node)
            || is_restored
            || is_vacant_for(node) && followers.all(|(service, _)| allows(view, service, node))
    };
    let newest = input
        .replicas(volume)
        .filter(|(node, item)| !item.state.is_copy() && may_claim(*node))
        .max_by_key(|(_, item)| item.generation);
    let Some((node, generation)) = newest.map(|(node, item)| (node, item.generation)) else {
        return;
    };
    let has_rejoined = generation == volume.generation
        && volume.primary.is_some_and(|primary| primary != node && input.is_lost(primary));
    if generation > volume.generation || has_rejoined {
        volume.primary = Some(node);
        volume.generation = generation;
        volume.phase = VolumePhase::Open;
        crate::standby::set_standby(volume, None);
        volume.target = None;
        volume.handover = None;
        volume.job = None;
    }
}

/// `true` if `node` is new enough to be the host of `lost` under another identity. A node is marked
/// as down some time after its last heartbeat, so the host may have joined again before that.
fn has_joined_since(view: &Snapshot, node: NodeId, lost: &Node) -> bool {
    let grace = view.cluster().map_or(Millis::ZERO, |cluster| cluster.spec.down_grace);
    view.node(node).is_some_and(|node| {
        node.meta.created > lost.meta.created
            && node.meta.created + grace + REJOIN_MARGIN >= lost.status.since
    })
}

/// Allows for slow heartbeats, and for a change of leader, which starts the down grace again.
const REJOIN_MARGIN: Millis = Millis::from_secs(120);

fn bind_services(input: VolumeInput<'_>, volume: &mut Volume, users: &[MountingService<'_>]) {
    let view = input.view;
    let name = volume.name.clone();
    let local = input.local(&name, volume.primary);
    let is_shared = local.is_some_and(|local| local.is_external);
    // Labels on mounts replace all of the volume's own, which are those of its first mount forever.
    let read = |labels: &Labels| -> Labels {
        labels
            .clone()
            .into_iter()
            .filter(|(label, _)| VolumePolicy::is_known_label(label))
            .collect()
    };
    let sharing = sharing_services(input, volume, users);
    let own = users.iter().filter(|(service, _)| {
        !volume.unrelated_services.contains(&service.id)
            && (sharing.contains(&service.id) || is_spread(view, service, &name))
    });
    let mount_labels: Labels = own.flat_map(|(_, labels)| read(labels)).collect();
    let before = volume.policy();
    if !mount_labels.is_empty() {
        volume.labels = mount_labels;
    } else if let Some(local) = local.filter(|_| volume.labels.is_empty()) {
        volume.labels = read(&local.labels);
    }
    let policy = volume.policy();
    volume.standby_is_complete &= before.is_replicated == policy.is_replicated;
    if before.max_loss != policy.max_loss {
        volume.loss_guard = LossGuard::Off;
    }

    let is_user = |id: &types::ServiceId| users.iter().any(|(service, _)| service.id == *id);
    volume.services.retain(|id| is_user(id) && policy.follows && !is_shared);
    volume.unrelated_services.retain(is_user);
    for (service, _) in users.iter().filter(|(service, _)| !is_spread(view, service, &name)) {
        let was_apart = volume.unrelated_services.contains(&service.id);
        let follows = policy.follows && !is_shared && sharing.contains(&service.id);
        if volume.services.contains(&service.id) {
            continue;
        }
        if follows {
            volume.unrelated_services.retain(|id| *id != service.id);
            volume.services.push(service.id);
        } else if !was_apart {
            volume.unrelated_services.push(service.id);
        }
    }
}

/// The services whose data is this volume, and not another node's volume of the same name.
fn sharing_services(
    input: VolumeInput<'_>,
    volume: &Volume,
    users: &[MountingService<'_>],
) -> Vec<ServiceId> {
    let view = input.view;
    let name = &volume.name;
    let has_data = input.local(name, volume.primary).is_some();
    let (followers, others): (Vec<&Service>, Vec<&Service>) =
        users.iter().map(|(service, _)| *service).partition(|it| volume.services.contains(&it.id));

    let mut sharing = followers;
    for service in others.into_iter().filter(|service| !is_spread(view, service, name)) {
        let was_apart = volume.unrelated_services.contains(&service.id);
        let shares = match (running_on(view, service, name), volume.primary) {
            (Some(node), primary) => Some(node) == primary && (has_data || !was_apart),
            (None, _) if was_apart => false,
            (None, _) if sharing.is_empty() => true,
            (None, Some(primary)) => allows(view, service, primary),
            (None, None) => view.nodes().any(|node| {
                sharing.iter().chain([&service]).all(|other| allows(view, other, node.id))
            }),
        };
        sharing.extend(shares.then_some(service));
    }
    sharing.iter().map(|service| service.id).collect()
}
