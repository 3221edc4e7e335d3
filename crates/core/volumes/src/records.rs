//! Creates records for the volumes that services mount, and keeps their labels and services up to
//! date.
//!
//! A new record looks for existing data of that name and makes its node the primary. A record never
//! takes a running task away from its data.

use std::collections::{BTreeMap, BTreeSet};

use base::{IdSource, Millis};
use state::Snapshot;
use types::{
    Labels, LocalVolume, LossGuard, Node, NodeId, ReplicaReport, Service, Slot, Task, TaskState,
    Volume, VolumeId, VolumePhase, VolumePolicy, limits,
};

use crate::Input;

/// A service that mounts a name, with the mount's labels.
type User<'a> = (&'a Service, &'a Labels);

/// Returns all records, brought up to date with the services and the nodes' reports.
pub(crate) fn records(input: Input<'_>) -> Vec<Volume> {
    let mut ids = IdSource::new(u128::from(input.now.0) << 64 | u128::from(input.view.index()));
    let record = |(name, users): (String, Vec<User<'_>>)| {
        let stored = input.view.volume(&name).map(|stored| Volume::clone(stored));
        let mut volume = match stored {
            Some(stored) if !begins_anew(input, &stored, &users) => stored,
            stored if !input.has_gathered() || input.view.is_settling(input.now) => return stored,
            stored => {
                let version = stored.map_or(0, |stored| stored.version);
                Volume { version, ..Volume::new(VolumeId(ids.mint()), name, input.now) }
            }
        };
        if volume.home.is_none() {
            find_home(input, &mut volume, &users);
        }
        follow_data(input, &mut volume, &users);
        bind(input, &mut volume, &users);
        Some(volume)
    };
    users(input).into_iter().filter_map(record).collect()
}

fn users<'a>(input: Input<'a>) -> BTreeMap<String, Vec<User<'a>>> {
    let view = input.view;
    let mut users: BTreeMap<_, Vec<User<'a>>> =
        view.volumes().map(|volume| (volume.name.clone(), Vec::new())).collect();
    for service in view.services().filter(|service| service.spec.follows_volumes()) {
        for (name, mount) in
            slots(view, service).into_iter().flat_map(|slot| service.spec.followed_volumes(slot))
        {
            users.entry(name).or_default().push((service, mount.volume_labels()));
        }
    }
    // A volume's own labels ask for backups or copies, with or without a service.
    let mut unused = BTreeMap::<Option<NodeId>, usize>::new();
    for volume in view.volumes().filter(|volume| volume.services.is_empty()) {
        *unused.entry(volume.home).or_default() += 1;
    }
    for (node, report) in input.facts.reports.iter().filter(|(_, report)| report.is_current) {
        let is_new = |local: &&LocalVolume| {
            local.kept.is_none()
                && !local.is_external
                && view.volume(&local.name).is_none()
                && VolumePolicy::parse(&local.labels).is_ok_and(|one| one.protection().is_some())
                && types::check_volume_name("name", &local.name).is_ok()
        };
        let held = unused.get(&Some(*node)).copied().unwrap_or_default();
        let room = limits::UNUSED_VOLUMES_PER_NODE_MAX.saturating_sub(held);
        for local in report.volumes.local.iter().filter(is_new).take(room) {
            users.entry(local.name.clone()).or_default();
        }
    }
    users.values_mut().for_each(|list| list.sort_by_key(|(service, _)| service.meta.created));
    users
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
fn begins_anew(input: Input<'_>, volume: &Volume, users: &[User<'_>]) -> bool {
    let (view, name) = (input.view, &volume.name);
    let is_idle = volume.services.is_empty() && volume.holder.is_none() && volume.job.is_none();
    let (Some(home), Some((service, _)), true) = (volume.home, users.first(), is_idle) else {
        return false;
    };
    let has_own =
        |node: &NodeId| allows(view, service, *node) && input.local(name, Some(*node)).is_some();
    match running_on(view, service, name) {
        Some(node) => node != home,
        None if users.iter().any(|(other, _)| running_on(view, other, name).is_some()) => false,
        None => !allows(view, service, home) && input.facts.reports.keys().any(has_own),
    }
}

fn find_home(input: Input<'_>, volume: &mut Volume, users: &[User<'_>]) {
    let (view, name) = (input.view, volume.name.as_str());
    if users.iter().any(|(service, _)| is_spread(view, service, name)) {
        return;
    }
    let marked = |node: NodeId| -> Option<&ReplicaReport> {
        input
            .report(node)?
            .volumes
            .replicas
            .iter()
            .find(|one| one.name == name && !one.state.is_copy())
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
        let is_labelled = input
            .local(name, Some(*node))
            .is_some_and(|local| local.labels.keys().any(|label| VolumePolicy::reads(label)));
        let is_allowed = users.first().is_none_or(|(service, _)| allows(view, service, *node));
        (is_allowed, last_run(*node), marked(*node).map(|one| one.generation), is_labelled)
    };
    // Data on a node that the service excludes is somebody else's, unless the cluster has marked
    // it.
    let best = || {
        view.nodes()
            .map(|node| node.id)
            .filter(has_it)
            .max_by_key(rank)
            .filter(|node| rank(node).0 || marked(*node).is_some())
    };
    let home = users.iter().find_map(|(service, _)| running_on(view, service, name)).or_else(best);
    if let Some(known) = home.and_then(marked) {
        (volume.id, volume.generation) = (known.id, known.generation);
    }
    volume.home = home;
}

/// Believes a node that has newer data than the record says: the record is from a restored file,
/// or the host has joined again. The primary gets the volume's tasks and their secrets, so except
/// after a recent restore, a node cannot claim a volume whose primary is serving it, or whose
/// services may not run there.
fn follow_data(input: Input<'_>, volume: &mut Volume, users: &[User<'_>]) {
    let view = input.view;
    let is_restored = view.restoration().is_some_and(|restored| restored.is_recent(input.now));
    let is_vacant_for = |node: NodeId| match volume.home.and_then(|home| view.node(home)) {
        None => true,
        Some(home) if home.is_lost() => {
            volume.holder == Some(node) || has_joined_since(view, node, home)
        }
        Some(home) => {
            input.report(home.id).is_some() && input.local(&volume.name, Some(home.id)).is_none()
        }
    };
    let may_claim = |node: NodeId| {
        let mut followers = users.iter().filter(|(one, _)| volume.services.contains(&one.id));
        // Placement rules in a restored file may be older than the move.
        volume.home == Some(node)
            || is_restored
            || is_vacant_for(node) && followers.all(|(service, _)| allows(view, service, node))
    };
    let newest = input
        .replicas(volume)
        .filter(|(node, one)| !one.state.is_copy() && may_claim(*node))
        .max_by_key(|(_, one)| one.generation);
    let Some((node, generation)) = newest.map(|(node, one)| (node, one.generation)) else { return };
    let has_rejoined = generation == volume.generation
        && volume.home.is_some_and(|home| home != node && input.is_lost(home));
    if generation > volume.generation || has_rejoined {
        (volume.home, volume.generation, volume.phase) =
            (Some(node), generation, VolumePhase::Open);
        crate::holders::set_holder(volume, None);
        (volume.target, volume.arrival, volume.job) = (None, None, None);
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

fn bind(input: Input<'_>, volume: &mut Volume, users: &[User<'_>]) {
    let (view, name) = (input.view, volume.name.clone());
    let local = input.local(&name, volume.home);
    let is_shared = local.is_some_and(|local| local.is_external);
    // Labels on mounts replace all of the volume's own, which are those of its first mount forever.
    let read = |labels: &Labels| -> Labels {
        labels.clone().into_iter().filter(|(label, _)| VolumePolicy::reads(label)).collect()
    };
    let own = users.iter().filter(|(service, _)| !volume.apart.contains(&service.id));
    let said: Labels = own.flat_map(|(_, labels)| read(labels)).collect();
    let before = volume.policy();
    if !said.is_empty() {
        volume.labels = said;
    } else if let Some(local) = local.filter(|_| volume.labels.is_empty()) {
        volume.labels = read(&local.labels);
    }
    let policy = volume.policy();
    volume.holder_is_whole &= before.is_copied == policy.is_copied;
    if before.max_loss != policy.max_loss {
        volume.loss_guard = LossGuard::Off;
    }

    let is_user = |id: &types::ServiceId| users.iter().any(|(service, _)| service.id == *id);
    volume.services.retain(|id| is_user(id) && policy.follows && !is_shared);
    volume.apart.retain(is_user);
    for (service, _) in users.iter().filter(|(service, _)| !is_spread(view, service, &name)) {
        let was_apart = volume.apart.contains(&service.id);
        let follows = policy.follows
            && !is_shared
            && match (running_on(view, service, &name), volume.home) {
                (Some(node), home) => Some(node) == home && (local.is_some() || !was_apart),
                (None, _) if was_apart => false,
                (None, _) if volume.services.is_empty() => true,
                (None, Some(home)) => allows(view, service, home),
                (None, None) => can_meet(view, volume, service),
            };
        if volume.services.contains(&service.id) {
            continue;
        }
        if follows {
            volume.apart.retain(|id| *id != service.id);
            volume.services.push(service.id);
        } else if !was_apart {
            volume.apart.push(service.id);
        }
    }
}

/// `true` if some node suits both the service and those that follow the volume.
fn can_meet(view: &Snapshot, volume: &Volume, service: &Service) -> bool {
    let others = || volume.services.iter().filter_map(|id| view.service(*id));
    view.nodes().any(|node| {
        allows(view, service, node.id) && others().all(|other| allows(view, other, node.id))
    })
}
