//! Moves a group of volumes to another node: sync while the tasks run, stop them, sync the rest,
//! and promote the copy.
//!
//! The primary changes only after it has sealed every volume of the group. Until then the move can
//! be aborted, and the tasks start again where they were. If the new primary cannot open the
//! volumes, they go back to the old one.

use std::sync::Arc;

use base::Millis;
use state::Snapshot;
use types::{
    HandoverKind, JobOutcome, NodeId, ReplicaState, Service, ServiceId, Task, Volume,
    VolumeHandover, VolumePhase,
};

use crate::group::{VolumeGroup, is_in_use};
use crate::listed::has_transfers;
use crate::namesakes::is_occupied;
use crate::standby::{is_restarting, set_standby};
use crate::timers::Wait;
use crate::{VolumeInput, VolumeTimers, successor};

/// The tasks are down during this time, and the last sync is small.
const SEALING_MAX: Millis = Millis::from_secs(120);
/// The target tries three more times to fetch an image within this time.
const IMAGE_RETRY_MAX: Millis = Millis::from_secs(15);
/// The delay before a failed move is retried automatically.
const RETRY_DELAY: Millis = Millis::from_secs(30);
/// The same for a move that stopped the tasks and then had to go back.
const RETRY_DELAY_AFTER_RETURN: Millis = Millis::from_secs(600);
/// A task that doesn't fit on its node waits this long before its volume moves.
const PENDING_MAX: Millis = Millis::from_secs(10);
/// A disk that is full only for a moment, as during a pull, is not worth a restart of the tasks.
const DISK_FULL_MAX: Millis = Millis::from_secs(5);
/// A node with less free space would soon have to pass the volume back.
const SPARE_BYTES_MIN: u64 = 64 << 20;

/// `balancing` lists the services that have already started to move a volume in this turn.
pub(crate) fn decide(
    input: VolumeInput<'_>,
    memory: &mut VolumeTimers,
    group: &mut VolumeGroup,
    balancing: &mut Vec<ServiceId>,
) {
    if group.volumes.iter().any(|volume| volume.phase == VolumePhase::Opening) {
        return decide_opening(input, memory, group);
    }
    for volume in &mut group.volumes {
        // A retained volume that a service has taken over is an ordinary one.
        volume.retained.take_if(|_| !volume.services.is_empty());
        // A failed move is shown for as long as it is not tried again.
        let id = volume.id;
        volume.outcome.take_if(|outcome| {
            outcome.number == 0 && memory.avoided_nodes.keys().all(|(of, _)| *of != id)
        });
    }
    let mut requested: Vec<NodeId> =
        group.volumes.iter().filter_map(|volume| volume.target).collect();
    requested.dedup();
    let Some(target) =
        requested.first().copied().or_else(|| automatic_target(input, memory, group, balancing))
    else {
        return;
    };
    let is_moving = |volume: &Volume| {
        volume.job.is_none() && !matches!(volume.phase, VolumePhase::Open | VolumePhase::Missing)
    };
    let is_redirected = requested.len() > 1
        || group.volumes.iter().any(|item| is_moving(item) && item.standby != Some(target));
    match move_blocker(input, memory, group, target) {
        _ if is_redirected => abort_move(input, memory, group, target, "the move was cancelled"),
        Some(reason) => abort_move(input, memory, group, target, &reason),
        None => step(input, group, target),
    }
}

/// Admits tasks once the new primary has opened every volume. Until then nothing has been written
/// there, so the group can still go back to the node that it came from.
fn decide_opening(input: VolumeInput<'_>, memory: &mut VolumeTimers, group: &mut VolumeGroup) {
    let mut opening: Vec<&mut Volume> =
        group.volumes.iter_mut().filter(|volume| volume.phase == VolumePhase::Opening).collect();
    if opening.iter().all(|volume| input.is_open(volume)) {
        opening.iter_mut().for_each(|volume| volume.phase = VolumePhase::Open);
        return;
    }
    let Some(reason) = opening.iter().find_map(|volume| opening_failure(input, volume)) else {
        return;
    };
    let origins: Option<Vec<NodeId>> =
        opening.iter().map(|item| intact_origin(input, item)).collect();
    for (volume, origin) in opening.into_iter().zip(origins.unwrap_or_default()) {
        let until = Millis(input.monotonic.0 + RETRY_DELAY_AFTER_RETURN.0);
        memory.avoided_nodes.extend(volume.primary.map(|failed| ((volume.id, failed), until)));
        change_primary(input, volume, origin, HandoverKind::Move);
        if let Some(arrival) = &mut volume.handover {
            arrival.is_reverted = true;
        }
        // The node has nothing to open: it marks the directory that it still has.
        volume.phase = VolumePhase::Open;
        volume.outcome = Some(JobOutcome::new(0, Err(format!("not moved: {reason}"))));
    }
}

fn opening_failure(input: VolumeInput<'_>, volume: &Volume) -> Option<String> {
    let primary = volume.primary?;
    if input.is_lost(primary) {
        return Some(format!("{} is down", input.view.node_name(primary)));
    }
    if volume.target.is_some() && volume.target == volume.handover.map(|arrival| arrival.from) {
        return Some("the move was cancelled".to_owned());
    }
    input.problem(volume, volume.primary).filter(|_| input.is_known_to_primary(volume))
}

/// The previous primary, if it is up and still has the data that it had before this generation.
fn intact_origin(input: VolumeInput<'_>, volume: &Volume) -> Option<NodeId> {
    let from = volume.handover.filter(|arrival| arrival.kind != HandoverKind::Empty)?.from;
    let data = input.replica(volume, Some(from))?;
    let is_intact = !data.state.is_copy()
        && data.generation + 1 == volume.generation
        && data.failure.is_none()
        && input.local(&volume.name, Some(from)).is_some()
        && !is_occupied(input, volume, from);
    (is_intact && input.is_responsive(from) && !input.is_lost(from)).then_some(from)
}

fn needs_move(volume: &Volume, target: NodeId) -> bool {
    volume.primary.is_some_and(|primary| primary != target)
}

fn step(input: VolumeInput<'_>, group: &mut VolumeGroup, target: NodeId) {
    let has_job = group.volumes.iter().any(|volume| volume.job.is_some());
    let is_filling = successor::must_wait(input, group, target);
    group
        .volumes
        .iter_mut()
        .for_each(|volume| volume.target = needs_move(volume, target).then_some(target));
    let mut leaving: Vec<&mut Volume> =
        group.volumes.iter_mut().filter(|volume| needs_move(volume, target)).collect();
    let Some(phase) = leaving.iter().map(|volume| volume.phase).min_by_key(|phase| *phase as u8)
    else {
        return;
    };
    leaving.retain(|volume| volume.phase == phase);
    let is_done = |volume: &&mut Volume| match phase {
        VolumePhase::CatchingUp => {
            input.state(volume, volume.primary) == Some(ReplicaState::CaughtUp { holder: target })
                && awaited_image(input, volume).is_none()
        }
        VolumePhase::Stopping => !is_in_use(input.view, volume),
        VolumePhase::Sealing => {
            input.state(volume, volume.primary)
                == Some(ReplicaState::Sealed { version: volume.version })
                && input.state(volume, Some(target)) == Some(ReplicaState::Complete)
        }
        _ => true,
    };
    if has_job || is_filling || !input.is_responsive(target) || !leaving.iter().all(is_done) {
        return;
    }
    for volume in leaving {
        set_standby(volume, Some(target));
        match phase {
            VolumePhase::Open => volume.phase = VolumePhase::CatchingUp,
            VolumePhase::CatchingUp => volume.phase = VolumePhase::Stopping,
            VolumePhase::Stopping => volume.phase = VolumePhase::Sealing,
            _ => {
                change_primary(input, volume, target, HandoverKind::Move);
                volume.outcome.take_if(|outcome| outcome.number == 0);
            }
        }
    }
}

/// The image that the target has to fetch before the tasks stop, with the reason why it is missing.
///
/// A working task stops only once its successor can start. For example, a database keeps running
/// while the target pulls its image, and the move fails if the registry refuses that. Tasks that
/// are about to fail with their node don't wait. An earlier release can't tell a slow pull from a
/// failed one, so nothing would bound a wait for it.
pub(crate) fn awaited_image<'a>(input: VolumeInput<'a>, volume: &Volume) -> Option<&'a str> {
    let target = volume.target.filter(|target| has_transfers(input, *target))?;
    let can_wait = volume.phase == VolumePhase::CatchingUp
        && is_in_use(input.view, volume)
        && !is_shutting_down(input, volume.primary?)
        && !is_disk_full(input, volume);
    input.replica(volume, Some(target))?.missing_image.as_deref().filter(|_| can_wait)
}

/// Starts the next generation on another node.
pub(crate) fn change_primary(
    input: VolumeInput<'_>,
    volume: &mut Volume,
    node: NodeId,
    kind: HandoverKind,
) {
    let from = volume.primary.replace(node);
    volume.handover = from.map(|from| VolumeHandover::new(from, input.now, kind));
    volume.generation += 1;
    volume.phase = VolumePhase::Opening;
    volume.target = None;
    volume.accepts_loss = false;
    set_standby(volume, None);
}

fn move_blocker(
    input: VolumeInput<'_>,
    memory: &mut VolumeTimers,
    group: &VolumeGroup,
    target: NodeId,
) -> Option<String> {
    group.volumes.iter().filter(|volume| needs_move(volume, target)).find_map(|volume| {
        if volume.phase == VolumePhase::Sealing
            && memory.timers.elapsed(input, volume.id, Wait::LastSync) >= SEALING_MAX
        {
            return Some("the final sync timed out".to_owned());
        }
        if let Some(image) = awaited_image(input, volume)
            && input.replica(volume, Some(target)).is_some_and(|copy| !copy.is_fetching_image)
            && memory.timers.elapsed(input, volume.id, Wait::Image) >= IMAGE_RETRY_MAX
        {
            return Some(format!("{} cannot get the image {image}", input.view.node_name(target)));
        }
        if volume.phase == VolumePhase::Missing {
            return Some(format!("the data of {} is missing", volume.name));
        }
        if let Some(name) = kept_by(input.view, volume) {
            return Some(format!("service {name} has several replicas, and one of them uses it"));
        }
        if is_shutting_down(input, target) {
            return Some(format!("{} is shutting down", input.view.node_name(target)));
        }
        if is_occupied(input, volume, target) {
            let node = input.view.node_name(target);
            return Some(format!("{node} has another volume named {}", volume.name));
        }
        [volume.primary?, target].into_iter().find_map(|node| match input.is_lost(node) {
            true => Some(format!("{} is down", input.view.node_name(node))),
            false => input.problem(volume, Some(node)),
        })
    })
}

/// A service that has grown from one replica, and has a task on the volume that no move would stop.
fn kept_by<'a>(view: &'a Snapshot, volume: &Volume) -> Option<&'a str> {
    let is_using = |service: &&Arc<Service>| {
        let mut tasks = view.tasks_of_service(service.id);
        view.kept_volumes(service).any(|(kept, _)| kept.id == volume.id)
            && tasks.any(|task| task.is_active() && task.node == volume.primary)
    };
    let mut owners = volume.owners.iter().filter_map(|name| view.service_by_name(name));
    owners.find(is_using).map(|service| service.spec.name.as_str())
}

fn abort_move(
    input: VolumeInput<'_>,
    memory: &mut VolumeTimers,
    group: &mut VolumeGroup,
    target: NodeId,
    reason: &str,
) {
    for volume in &mut group.volumes {
        memory.avoided_nodes.insert((volume.id, target), Millis(input.monotonic.0 + RETRY_DELAY.0));
        volume.target = None;
        if volume.job.is_none() && volume.phase != VolumePhase::Missing {
            volume.phase = VolumePhase::Open;
        }
        volume.outcome = Some(JobOutcome::new(0, Err(format!("not moved: {reason}"))));
    }
}

/// `true` if the group's tasks cannot stay or start on this primary.
pub(crate) fn must_leave(input: VolumeInput<'_>, group: &VolumeGroup, primary: NodeId) -> bool {
    let waits = || group.unplaced_tasks(input.view).next().is_some();
    let is_followed = group.volumes.iter().any(|volume| input.view.moves_with_tasks(volume));
    is_followed
        && input.view.node(primary).is_some_and(|node| {
            let is_paused = node.spec.availability == types::Availability::Pause;
            let is_stuck = || {
                let is_late = |task: &Task| input.now.since(task.meta.created) >= PENDING_MAX;
                node.is_schedulable()
                    && group.unplaced_tasks(input.view).any(is_late)
                    && group.check_fit(input.view, node).is_err()
            };
            node.is_drained() && !node.is_rebooting()
                || !group.allows(input.view, node)
                || group.is_anchored_elsewhere(input.view, node.id)
                || is_paused && waits()
                || is_stuck()
        })
}

fn is_shutting_down(input: VolumeInput<'_>, node: NodeId) -> bool {
    input.view.node(node).is_some_and(|node| is_restarting(node))
}

pub(crate) fn is_disk_full(input: VolumeInput<'_>, volume: &Volume) -> bool {
    input.replica(volume, volume.primary).is_some_and(|report| report.is_disk_full)
}

pub(crate) fn has_spare_space(input: VolumeInput<'_>, node: NodeId) -> bool {
    input.report(node).is_some_and(|report| report.volumes.free_bytes >= SPARE_BYTES_MIN)
}

/// The group's standby, if it should take over from a primary that is shutting down or out of disk
/// space. Neither is a reason to send all data to a node that has none of it.
fn relieving_standby(
    input: VolumeInput<'_>,
    memory: &mut VolumeTimers,
    group: &VolumeGroup,
    primary: NodeId,
) -> Option<NodeId> {
    let first = group.volumes.first().filter(|volume| input.view.moves_with_tasks(volume))?;
    let standby = first.standby?;
    let is_copied = |volume: &Volume| {
        volume.is_leased() && volume.standby_is_complete && volume.standby == Some(standby)
    };

    let needs_space = group.volumes.iter().any(|volume| is_disk_full(input, volume))
        && has_spare_space(input, standby)
        && memory.timers.elapsed(input, first.id, Wait::DiskFull) >= DISK_FULL_MAX;
    let should_move = (needs_space || is_shutting_down(input, primary))
        && input.is_responsive(primary)
        && group.volumes.iter().all(is_copied)
        // A move would wait for the job, which can take hours.
        && group.volumes.iter().all(|volume| volume.job.as_ref().is_none_or(crate::jobs::can_wait))
        && group.candidates(input, memory, primary).iter().any(|node| node.id == standby);
    should_move.then_some(standby)
}

/// The target of a move that no user has requested: for a shutdown, a full disk, a drain, a
/// constraint or rebalancing.
fn automatic_target(
    input: VolumeInput<'_>,
    memory: &mut VolumeTimers,
    group: &VolumeGroup,
    balancing: &mut Vec<ServiceId>,
) -> Option<NodeId> {
    let placed = || group.volumes.iter().filter(|volume| volume.primary.is_some());
    if !placed().all(|volume| input.is_open(volume)) {
        return None;
    }
    let primary = placed()
        .max_by_key(|volume| {
            input.local(&volume.name, volume.primary).and_then(|local| local.size_bytes)
        })?
        .primary?;
    if let Some(standby) = relieving_standby(input, memory, group, primary) {
        return Some(standby);
    }
    if must_leave(input, group, primary) {
        let rank = |node: &NodeId| {
            (placed().all(|volume| volume.standby != Some(*node)), input.view.usage(*node).tasks)
        };
        return group
            .candidates(input, memory, primary)
            .iter()
            .map(|node| node.id)
            .min_by_key(rank);
    }
    if placed().any(|volume| {
        needs_move(volume, primary) && !memory.avoided_nodes.contains_key(&(volume.id, primary))
    }) {
        return Some(primary);
    }
    let wants_balance = |id: &&ServiceId| {
        input
            .view
            .service(**id)
            .and_then(|service| service.rebalance)
            .is_some_and(|balance| balance.moves > 0)
    };
    let service = *placed().flat_map(|volume| &volume.services).find(wants_balance)?;
    let is_busy = balancing.contains(&service)
        || input
            .view
            .volumes()
            .any(|volume| volume.services.contains(&service) && volume.target.is_some())
        || input
            .view
            .tasks_of_service(service)
            .any(|task| task.is_active() && task.status.state != types::TaskState::Running);
    let count = |node: &NodeId| {
        input.view.placed(service).find(|(id, _)| id == node).map_or(0, |(_, count)| count)
    };
    let target =
        group.candidates(input, memory, primary).iter().map(|node| node.id).min_by_key(count);
    target
        .filter(|target| !is_busy && count(target) + 1 < count(&primary))
        .inspect(|_| balancing.push(service))
}
