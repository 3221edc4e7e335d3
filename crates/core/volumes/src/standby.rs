//! Chooses and replaces a volume's standby, and records when its copy is complete.
//!
//! A copy counts only after the primary has stored the record that names the standby. From then on
//! the primary's tasks run on a lease, which is what makes a failover safe.

use base::Millis;
use types::{
    ConditionCode, HandoverKind, LossGuard, Node, NodeId, ReplicaState, Volume, VolumePhase,
};

use crate::group::VolumeGroup;
use crate::timers::Wait;
use crate::{VolumeInput, VolumeTimers};

/// A standby that has reported a problem is not chosen again for this long.
const AVOID_PERIOD: Millis = Millis::from_secs(600);
/// The same for a full disk. The free space in its reports shows when that is over.
const FULL_AVOID_PERIOD: Millis = Millis::from_secs(30);
/// A better standby has to stay better for this long, because changing costs a full sync. Updates
/// of other services take a node's resources and ports for a few seconds.
const BETTER_STANDBY_DELAY: Millis = Millis::from_secs(10);
/// A standby may reconnect this much later than its primary, however small `shoal.max-loss` is.
const RECONNECT_DELAY: Millis = Millis::from_secs(15);
const FIRST_STANDBY_DELAY: Millis = Millis::from_secs(3);

pub(crate) fn decide(input: VolumeInput<'_>, memory: &mut VolumeTimers, group: &mut VolumeGroup) {
    for at in 0..group.volumes.len() {
        // Promoting a copy from before a restore would undo that restore.
        group.volumes[at].standby_is_complete &= group.volumes[at].phase != VolumePhase::Replacing;
        let volume = &group.volumes[at];
        // Without a working primary, a new standby could not get a copy.
        let Some(primary) =
            volume.primary.filter(|primary| input.is_responsive(*primary) && input.is_open(volume))
        else {
            continue;
        };
        if volume.phase == VolumePhase::Open && volume.target.is_none() {
            let standby = wanted_standby(input, memory, group, volume, primary);
            set_standby(&mut group.volumes[at], standby);
        }
        let volume = &mut group.volumes[at];
        let has_synced =
            input.replica(volume, volume.primary).is_some_and(|item| item.copy_age.is_some());
        volume.standby_is_complete |= input.is_known_to_primary(volume)
            && has_synced
            && volume.phase != VolumePhase::Replacing
            && input.state(volume, volume.standby) == Some(ReplicaState::Complete);
        volume.was_replicated |= volume.standby_is_complete;
    }
}

fn wanted_standby(
    input: VolumeInput<'_>,
    memory: &mut VolumeTimers,
    group: &VolumeGroup,
    volume: &Volume,
    primary: NodeId,
) -> Option<NodeId> {
    if !volume.policy().is_replicated || input.is_abandoned(volume) {
        return None;
    }
    let Some(standby) = volume.standby.and_then(|id| input.view.node(id)) else {
        return first_standby(input, memory, group, volume, primary);
    };
    let has_failed = input.problem(volume, volume.standby).is_some();
    if has_failed {
        let is_full = !crate::moves::has_spare_space(input, standby.id);
        let period = if is_full { FULL_AVOID_PERIOD } else { AVOID_PERIOD };
        memory.avoided_nodes.insert((volume.id, standby.id), Millis(input.monotonic.0 + period.0));
    }
    let is_gone = is_gone(input, memory, volume, standby);
    let is_apart =
        group.volumes.iter().any(|other| other.standby.is_some_and(|id| id != standby.id));
    let is_unfit = has_failed
        || is_gone
        || is_apart
        || standby.is_drained() && !standby.is_rebooting()
        || !group.allows(input.view, standby)
        || has_better_alternative(input, memory, group, volume, standby);
    // A copy in a bad place is better than none.
    is_unfit.then(|| group.choose_standby(input, memory, primary)).flatten().or(volume.standby)
}

/// `true` if the standby has been down for so long that its copy is too old for a failover. That
/// copy is kept until the next one is verified.
fn is_gone(
    input: VolumeInput<'_>,
    memory: &mut VolumeTimers,
    volume: &Volume,
    standby: &Node,
) -> bool {
    // Two nodes that were cut off together seldom reconnect at the same moment.
    let presence = memory.timers.elapsed(input, volume.id, Wait::PrimaryPresent);
    let is_too_old = input.silence(standby.id).min(presence) >= volume.policy().max_loss;
    standby.is_lost() && presence >= RECONNECT_DELAY && (is_too_old || !volume.standby_is_complete)
}

/// Nodes often become available one after the other, so one with drawbacks is chosen only after a
/// moment. Replacing it later would leave the volume without a copy again.
fn first_standby(
    input: VolumeInput<'_>,
    memory: &mut VolumeTimers,
    group: &VolumeGroup,
    volume: &Volume,
    primary: NodeId,
) -> Option<NodeId> {
    let best = input.view.node(group.choose_standby(input, memory, primary)?)?;
    let has_rival =
        input.view.nodes().any(|node| node.id != primary && node.id != best.id && !node.is_lost());
    let has_drawbacks = group.drawbacks(input.view, best) != (false, false);
    if has_drawbacks && is_former_primary_rebooting(input, volume) {
        return None;
    }
    if !has_rival || !has_drawbacks {
        return Some(best.id);
    }
    (memory.timers.elapsed(input, volume.id, Wait::FirstStandby) >= FIRST_STANDBY_DELAY)
        .then_some(best.id)
}

/// `true` shortly after a node has handed the volume over and shut down. It still has a copy, so it
/// gets as long to return as a standby would.
fn is_former_primary_rebooting(input: VolumeInput<'_>, volume: &Volume) -> bool {
    let recent = volume.handover.filter(|handover| {
        handover.kind == HandoverKind::Move
            && input.now.since(handover.at) < volume.policy().max_loss
    });
    recent.and_then(|handover| input.view.node(handover.from)).is_some_and(|node| {
        node.is_rebooting()
            || !node.is_drained()
                && (node.is_lost() || node.status.has(ConditionCode::ShuttingDown))
    })
}

/// `true` if another node has been free of this standby's drawbacks for a while.
fn has_better_alternative(
    input: VolumeInput<'_>,
    memory: &mut VolumeTimers,
    group: &VolumeGroup,
    volume: &Volume,
    standby: &Node,
) -> bool {
    let drawbacks = group.drawbacks(input.view, standby);
    let has_better = || {
        let best = volume.primary.and_then(|primary| group.choose_standby(input, memory, primary));
        let best = best.and_then(|best| input.view.node(best));
        best.is_some_and(|best| group.drawbacks(input.view, best) < drawbacks)
    };
    // A standby that reboots is back sooner than a new one could be filled.
    drawbacks != (false, false)
        && !standby.status.has(ConditionCode::ShuttingDown)
        && !standby.is_rebooting()
        && input.is_responsive(standby.id)
        && has_better()
        && memory.timers.elapsed(input, volume.id, Wait::BetterStandby) >= BETTER_STANDBY_DELAY
}

pub(crate) fn set_standby(volume: &mut Volume, standby: Option<NodeId>) {
    if volume.standby != standby {
        volume.standby = standby;
        volume.standby_is_complete = false;
        volume.loss_guard = LossGuard::Off;
    }
}
