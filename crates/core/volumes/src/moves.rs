//! Moves a group of volumes to another node: sync while the tasks run, stop them, sync the rest,
//! and promote the copy.
//!
//! The primary changes only after it has sealed every volume of the group. Until then the move can
//! be aborted, and the tasks start again where they were. If the new primary cannot open the
//! volumes, they go back to the old one.

use base::Millis;
use types::{
    ArrivalKind, JobOutcome, NodeId, ReplicaState, ServiceId, Task, Volume, VolumeArrival,
    VolumePhase, limits,
};

use crate::group::{Group, is_in_use, tasks};
use crate::holders::set_holder;
use crate::timers::Wait;
use crate::{Input, Memory};

/// The tasks are down during this time, and the last sync is small.
const SEALING_MAX: Millis = Millis::from_secs(120);
/// The delay before a failed move is retried automatically.
const RETRY: Millis = Millis::from_secs(30);
/// The same for a move that stopped the tasks and then had to go back.
const RETRY_AFTER_RETURN: Millis = Millis::from_secs(600);
/// A task that has no room waits this long for it before its volume moves.
const PENDING_MAX: Millis = Millis::from_secs(10);

/// `balancing` lists the services that have already started to move a volume in this turn.
pub(crate) fn decide(
    input: Input<'_>,
    memory: &mut Memory,
    group: &mut Group,
    balancing: &mut Vec<ServiceId>,
) {
    if group.volumes.iter().any(|volume| volume.phase == VolumePhase::Opening) {
        return decide_opening(input, memory, group);
    }
    // A failed move is shown for as long as it is not tried again.
    for volume in &mut group.volumes {
        let id = volume.id;
        volume.outcome.take_if(|outcome| {
            outcome.number == 0 && memory.shunned.keys().all(|(of, _)| *of != id)
        });
    }
    let mut asked: Vec<NodeId> = group.volumes.iter().filter_map(|volume| volume.target).collect();
    asked.dedup();
    let Some(target) =
        asked.first().copied().or_else(|| own_target(input, memory, group, balancing))
    else {
        return;
    };
    let is_moving = |volume: &Volume| {
        volume.job.is_none() && !matches!(volume.phase, VolumePhase::Open | VolumePhase::Missing)
    };
    let is_redirected = asked.len() > 1
        || group.volumes.iter().any(|one| is_moving(one) && one.holder != Some(target));
    match obstacle(input, memory, group, target) {
        _ if is_redirected => give_up(input, memory, group, target, "the move was called off"),
        Some(why) => give_up(input, memory, group, target, &why),
        None => step(input, group, target),
    }
}

/// Admits tasks once the new primary has opened every volume. Until then nothing has been written
/// there, so the group can still go back to the node that it came from.
fn decide_opening(input: Input<'_>, memory: &mut Memory, group: &mut Group) {
    let mut opening: Vec<&mut Volume> =
        group.volumes.iter_mut().filter(|volume| volume.phase == VolumePhase::Opening).collect();
    if opening.iter().all(|volume| input.is_open(volume)) {
        opening.iter_mut().for_each(|volume| volume.phase = VolumePhase::Open);
        return;
    }
    let Some(why) = opening.iter().find_map(|volume| opening_failure(input, volume)) else {
        return;
    };
    let origins: Option<Vec<NodeId>> =
        opening.iter().map(|one| intact_origin(input, one)).collect();
    for (volume, origin) in opening.into_iter().zip(origins.unwrap_or_default()) {
        let until = Millis(input.monotonic.0 + RETRY_AFTER_RETURN.0);
        memory.shunned.extend(volume.home.map(|failed| ((volume.id, failed), until)));
        arrive(input, volume, origin, ArrivalKind::Move);
        if let Some(arrival) = &mut volume.arrival {
            arrival.is_reverted = input.view.format_level() >= limits::VOLUME_SAFETY_LEVEL;
        }
        // The node has nothing to open: it marks the directory that it still has.
        volume.phase = VolumePhase::Open;
        volume.outcome = Some(JobOutcome::new(0, Err(format!("not moved: {why}"))));
    }
}

fn opening_failure(input: Input<'_>, volume: &Volume) -> Option<String> {
    let home = volume.home?;
    if input.is_lost(home) {
        return Some(format!("{} is down", input.view.node_name(home)));
    }
    if volume.target.is_some() && volume.target == volume.arrival.map(|arrival| arrival.from) {
        return Some("the move was called off".to_owned());
    }
    input.problem(volume, volume.home).filter(|_| input.is_known_to_home(volume))
}

/// The previous primary, if it is up and still has the data that it had before this generation.
fn intact_origin(input: Input<'_>, volume: &Volume) -> Option<NodeId> {
    let from = volume.arrival.filter(|arrival| arrival.kind != ArrivalKind::Empty)?.from;
    let data = input.replica(volume, Some(from))?;
    let is_intact = !data.state.is_copy()
        && data.generation + 1 == volume.generation
        && data.failure.is_none()
        && input.local(&volume.name, Some(from)).is_some();
    (is_intact && input.answers(from) && !input.is_lost(from)).then_some(from)
}

fn leaves(volume: &Volume, target: NodeId) -> bool {
    volume.home.is_some_and(|home| home != target)
}

fn step(input: Input<'_>, group: &mut Group, target: NodeId) {
    let has_job = group.volumes.iter().any(|volume| volume.job.is_some());
    group
        .volumes
        .iter_mut()
        .for_each(|volume| volume.target = leaves(volume, target).then_some(target));
    let mut leaving: Vec<&mut Volume> =
        group.volumes.iter_mut().filter(|volume| leaves(volume, target)).collect();
    let Some(phase) = leaving.iter().map(|volume| volume.phase).min_by_key(|phase| *phase as u8)
    else {
        return;
    };
    leaving.retain(|volume| volume.phase == phase);
    let is_done = |volume: &&mut Volume| match phase {
        VolumePhase::CatchingUp => {
            input.state(volume, volume.home) == Some(ReplicaState::CaughtUp { holder: target })
        }
        VolumePhase::Stopping => !is_in_use(input.view, volume),
        VolumePhase::Sealing => {
            input.state(volume, volume.home)
                == Some(ReplicaState::Sealed { version: volume.version })
                && input.state(volume, Some(target)) == Some(ReplicaState::Whole)
        }
        _ => true,
    };
    if has_job || !input.answers(target) || !leaving.iter().all(is_done) {
        return;
    }
    for volume in leaving {
        set_holder(volume, Some(target));
        match phase {
            VolumePhase::Open => volume.phase = VolumePhase::CatchingUp,
            VolumePhase::CatchingUp => volume.phase = VolumePhase::Stopping,
            VolumePhase::Stopping => volume.phase = VolumePhase::Sealing,
            _ => {
                arrive(input, volume, target, ArrivalKind::Move);
                volume.outcome.take_if(|outcome| outcome.number == 0);
            }
        }
    }
}

/// Starts the next generation on another node.
pub(crate) fn arrive(input: Input<'_>, volume: &mut Volume, node: NodeId, kind: ArrivalKind) {
    let from = volume.home.replace(node);
    volume.arrival = from.map(|from| VolumeArrival::new(from, input.now, kind));
    volume.generation += 1;
    (volume.phase, volume.target, volume.accepts_loss) = (VolumePhase::Opening, None, false);
    set_holder(volume, None);
}

fn obstacle(
    input: Input<'_>,
    memory: &mut Memory,
    group: &Group,
    target: NodeId,
) -> Option<String> {
    group.volumes.iter().filter(|volume| leaves(volume, target)).find_map(|volume| {
        if volume.phase == VolumePhase::Sealing
            && memory.timers.elapsed(input, volume.id, Wait::LastSync) >= SEALING_MAX
        {
            return Some("the last round has not arrived in time".to_owned());
        }
        if volume.phase == VolumePhase::Missing {
            return Some(format!("the data of {} is missing", volume.name));
        }
        [volume.home?, target].into_iter().find_map(|node| match input.is_lost(node) {
            true => Some(format!("{} is down", input.view.node_name(node))),
            false => input.problem(volume, Some(node)),
        })
    })
}

fn give_up(input: Input<'_>, memory: &mut Memory, group: &mut Group, target: NodeId, why: &str) {
    for volume in &mut group.volumes {
        memory.shunned.insert((volume.id, target), Millis(input.monotonic.0 + RETRY.0));
        volume.target = None;
        if volume.job.is_none() && volume.phase != VolumePhase::Missing {
            volume.phase = VolumePhase::Open;
        }
        volume.outcome = Some(JobOutcome::new(0, Err(format!("not moved: {why}"))));
    }
}

/// `true` if the group's tasks cannot stay or start on this primary.
pub(crate) fn must_leave(input: Input<'_>, group: &Group, home: NodeId) -> bool {
    let waits = || {
        group
            .volumes
            .iter()
            .flat_map(|volume| tasks(input.view, volume))
            .any(|task| task.node.is_none())
    };
    let is_followed = group.volumes.iter().any(|volume| !volume.services.is_empty());
    is_followed
        && input.view.node(home).is_some_and(|node| {
            let is_paused = node.spec.availability == types::Availability::Pause;
            let is_stuck = || {
                let is_late = |task: &Task| {
                    task.node.is_none() && input.now.since(task.meta.created) >= PENDING_MAX
                };
                let mut all = group.volumes.iter().flat_map(|volume| tasks(input.view, volume));
                node.takes_tasks() && all.any(is_late) && group.check_fit(input.view, node).is_err()
            };
            node.is_drained()
                || !group.allows(input.view, node)
                || is_paused && waits()
                || is_stuck()
        })
}

/// The target of a move that no user has requested: for a drain, a constraint or rebalancing.
fn own_target(
    input: Input<'_>,
    memory: &Memory,
    group: &Group,
    balancing: &mut Vec<ServiceId>,
) -> Option<NodeId> {
    let placed = || group.volumes.iter().filter(|volume| volume.home.is_some());
    if !placed().all(|volume| input.is_open(volume)) {
        return None;
    }
    let home = placed()
        .max_by_key(|volume| {
            input.local(&volume.name, volume.home).and_then(|local| local.size_bytes)
        })?
        .home?;
    if must_leave(input, group, home) {
        let rank = |node: &NodeId| {
            (placed().all(|volume| volume.holder != Some(*node)), input.view.usage(*node).tasks)
        };
        return group.candidates(input, memory, home).iter().map(|node| node.id).min_by_key(rank);
    }
    if placed()
        .any(|volume| leaves(volume, home) && !memory.shunned.contains_key(&(volume.id, home)))
    {
        return Some(home);
    }
    let wants_balance = |id: &&ServiceId| {
        input
            .view
            .service(**id)
            .and_then(|service| service.balance)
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
    let target = group.candidates(input, memory, home).iter().map(|node| node.id).min_by_key(count);
    target
        .filter(|target| !is_busy && count(target) + 1 < count(&home))
        .inspect(|_| balancing.push(service))
}
