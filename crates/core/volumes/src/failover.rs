//! Promotes the standby when a primary or its disk is lost.
//!
//! A volume is *stranded* while its primary is down or its data is missing. It fails over only once
//! no task can still be running on a lease from a manager. Unless a user accepts the loss, the copy
//! must also be intact and within `shoal.max-loss`.

use base::Millis;
use types::limits::{BEAT_PERIOD_MAX, SUSPICION_PERIOD};
use types::loss_bound::{self, Outage};
use types::volume_policy::WORD;
use types::{
    ArrivalKind, JobOutcome, LossGuard, NodeId, ReplicaReport, ReplicaState, Scrub, TaskState,
    Volume, VolumePhase,
};

use crate::group::{Group, is_in_use, tasks};
use crate::words::seconds;
use crate::{CONFIRMATION_MAX, Input, Memory, jobs, moves};

pub(crate) fn is_stranded(input: Input<'_>, volume: &Volume) -> bool {
    volume.phase == VolumePhase::Missing || is_home_lost(input, volume)
}

pub(crate) fn is_home_lost(input: Input<'_>, volume: &Volume) -> bool {
    volume.home.is_some_and(|home| input.is_lost(home))
}

/// Stops the tasks of a volume whose data has vanished until it is back, and those of a group
/// whose primary a user has given up on.
pub(crate) fn decide_missing(input: Input<'_>, group: &mut Group) {
    let is_overruled =
        group.volumes.iter().any(|volume| volume.accepts_loss && is_impaired(input, volume));
    for volume in &mut group.volumes {
        if volume.phase == VolumePhase::Missing {
            continue;
        }
        if input.lacks_data(volume) || is_overruled && has_copy_to_promote(volume) {
            jobs::on_failover(input, volume, "its data is missing");
            volume.phase = VolumePhase::Missing;
            volume.target = None;
        }
    }
    // Once a user has given up on the primary, data that comes back must not cancel the failover.
    if group.volumes.iter().all(|volume| !volume.accepts_loss) {
        let is_back = |one: &&mut Volume| one.phase == VolumePhase::Missing && input.is_open(one);
        group.volumes.iter_mut().filter(is_back).for_each(|one| one.phase = VolumePhase::Open);
    }
}

fn has_copy_to_promote(volume: &Volume) -> bool {
    volume.holder_is_whole && !matches!(volume.phase, VolumePhase::Opening | VolumePhase::Replacing)
}

/// `true` if the primary is up but not doing its job, so that a user may promote the standby.
/// A healthy volume is moved instead, which loses nothing.
pub(crate) fn is_impaired(input: Input<'_>, volume: &Volume) -> bool {
    let late = loss_bound::late_after(volume.policy().max_loss);
    let wanted = || tasks(input.view, volume).filter(|task| task.is_active());
    let is_down =
        wanted().next().is_some() && wanted().all(|task| task.status.state != TaskState::Running);
    !is_stranded(input, volume)
        && has_copy_to_promote(volume)
        && best_copy(input, volume).is_some()
        && (is_down
            || input.problem(volume, volume.home).is_some()
            || input.copy_age(volume).is_none_or(|age| age > late))
}

/// `true` if no task can be writing to a stranded volume any more.
pub(crate) fn can_take_over(input: Input<'_>, volume: &Volume) -> bool {
    is_fenced(input, volume) && !may_live_on_word(input, volume)
}

/// For a stranded volume: `true` if no task is running on its primary, and none can start there.
fn is_fenced(input: Input<'_>, volume: &Volume) -> bool {
    match is_home_lost(input, volume) {
        true => volume.home.is_some_and(|home| input.is_fenced(home)),
        // A home that has stored the phase starts no task, even if the data returns.
        false => input.is_known_to_home(volume) && !is_in_use(input.view, volume),
    }
}

/// `true` until the standby reports that its lease promise has expired. The standby would not
/// promote its copy any sooner, and a primary that comes back before then loses nothing.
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
    // Accepting a loss skips the checks of the copy, but never the fencing above. The standby also
    // waits for its own lease promise to expire before it promotes the copy.
    let is_accepted = stranded().any(|volume| volume.accepts_loss);
    let is_needless = stranded().all(|volume| volume.services.is_empty())
        || !stranded().all(|volume| can_take_over(input, volume));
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
        // After a cluster restore, the copy may be of a later generation than the record.
        volume.generation = volume.generation.max(copy.generation);
        moves::arrive(input, volume, node, ArrivalKind::Failover);
        if let Some(arrival) = &mut volume.arrival {
            (arrival.copy_of, arrival.loss) = (copy.copy_of, loss);
        }
        if let Some(blocks) = copy.scrub.map(|scrub| scrub.damaged_blocks).filter(|n| *n > 0) {
            // A damaged block may be of any age, so no bound holds.
            volume.arrival.iter_mut().for_each(|arrival| arrival.loss = None);
            let warning = Scrub::promotion_warning(blocks);
            volume.outcome = Some(JobOutcome::new(input.view.index() + 1, Err(warning)));
        }
    }
}

/// The node for volumes that have no copy, once a user has accepted the loss.
pub(crate) fn refuge(input: Input<'_>, group: &Group) -> Result<NodeId, &'static str> {
    let present = |volume: &Volume| match is_stranded(input, volume) {
        // The old home of a move that never opened still has the data, and opens it again.
        true => best_copy(input, volume)
            .or_else(|| {
                input.replicas(volume).find(|(node, one)| {
                    let has_dead_disk = one.failure.is_some() && one.problem.is_some();
                    !one.state.is_copy() && !has_dead_disk && !input.is_lost(*node)
                })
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

/// The newest complete copy, even if its node is no longer the standby.
pub(crate) fn best_copy<'a>(
    input: Input<'a>,
    volume: &Volume,
) -> Option<(NodeId, &'a ReplicaReport)> {
    let whole = input
        .replicas(volume)
        .filter(|(node, one)| one.state == ReplicaState::Whole && !input.is_lost(*node));
    let is_record_current = input.newer_copy(volume).is_none();
    whole.max_by_key(|(node, one)| {
        let is_holder = Some(*node) == volume.holder;
        // Any node can claim a higher generation, so an up-to-date standby comes first.
        (
            is_record_current && is_holder && one.generation >= volume.generation,
            one.generation,
            is_holder,
        )
    })
}

/// The longest span of writes that this copy can lack.
fn loss(input: Input<'_>, volume: &Volume, holder: NodeId, copy: &ReplicaReport) -> Option<Millis> {
    let is_standby = volume.holder == Some(holder) && copy.generation == volume.generation;
    let is_enforced = is_standby && volume.loss_guard == LossGuard::Enforced;
    // A standby that has restarted may have answered the primary up to then, and a former standby
    // doesn't know who else did.
    let standby_silence = input.aged(holder, copy.home_silence).filter(|_| is_standby);
    let outage = Outage {
        copy_age: input.aged(holder, copy.copy_age)?,
        standby_silence: standby_silence.unwrap_or(Millis::ZERO),
        // The previous leader may have renewed leases for a moment after this one took over.
        manager_silence: input
            .silence(volume.home?)
            .min(Millis(input.since(input.facts.leads_since).0.saturating_sub(CONFIRMATION_MAX.0))),
        enforced: is_enforced.then(|| volume.policy().max_loss),
    };
    // Once the primary has reported its tasks as stopped, the copy cannot lack more than its age.
    let has_stopped = !is_home_lost(input, volume) && is_fenced(input, volume);
    let by_age = Millis(outage.copy_age.0.saturating_add(BEAT_PERIOD_MAX.0));
    Some(if has_stopped { outage.loss().min(by_age) } else { outage.loss() })
}

/// Explains why the group does not fail over automatically.
pub(crate) fn obstacle(input: Input<'_>, group: &Group) -> Option<String> {
    let mut stranded = group.volumes.iter().filter(|volume| is_stranded(input, volume));
    let of_member = stranded.find_map(|volume| {
        let (name, policy) = (&volume.name, volume.policy());
        if let Some(node) = input.newer_copy(volume) {
            let node = input.view.node_name(node);
            return Some(format!(
                "{node} has a newer copy of {name}, from a primary that has not come back since \
                 the cluster was restored"
            ));
        }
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
        if copy.scrub.is_some_and(|scrub| scrub.damaged_blocks > 0) {
            return Some(format!("the copy of {name} on {there} is damaged"));
        }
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
    });
    of_member.or_else(|| inconsistency(input, group))
}

/// Volumes of one task fail over only together, and only to copies of the same moment. Otherwise a
/// database could find its data ahead of its log.
fn inconsistency(input: Input<'_>, group: &Group) -> Option<String> {
    let moment = |volume: &Volume| {
        let copy = input.replica(volume, volume.holder).filter(|_| is_stranded(input, volume));
        copy.map(|copy| (volume.holder, copy.copy_of))
    };
    let first = group.volumes.iter().find(|volume| is_stranded(input, volume))?;
    let on_same_node = |other: &&Volume| other.home == first.home;
    let other =
        group.volumes.iter().filter(on_same_node).find(|one| moment(one) != moment(first))?;
    Some(format!("{} and {} have no copies of the same moment", first.name, other.name))
}
