//! Chooses and replaces a volume's standby, and records when its copy is complete.
//!
//! A copy counts only after the primary has stored the record that names the standby. From then on
//! the primary's tasks run on a lease, which is what makes a failover safe.

use base::Millis;
use types::{
    ConditionCode, DiskActivity, HandoverKind, LossGuard, Node, NodeId, ReplicaState, Volume,
    VolumePhase, limits,
};

use crate::former_standby::replace_standby;
use crate::group::VolumeGroup;
use crate::namesakes::is_occupied;
use crate::successor::must_wait;
use crate::timers::Wait;
use crate::{VolumeInput, VolumeTimers, failover};

/// A standby that has reported a problem is not chosen again for this long.
const AVOID_PERIOD: Millis = Millis::from_secs(600);
/// The same for a full disk. The free space in its reports shows when that is over.
const FULL_AVOID_PERIOD: Millis = Millis::from_secs(30);
/// A better standby has to stay better for this long, because changing costs a full sync. Updates
/// of other services take a node's resources and ports for a few seconds.
const BETTER_STANDBY_DELAY: Millis = Millis::from_secs(10);
const FRESH_COPY_MAX: Millis = Millis::from_secs(2);
/// A standby may reconnect this much later than its primary, however small `shoal.max-loss` is.
const RECONNECT_DELAY: Millis = Millis::from_secs(15);
/// A host that was shut down in an orderly way gets this long to return. Its copy then catches up
/// in seconds, whereas a new standby would need all of the data.
const REBOOT_MAX: Millis = Millis::from_secs(300);
/// A broken link gets at least this long to recover, because a new standby costs a full sync.
const CUT_OFF_MIN: Millis = Millis::from_secs(60);
const FIRST_STANDBY_DELAY: Millis = Millis::from_secs(3);

pub(crate) fn decide(input: VolumeInput<'_>, memory: &mut VolumeTimers, group: &mut VolumeGroup) {
    let mut successor = None;
    for at in 0..group.volumes.len() {
        // Promoting a copy from before a restore would undo that restore.
        group.volumes[at].standby_is_complete &= group.volumes[at].phase != VolumePhase::Replacing;
        let volume = &group.volumes[at];
        // Without a working primary, a new standby could not get a copy. A new leader keeps the
        // successor until that node has had time to report.
        let Some(primary) = volume.primary.filter(|primary| {
            input.is_responsive(*primary)
                && input.is_open(volume)
                && !may_need_its_copy(input, volume)
                && (volume.successor.is_none() || input.has_all_reports())
        }) else {
            successor = successor.or(volume.successor);
            continue;
        };

        if let Some(target) = volume.target {
            successor = successor.or(Some(target).filter(|it| must_wait(input, group, *it)));
        } else if volume.phase == VolumePhase::Open {
            let wanted = wanted_standby(input, memory, group, volume, primary);
            let is_working =
                volume.standby.is_some_and(|it| !is_cut_off(input, memory, volume, it));
            match wanted.filter(|next| is_working && must_wait(input, group, *next)) {
                Some(next) => successor = Some(next),
                None => replace_standby(input, &mut group.volumes[at], wanted),
            }
        }

        let volume = &mut group.volumes[at];
        volume.standby_is_complete |=
            volume.former_standby.is_none() && has_complete_copy(input, volume);
        volume.was_replicated |= volume.standby_is_complete;
    }

    for volume in &mut group.volumes {
        let is_synced = volume.is_leased() && volume.phase == VolumePhase::Open;
        let is_other = |node: &NodeId| ![volume.primary, volume.standby].contains(&Some(*node));
        volume.successor = successor.filter(|node| is_synced && is_other(node));
    }
}

/// `true` if the primary's disk is in doubt, and the standby could take over. A primary whose disk
/// hangs stops talking to its standby, which must not be mistaken for a broken link.
fn may_need_its_copy(input: VolumeInput<'_>, volume: &Volume) -> bool {
    let primary = volume.primary.and_then(|id| input.view.node(id));
    let is_in_doubt = input.disk(volume) != DiskActivity::Working
        || primary.is_some_and(|node| node.status.has(ConditionCode::DiskFailing));
    let standby = volume.standby.and_then(|id| input.view.node(id));
    is_in_doubt
        && volume.standby_is_complete
        && standby.is_some_and(|node| !node.is_drained())
        && failover::has_working_standby(input, volume)
}

/// `true` if both nodes report a complete sync to the standby that the stored record names.
pub(crate) fn has_complete_copy(input: VolumeInput<'_>, volume: &Volume) -> bool {
    let has_synced =
        input.replica(volume, volume.primary).is_some_and(|item| item.copy_age.is_some());
    input.is_known_to_primary(volume)
        && has_synced
        && volume.phase != VolumePhase::Replacing
        && input.state(volume, volume.standby) == Some(ReplicaState::Complete)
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
    if let Some(former) = returned_standby(input, memory, group, primary, standby) {
        return Some(former);
    }
    let has_failed = avoid_if_failed(input, memory, volume, standby.id);
    if let Some(successor) = volume.successor {
        avoid_if_failed(input, memory, volume, successor);
    }
    if has_failed && lacks_space(input, volume, standby.id) {
        return group.choose_standby(input, memory, primary);
    }
    let is_gone = is_gone(input, memory, volume, standby);
    let is_apart =
        group.volumes.iter().any(|other| other.standby.is_some_and(|id| id != standby.id));
    let is_unfit = has_failed
        || is_gone
        || is_apart
        || is_occupied(input, volume, standby.id)
        || standby.is_drained() && !standby.is_rebooting()
        || !group.allows(input.view, standby)
        || has_better_alternative(input, memory, group, volume, standby);
    // A copy in a bad place is better than none.
    is_unfit.then(|| group.choose_standby(input, memory, primary)).flatten().or(volume.standby)
}

/// `true` if the node has no copy yet, and no space for one.
///
/// Such a standby loses its role even if no other node can take it, because each attempt would fill
/// its disk. For example, a node with 80 MB may be chosen before a volume's 100 MB are measured.
fn lacks_space(input: VolumeInput<'_>, volume: &Volume, node: NodeId) -> bool {
    let size = input.local(&volume.name, volume.primary).and_then(|local| local.size_bytes);
    let free = input.report(node).map(|report| report.volumes.free_bytes);
    !volume.standby_is_complete
        && input.replica(volume, Some(node)).is_some_and(|it| it.state == ReplicaState::Partial)
        && size.zip(free).is_some_and(|(size, free)| size > free)
}

/// Returns `true` if a node that should be receiving syncs makes no progress.
fn avoid_if_failed(
    input: VolumeInput<'_>,
    memory: &mut VolumeTimers,
    volume: &Volume,
    node: NodeId,
) -> bool {
    let has_failed =
        is_cut_off(input, memory, volume, node) || input.problem(volume, Some(node)).is_some();
    if has_failed {
        let is_full = !crate::moves::has_spare_space(input, node);
        let period = if is_full { FULL_AVOID_PERIOD } else { AVOID_PERIOD };
        memory.avoided_nodes.insert((volume.id, node), Millis(input.monotonic.0 + period.0));
    }
    has_failed
}

/// `true` if the node and the primary have both been up for a while, without reaching each other.
fn is_cut_off(
    input: VolumeInput<'_>,
    memory: &mut VolumeTimers,
    volume: &Volume,
    node: NodeId,
) -> bool {
    let copy = input.replica(volume, Some(node)).filter(|_| input.is_responsive(node));
    copy.is_some_and(|it| it.primary_silence.is_none_or(|time| time > limits::SUSPICION_PERIOD))
        && memory.timers.elapsed(input, volume.id, Wait::Unheard(node))
            >= volume.policy().max_loss.max(CUT_OFF_MIN)
}

/// A former standby that is back with complete copies of the group, while its replacement is still
/// receiving its first ones.
fn returned_standby(
    input: VolumeInput<'_>,
    memory: &VolumeTimers,
    group: &VolumeGroup,
    primary: NodeId,
    replacement: &Node,
) -> Option<NodeId> {
    let has_copies = |node: NodeId| {
        let mut replicated = group.volumes.iter().filter(|item| item.policy().is_replicated);
        replicated.all(|item| input.state(item, Some(node)) == Some(ReplicaState::Complete))
    };
    let is_filling = group.volumes.iter().any(|item| item.is_leased() && !item.standby_is_complete);
    if !is_filling || has_copies(replacement.id) {
        return None;
    }

    let is_no_worse =
        |node: &Node| group.drawbacks(input.view, node) <= group.drawbacks(input.view, replacement);
    let mut nodes = group.storage_candidates(input, memory, primary);
    nodes.retain(|node| group.volumes.iter().all(|it| input.problem(it, Some(node.id)).is_none()));
    nodes.into_iter().find(|node| has_copies(node.id) && is_no_worse(node)).map(|node| node.id)
}

pub(crate) fn is_restarting(node: &Node) -> bool {
    node.is_rebooting() || node.status.has(ConditionCode::ShuttingDown)
}

/// How long a node with a copy may be away before another one takes its place.
fn patience(volume: &Volume, node: &Node) -> Millis {
    let max_loss = volume.policy().max_loss;
    if is_restarting(node) { max_loss.max(REBOOT_MAX) } else { max_loss }
}

/// `true` if the standby has been down for too long. Its copy is kept until the next one is
/// verified.
fn is_gone(
    input: VolumeInput<'_>,
    memory: &mut VolumeTimers,
    volume: &Volume,
    standby: &Node,
) -> bool {
    // Two nodes that were cut off together seldom reconnect at the same moment.
    let presence = memory.timers.elapsed(input, volume.id, Wait::PrimaryPresent);
    let is_too_old = input.silence(standby.id).min(presence) >= patience(volume, standby);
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
    let moved = volume.handover.filter(|handover| handover.kind == HandoverKind::Move);
    let Some((handover, node)) = moved.and_then(|it| Some((it, input.view.node(it.from)?))) else {
        return false;
    };
    let is_away =
        node.is_rebooting() || !node.is_drained() && (node.is_lost() || is_restarting(node));
    is_away && input.now.since(handover.at) < patience(volume, node)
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
    // Being the only manager doesn't pass, so waiting would gain nothing. Right after a sync, the
    // old copy can cover for the new one for longest.
    let is_due = drawbacks == (false, true)
        && input.copy_age(volume).is_some_and(|age| age <= FRESH_COPY_MAX);

    // A standby that reboots is back sooner than a new one could be filled.
    drawbacks != (false, false)
        && !is_restarting(standby)
        && input.is_responsive(standby.id)
        && has_better()
        && (memory.timers.elapsed(input, volume.id, Wait::BetterStandby) >= BETTER_STANDBY_DELAY
            || is_due
            || volume.successor.is_some())
}

pub(crate) fn set_standby(volume: &mut Volume, standby: Option<NodeId>) {
    if volume.standby != standby {
        volume.standby = standby;
        volume.standby_is_complete = false;
        volume.former_standby = None;
        volume.successor = None;
        volume.loss_guard = LossGuard::Off;
    }
}
