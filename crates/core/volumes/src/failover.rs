//! A home is lost: its volumes open on the node that has their copies, or wait.
//!
//! Owns: the conditions of that, and the bound of the loss. Does not know: the holder's word.
//! Invariant: no generation begins before every lease of a manager has run out, and none loses
//! more than its label allows unless a user has accepted it.

use base::Millis;
use types::limits::{BEAT_PERIOD_MAX, SUSPICION_PERIOD};
use types::{ArrivalKind, NodeId, ReplicaReport, ReplicaState, Volume};

use crate::group::Group;
use crate::words::seconds;
use crate::{Input, Memory, jobs, moves};

pub(crate) fn is_stranded(input: Input<'_>, volume: &Volume) -> bool {
    volume.home.is_some_and(|home| input.is_lost(home))
}

pub(crate) fn decide(input: Input<'_>, group: &mut Group) {
    group.volumes.iter_mut().for_each(|volume| volume.accepts_loss &= is_stranded(input, volume));
    let stranded = || group.volumes.iter().filter(|volume| is_stranded(input, volume));
    if stranded().next().is_none()
        || !stranded().filter_map(|volume| volume.home).all(|home| input.is_fenced(home))
    {
        return;
    }
    let is_accepted = stranded().any(|volume| volume.accepts_loss);
    if !is_accepted
        && (obstacle(input, group).is_some() || stranded().all(|volume| volume.services.is_empty()))
    {
        return;
    }
    let Ok(refuge) = refuge(input, group) else { return };
    for volume in group.volumes.iter_mut().filter(|volume| is_stranded(input, volume)) {
        jobs::end(input, volume, Err("its node is down".to_owned()));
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
    whole.max_by_key(|(node, one)| (one.generation, Some(*node) == volume.holder))
}

/// Time from the copy's moment to the first sign that the home failed to give.
fn loss(input: Input<'_>, volume: &Volume, holder: NodeId, copy: &ReplicaReport) -> Option<Millis> {
    let silence = input
        .silence(volume.home?)
        .min(input.aged(holder, copy.home_silence).unwrap_or(Millis::MAX));
    Some(Millis(
        input
            .aged(holder, copy.copy_age)?
            .0
            .saturating_sub(silence.0)
            .saturating_add(BEAT_PERIOD_MAX.0),
    ))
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
        if input.aged(holder, copy.home_silence).is_some_and(|silence| silence < SUSPICION_PERIOD) {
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
