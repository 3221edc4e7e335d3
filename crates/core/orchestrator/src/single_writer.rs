//! Keeps a task from starting while its predecessor may still write to the same volume.
//!
//! Leases keep the tasks on different nodes apart. This module covers those on one node. A task
//! always waits for those of a service that has given the volume up, which it may be replacing
//! under a new name. It waits for those of its own service if the volume is protected, that is
//! replicated or backed up.

use std::iter::successors;
use std::sync::Arc;

use base::{Millis, Timestamp};
use state::Snapshot;
use types::{
    Mount, MountKind, NodeId, ServiceId, ServiceMode, ServiceSpec, Slot, SlotKey, Task, TaskId,
    TaskState, UpdateOrder,
};

use crate::decision::ServiceDecision;
use crate::dependencies::waiting_for_task;

/// No event marks a service when the task of another one exits.
const OTHER_SERVICE_POLL: Millis = Millis(500);

/// A named volume that the task of a slot can write to.
struct WritableVolume<'a> {
    name: String,
    mount: &'a Mount,
    primary: Option<NodeId>,
    is_followed: bool,
    is_protected: bool,
}

/// Warns about the ways in which a submitted spec could give a volume two writers.
#[must_use]
pub fn writer_warnings(view: &Snapshot, spec: &ServiceSpec) -> Vec<String> {
    let mut warnings = start_first_warnings(view, spec);
    if matches!(spec.mode, ServiceMode::Replicated(2..)) {
        let volumes = writable_volumes(view, spec, Slot::Replica(1));
        let shared = volumes.filter(|it| it.is_protected && !it.mount.source.contains("{{"));
        warnings.extend(shared.map(|volume| {
            format!(
                "volume {} is replicated or backed up, but replicas on its node all write to it, \
                 and the others get an empty volume: use one replica",
                volume.name
            )
        }));
    }
    warnings
}

fn start_first_warnings(view: &Snapshot, spec: &ServiceSpec) -> Vec<String> {
    let mut configs = spec.update.iter().chain(&spec.rollback);
    if spec.mode.is_job() || !configs.any(|config| config.order == UpdateOrder::StartFirst) {
        return Vec::new();
    }

    let volumes = || writable_volumes(view, spec, Slot::Replica(1));
    if let Some(volume) = volumes().find(|volume| volume.is_protected) {
        return vec![format!(
            "volume {} is replicated or backed up and can have only one writer, so its task is \
             replaced stop-first instead of start-first",
            volume.name
        )];
    }

    let is_per_task = |name: &str| name.contains(".Task.ID") || name.contains(".Task.Name");
    let shared = volumes().filter(|volume| !is_per_task(&volume.name));
    let warning = |volume: WritableVolume<'_>| {
        format!(
            "with start-first, the old and the new task can write to volume {} at the same time: \
             use stop-first for a database, or mount the volume read-only",
            volume.name
        )
    };
    shared.map(warning).collect()
}

/// `true` if the task has to stop before its replacement starts, whatever the update order.
pub(crate) fn must_stop_first(decision: &ServiceDecision<'_>, task: &Task) -> bool {
    if decision.view.has_exclusive_csi_volume(task) {
        return true;
    }
    writable_volumes(decision.view, &decision.service.spec, task.slot).any(|volume| {
        volume.is_protected
            && volume.primary.is_none_or(|primary| task.node == Some(primary))
            && writes_to(decision.view, task, &volume, task.slot)
    })
}

/// `true` if a predecessor may still be writing to one of the slot's protected volumes. `waiting`
/// is the task that would start, if it exists already.
pub(crate) fn is_blocked(
    decision: &mut ServiceDecision<'_>,
    key: SlotKey,
    waiting: Option<TaskId>,
) -> bool {
    if waits_for_former_writer(decision, key) {
        return true;
    }
    let view = decision.view;
    let service = decision.service;
    let slot = slot_of(key);

    // Another service that mounts the volume does so on purpose, like a web server's cron job.
    let is_predecessor = |task: &Task| {
        task.service == service.id
            && Some(task.id) != waiting
            && (task.slot_key() == Some(key) || task.desired > TaskState::Running)
    };
    let mut protected = writable_volumes(view, &service.spec, slot).filter(|it| it.is_protected);
    protected.any(|volume| {
        let Some(primary) = volume.primary.and_then(|id| view.node(id)) else { return false };
        // A task that doesn't follow the volume runs elsewhere while the primary is down.
        let is_elsewhere = match key {
            SlotKey::Node(id) => id != primary.id,
            SlotKey::Replica(_) => primary.is_lost() && !volume.is_followed,
        };
        let mut tasks = view.tasks_on_node(primary.id);
        !is_elsewhere && tasks.any(|it| is_predecessor(it) && is_writer(view, it, &volume, slot))
    })
}

/// `true` if another service has given up one of the slot's volumes, but still writes to it.
pub(crate) fn waits_for_former_writer(decision: &mut ServiceDecision<'_>, key: SlotKey) -> bool {
    let view = decision.view;
    let spec = &decision.service.spec;
    let mut volumes = writable_volumes(view, spec, slot_of(key)).chain(writable_binds(spec));
    let Some(writer) = volumes.find_map(|volume| former_writer(decision, &volume, key)) else {
        return false;
    };

    // Its update may be paused, so this wait can last.
    if let Some(other) = view.service(writer.service) {
        let what = format!("the task of {} that still writes to its volume", other.spec.name);
        decision.waits_for = Some(waiting_for_task(view, &what, &writer));
    }
    decision.plan.wake(decision.now + OTHER_SERVICE_POLL);
    true
}

fn slot_of(key: SlotKey) -> Slot {
    match key {
        SlotKey::Replica(number) => Slot::Replica(number),
        SlotKey::Node(_) => Slot::Node,
    }
}

/// Finds a task that writes to the volume, although its service is removed or no longer does. One
/// on a node that is down only counts if the new task has to wait for that node anyway.
fn former_writer(
    decision: &ServiceDecision<'_>,
    volume: &WritableVolume<'_>,
    key: SlotKey,
) -> Option<Arc<Task>> {
    let view = decision.view;
    let slot = slot_of(key);
    let own = decision.service.id;
    // A service that has shared the volume with that task must still be able to restart.
    let is_newcomer = || {
        let mut tasks = view.tasks_of_service(own);
        !tasks.any(|it| it.status.ran_since > Timestamp::ZERO && writes_to(view, it, volume, slot))
    };
    let has_given_up = |task: &Task| match view.service(task.service) {
        None => true,
        Some(other) => {
            let mut kept = writable_volumes(view, &other.spec, task.slot);
            let has_left =
                other.wanted_replicas() == Some(0) || kept.all(|it| it.name != volume.name);
            other.id != own && volume.mount.is_named_volume() && has_left && is_newcomer()
        }
    };
    let is_former = |task: &&Arc<Task>| is_writer(view, task, volume, slot) && has_given_up(task);
    let on_node = |node: NodeId| view.tasks_on_node(node).find(is_former).cloned();

    match key {
        SlotKey::Node(node) => on_node(node),
        // A new service has yet to be given one of the records.
        SlotKey::Replica(_) if volume.is_followed => {
            let primaries = view.volumes_named(&volume.name).filter_map(|record| record.primary);
            let mut nodes = primaries.filter(|it| is_up(view, *it) || volume.primary == Some(*it));
            nodes.find_map(on_node)
        }
        SlotKey::Replica(_) => {
            let tasks = decision.removed_tasks.get_or_init(|| tasks_of_removed_services(view));
            tasks.iter().find(is_former).cloned()
        }
    }
}

fn tasks_of_removed_services(view: &Snapshot) -> Vec<Arc<Task>> {
    let next = |service: &ServiceId| view.next_service_with_tasks(Some(*service));
    let services = successors(view.next_service_with_tasks(None), next);
    let removed = services.filter(|service| view.service(*service).is_none());
    let tasks = removed.flat_map(|service| view.tasks_of_service(service));
    tasks.filter(|task| task.node.is_some_and(|node| is_up(view, node))).cloned().collect()
}

fn is_up(view: &Snapshot, node: NodeId) -> bool {
    view.node(node).is_some_and(|node| !node.is_lost())
}

fn is_writer(view: &Snapshot, task: &Task, volume: &WritableVolume<'_>, slot: Slot) -> bool {
    task.holds_resources() && writes_to(view, task, volume, slot)
}

fn writable_volumes<'a>(
    view: &'a Snapshot,
    spec: &'a ServiceSpec,
    slot: Slot,
) -> impl Iterator<Item = WritableVolume<'a>> {
    spec.task.container.mounts.iter().filter(|mount| is_writable_volume(mount)).map(move |mount| {
        let is_followed = spec.followed_volumes(slot).any(|(_, it)| it.source == mount.source);
        let expanded = spec.volume_name(mount, slot.number()).filter(|_| is_followed);
        let name = expanded.unwrap_or_else(|| mount.source.clone());

        // The labels may be the volume's own, or so new that its record doesn't have them yet.
        let record = view.volume_for(spec, &name);
        let is_protected = mount.asks_for_protection()
            || record.is_some_and(|record| record.policy().protection().is_some());
        let primary = record.and_then(|it| it.primary);
        WritableVolume { name, mount, primary, is_followed, is_protected }
    })
}

/// A host's directory holds a database just as well, but only counts if its writer was removed.
fn writable_binds(spec: &ServiceSpec) -> impl Iterator<Item = WritableVolume<'_>> {
    let mounts = spec.task.container.mounts.iter();
    mounts.filter(|it| it.kind == MountKind::Bind && !it.read_only).map(|mount| WritableVolume {
        name: mount.source.clone(),
        mount,
        primary: None,
        is_followed: false,
        is_protected: false,
    })
}

fn is_writable_volume(mount: &Mount) -> bool {
    mount.is_named_volume() && !mount.read_only
}

/// `true` if the task's own template mounts the volume that `slot` uses, for writing.
fn writes_to(view: &Snapshot, task: &Task, volume: &WritableVolume<'_>, slot: Slot) -> bool {
    let Some(revision) = view.revision(task.service, task.revision) else { return false };
    let has_same_template = |mount: &Mount| {
        mount.source == volume.mount.source
            && (task.slot == slot || !mount.source.contains(".Task.Slot"))
    };
    let mounts = revision.spec.container.mounts.iter();
    let mut mounts = mounts.filter(|it| it.kind == volume.mount.kind && !it.read_only);
    mounts.any(|mount| mount.source == volume.name || has_same_template(mount))
}
