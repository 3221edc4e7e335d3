//! A home or its disk is lost: its volumes open on the node that has their copies, or wait.
//!
//! Owns: the conditions of that, and the bound of the loss. Does not know: the holder's word.
//! Invariant: no generation begins while a task can run on a lease of a manager, and none loses
//! more than its label allows unless a user has accepted it.

use base::Millis;
use types::limits::{BEAT_PERIOD_MAX, SUSPICION_PERIOD};
use types::volume_policy::WORD;
use types::{ArrivalKind, NodeId, ReplicaReport, ReplicaState, Volume, VolumePhase};

use crate::group::{Group, is_in_use};
use crate::words::seconds;
use crate::{Input, Memory, jobs, moves};

pub(crate) fn is_stranded(input: Input<'_>, volume: &Volume) -> bool {
    volume.phase == VolumePhase::Missing || is_home_lost(input, volume)
}

pub(crate) fn is_home_lost(input: Input<'_>, volume: &Volume) -> bool {
    volume.home.is_some_and(|home| input.is_lost(home))
}

/// Stops the tasks of a volume whose data has vanished, until it is back.
pub(crate) fn decide_missing(input: Input<'_>, volume: &mut Volume) {
    if input.lacks_data(volume) {
        jobs::on_failover(input, volume, "its data is missing");
        (volume.phase, volume.target) = (VolumePhase::Missing, None);
    } else if volume.phase == VolumePhase::Missing && input.is_open(volume) {
        volume.phase = VolumePhase::Open;
    }
}

/// Of a stranded volume: `true` if no task runs on its home, and none can start there.
fn is_fenced(input: Input<'_>, volume: &Volume) -> bool {
    match is_home_lost(input, volume) {
        true => volume.home.is_some_and(|home| input.is_fenced(home)),
        // A home that has stored the phase starts no task, even if the data returns.
        false => input.is_known_to_home(volume) && !is_in_use(input.view, volume),
    }
}

/// `true` until the holder reports that its word has run out. The copy would not open sooner, and
/// a home that is heard again before that loses nothing.
fn may_live_on_word(input: Input<'_>, volume: &Volume) -> bool {
    let silence = input.replica(volume, volume.holder).and_then(|copy| copy.home_silence);
    volume.phase != VolumePhase::Missing && silence.is_some_and(|silence| silence < WORD)
}

pub(crate) fn decide(input: Input<'_>, group: &mut Group) {
    group.volumes.iter_mut().for_each(|volume| volume.accepts_loss &= is_stranded(input, volume));
    let stranded = || group.volumes.iter().filter(|volume| is_stranded(input, volume));
    if stranded().next().is_none() || !stranded().all(|volume| is_fenced(input, volume)) {
        return;
    }
    let is_accepted = stranded().any(|volume| volume.accepts_loss);
    let is_needless = stranded().all(|volume| volume.services.is_empty())
        || stranded().any(|volume| may_live_on_word(input, volume));
    if !is_accepted && (is_needless || obstacle(input, group).is_some()) {
        return;
    }
    let Ok(refuge) = refuge(input, group) else { return };
    for volume in group.volumes.iter_mut().filter(|volume| is_stranded(input, volume)) {
        jobs::on_failover(input, volume, "its node is down");
        let copy = if is_accepted {
            best_copy(input, volume)
        } else {
            volume.holder.zip(input.replica(volume, volume.holder))
        };
        let Some((node, copy)) = copy else {
            moves::arrive(input, volume, refuge, ArrivalKind::Empty);
            continue;
        };
        let loss = loss(input, volume, node, copy);
        volume.generation = volume.generation.max(copy.generation);
        moves::arrive(input, volume, node, ArrivalKind::Failover);
        if let Some(arrival) = &mut volume.arrival {
            (arrival.copy_of, arrival.loss) = (copy.copy_of, loss);
        }
    }
}

/// The node for volumes without a copy, once a loss is accepted.
pub(crate) fn refuge(input: Input<'_>, group: &Group) -> Result<NodeId, &'static str> {
    let present = |volume: &Volume| match is_stranded(input, volume) {
        // The old home of a move that never opened still has the data, and opens it again.
        true => best_copy(input, volume)
            .or_else(|| {
                input
                    .replicas(volume)
                    .find(|(node, one)| !one.state.is_copy() && !input.is_lost(*node))
            })
            .map(|(node, _)| node),
        false => volume.home,
    };
    let any = || {
        group.choose_holder(
            input,
            &Memory::default(),
            group.volumes.iter().find_map(|volume| volume.home)?,
        )
    };
    group.volumes.iter().find_map(present).or_else(any).ok_or("no other node can take its tasks")
}

/// The newest whole copy, also on a node that is the holder no more.
fn best_copy<'a>(input: Input<'a>, volume: &Volume) -> Option<(NodeId, &'a ReplicaReport)> {
    let whole = input
        .replicas(volume)
        .filter(|(node, one)| one.state == ReplicaState::Whole && !input.is_lost(*node));
    whole.max_by_key(|(node, one)| {
        let is_holder = Some(*node) == volume.holder;
        // Any node can claim a higher generation, so an up-to-date standby comes first.
        (is_holder && one.generation >= volume.generation, one.generation, is_holder)
    })
}

/// Time from the copy's moment to the first sign that the home failed to give.
fn loss(input: Input<'_>, volume: &Volume, holder: NodeId, copy: &ReplicaReport) -> Option<Millis> {
    // A holder that has restarted may have heard the home up to then.
    let at_holder = input.aged(holder, copy.home_silence).unwrap_or(Millis::ZERO);
    let silence = input.silence(volume.home?).min(at_holder);
    let age = input.aged(holder, copy.copy_age)?;
    Some(Millis(age.0.saturating_sub(silence.0).saturating_add(BEAT_PERIOD_MAX.0)))
}

/// In words: why the group does not fail over unasked.
pub(crate) fn obstacle(input: Input<'_>, group: &Group) -> Option<String> {
    group.volumes.iter().filter(|volume| is_stranded(input, volume)).find_map(|volume| {
        let (name, policy) = (&volume.name, volume.policy());
        let Some(holder) = volume.holder.filter(|_| policy.is_copied) else {
            return Some(format!("{name} has no copy"));
        };
        let there = input.view.node_name(holder);
        if !input.answers(holder) {
            return Some(format!("{there}, which has the copy of {name}, does not answer"));
        }
        let is_whole = volume.holder_is_whole
            && input.state(volume, volume.holder) == Some(ReplicaState::Whole);
        let Some(copy) = input.replica(volume, volume.holder).filter(|_| is_whole) else {
            return Some(format!("the copy of {name} on {there} is not whole"));
        };
        let silence = input.aged(holder, copy.home_silence).unwrap_or(Millis::MAX);
        if silence < SUSPICION_PERIOD && volume.phase != VolumePhase::Missing {
            return Some(format!("{there} still hears it, so its tasks run on there"));
        }
        match loss(input, volume, holder, copy) {
            None => Some(format!("the age of the copy of {name} is not known")),
            Some(loss) if loss > policy.max_loss => Some(format!(
                "the copy of {name} lacks up to {}, {} are allowed",
                seconds(loss),
                seconds(policy.max_loss)
            )),
            Some(_) => None,
        }
    })
}
