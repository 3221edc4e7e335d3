//! Keeps a task from starting while its predecessor may still write to the same protected volume,
//! which is one that is replicated or backed up.
//!
//! Leases keep the tasks on different nodes apart. This module covers those on the primary: after
//! an update, a stop and a start, or a service that was removed and created again.

use base::Millis;
use state::Snapshot;
use types::{
    Mount, MountKind, NodeId, ServiceMode, ServiceSpec, Slot, SlotKey, Task, TaskId, TaskState,
    UpdateOrder, VolumePolicy,
};

use crate::decision::ServiceDecision;

/// No event marks a service when the task of a removed one exits.
const REMOVED_SERVICE_POLL: Millis = Millis(500);

/// A named volume that the task of a slot can write to.
struct WritableVolume<'a> {
    name: String,
    mount: &'a Mount,
    primary: Option<NodeId>,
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
    let view = decision.view;
    let service = decision.service;
    let slot = match key {
        SlotKey::Replica(number) => Slot::Replica(number),
        SlotKey::Node(_) => Slot::Node,
    };
    // Another service that mounts the volume does so on purpose, like a web server's cron job.
    let is_predecessor = |task: &Task| match task.service == service.id {
        true => task.slot_key() == Some(key) || task.desired > TaskState::Running,
        false => view.service(task.service).is_none(),
    };

    let protected = writable_volumes(view, &service.spec, slot).filter(|it| it.is_protected);
    for volume in protected {
        let Some(primary) = volume.primary.and_then(|id| view.node(id)) else { continue };
        // A task that doesn't follow the volume runs elsewhere while the primary is down.
        let is_elsewhere = match key {
            SlotKey::Node(id) => id != primary.id,
            SlotKey::Replica(_) => primary.is_lost() && !service.spec.follows_volumes(),
        };
        let writer = view.tasks_on_node(primary.id).find(|task| {
            Some(task.id) != waiting
                && task.holds_resources()
                && is_predecessor(task)
                && writes_to(view, task, &volume, slot)
        });
        if let Some(writer) = writer.filter(|_| !is_elsewhere) {
            if writer.service != service.id {
                decision.plan.wake(decision.now + REMOVED_SERVICE_POLL);
            }
            return true;
        }
    }
    false
}

fn writable_volumes<'a>(
    view: &'a Snapshot,
    spec: &'a ServiceSpec,
    slot: Slot,
) -> impl Iterator<Item = WritableVolume<'a>> {
    spec.task.container.mounts.iter().filter(|mount| is_writable_volume(mount)).map(move |mount| {
        let followed = spec.followed_volumes(slot).find(|(_, other)| other.source == mount.source);
        let name = followed.map_or_else(|| mount.source.clone(), |(name, _)| name);

        // The labels may be the volume's own, or so new that its record doesn't have them yet.
        let record = view.volume_for(spec, &name);
        let requested = VolumePolicy::parse(mount.volume_labels()).unwrap_or_default();
        let is_protected = requested.protection().is_some()
            || record.is_some_and(|record| record.policy().protection().is_some());
        WritableVolume { mount, primary: record.and_then(|it| it.primary), is_protected, name }
    })
}

fn is_writable_volume(mount: &Mount) -> bool {
    mount.kind == MountKind::Volume && !mount.source.is_empty() && !mount.read_only
}

/// `true` if the task's own template mounts the volume that `slot` uses, for writing.
fn writes_to(view: &Snapshot, task: &Task, volume: &WritableVolume<'_>, slot: Slot) -> bool {
    let Some(revision) = view.revision(task.service, task.revision) else { return false };
    let has_same_template = |mount: &Mount| {
        mount.source == volume.mount.source
            && (task.slot == slot || !mount.source.contains(".Task.Slot"))
    };
    let mut mounts = revision.spec.container.mounts.iter().filter(|it| is_writable_volume(it));
    mounts.any(|mount| mount.source == volume.name || has_same_template(mount))
}
