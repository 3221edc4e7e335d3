//! Chooses and replaces a volume's standby, and records when its copy is complete.
//!
//! A copy counts only after the primary has seen the record that names the standby. From then on
//! the primary's tasks run on a lease, which is what makes a failover safe.

use base::Millis;
use types::{LossGuard, Node, NodeId, ReplicaState, Volume, VolumePhase};

use crate::group::Group;
use crate::timers::Wait;
use crate::{Input, Memory};

/// A standby that has reported a problem is not chosen again for this long.
const PATIENCE: Millis = Millis::from_secs(600);
/// A better standby has to stay better for this long, because changing costs a full sync. Updates
/// of other services take a node's resources and ports for a few seconds.
const STEADY: Millis = Millis::from_secs(10);
const RIVAL_WAIT: Millis = Millis::from_secs(3);

pub(crate) fn decide(input: Input<'_>, memory: &mut Memory, group: &mut Group) {
    for at in 0..group.volumes.len() {
        // Promoting a copy from before a restore would undo that restore.
        group.volumes[at].holder_is_whole &= group.volumes[at].phase != VolumePhase::Replacing;
        let volume = &group.volumes[at];
        // Without a working primary, a new standby could not get a copy.
        let Some(home) = volume.home.filter(|home| input.answers(*home) && input.is_open(volume))
        else {
            continue;
        };
        if volume.phase == VolumePhase::Open && volume.target.is_none() {
            let holder = wanted(input, memory, group, volume, home);
            set_holder(&mut group.volumes[at], holder);
        }
        let volume = &mut group.volumes[at];
        let has_synced =
            input.replica(volume, volume.home).is_some_and(|one| one.copy_age.is_some());
        volume.holder_is_whole |= input.is_known_to_home(volume)
            && has_synced
            && volume.phase != VolumePhase::Replacing
            && input.state(volume, volume.holder) == Some(ReplicaState::Whole);
        volume.was_copied |= volume.holder_is_whole;
    }
}

fn wanted(
    input: Input<'_>,
    memory: &mut Memory,
    group: &Group,
    volume: &Volume,
    home: NodeId,
) -> Option<NodeId> {
    if !volume.policy().is_copied || input.is_abandoned(volume) {
        return None;
    }
    let Some(holder) = volume.holder.and_then(|id| input.view.node(id)) else {
        return first_standby(input, memory, group, volume, home);
    };
    let has_failed = input.problem(volume, volume.holder).is_some();
    if has_failed {
        memory.shunned.insert((volume.id, holder.id), Millis(input.monotonic.0 + PATIENCE.0));
    }
    // Its copy is too old for a failover by now. It is kept until the next one is verified.
    let is_gone = holder.is_lost()
        && (!volume.holder_is_whole || input.silence(holder.id) >= volume.policy().max_loss);
    let is_apart = group.volumes.iter().any(|other| other.holder.is_some_and(|id| id != holder.id));
    let is_unfit = has_failed
        || is_gone
        || is_apart
        || holder.is_drained()
        || !group.allows(input.view, holder)
        || is_outdone(input, memory, group, volume, holder);
    // A copy in a bad place is better than none.
    is_unfit.then(|| group.choose_holder(input, memory, home)).flatten().or(volume.holder)
}

/// Nodes often become available one after the other, so one with drawbacks is chosen only after a
/// moment. Replacing it later would leave the volume without a copy again.
fn first_standby(
    input: Input<'_>,
    memory: &mut Memory,
    group: &Group,
    volume: &Volume,
    home: NodeId,
) -> Option<NodeId> {
    let best = input.view.node(group.choose_holder(input, memory, home)?)?;
    let has_rival =
        input.view.nodes().any(|node| node.id != home && node.id != best.id && !node.is_lost());
    if !has_rival || group.drawbacks(input.view, best) == (false, false) {
        return Some(best.id);
    }
    (memory.timers.elapsed(input, volume.id, Wait::FirstStandby) >= RIVAL_WAIT).then_some(best.id)
}

/// `true` if another node has been free of this standby's drawbacks for a while.
fn is_outdone(
    input: Input<'_>,
    memory: &mut Memory,
    group: &Group,
    volume: &Volume,
    standby: &Node,
) -> bool {
    let drawbacks = group.drawbacks(input.view, standby);
    let has_better = || {
        let best = volume.home.and_then(|home| group.choose_holder(input, memory, home));
        let best = best.and_then(|best| input.view.node(best));
        best.is_some_and(|best| group.drawbacks(input.view, best) < drawbacks)
    };
    drawbacks != (false, false)
        && input.answers(standby.id)
        && has_better()
        && memory.timers.elapsed(input, volume.id, Wait::BetterStandby) >= STEADY
}

pub(crate) fn set_holder(volume: &mut Volume, holder: Option<NodeId>) {
    if volume.holder != holder {
        (volume.holder, volume.holder_is_whole) = (holder, false);
        volume.loss_guard = LossGuard::Off;
    }
}
