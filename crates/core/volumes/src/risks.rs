//! Answers whether the tasks of a replicated volume would survive the loss of their node now.
//!
//! `status`, alerts, deploys, rolling reboots and `volume ls` all use this answer.

use base::Millis;
use types::{
    FailoverRisk, LossGuard, Node, ReplicaState, Resources, Revision, Volume, limits, loss_bound,
};

use crate::group::VolumeGroup;
use crate::namesakes::is_occupied;
use crate::{VolumeInput, failover};

/// Everything that stands in the way of an automatic failover, the most important first. It is
/// empty for a volume that isn't replicated.
#[must_use]
pub fn failover_risks(input: VolumeInput<'_>, volume: &Volume) -> Vec<FailoverRisk> {
    if !volume.policy().is_replicated {
        return Vec::new();
    }
    let standby = volume.standby.and_then(|id| input.view.node(id));
    let of_copy = match standby {
        Some(standby) => copy_risk(input, volume, standby),
        None => Some(FailoverRisk::NoStandby),
    };
    // The loss has happened, and the failover gives its own reasons.
    if failover::is_stranded(input, volume) {
        return Vec::from_iter(of_copy.filter(|risk| *risk != FailoverRisk::Unconfirmed));
    }

    let group = VolumeGroup::of(input.view, volume);
    let bare = group.volumes.iter().filter(|other| !other.policy().is_replicated);
    let mut risks = Vec::from_iter(bare.map(|it| FailoverRisk::Unreplicated(it.name.clone())));
    let Some(standby) = standby.filter(|node| !node.is_lost()) else {
        risks.extend(of_copy);
        return risks;
    };

    let copy = input.replica(volume, volume.standby);
    let damage = copy.and_then(|copy| copy.scrub).map_or(0, |scrub| scrub.damaged_blocks);
    risks.extend(is_occupied(input, volume, standby.id).then_some(FailoverRisk::NameTaken));
    risks.extend(input.problem(volume, volume.standby).map(FailoverRisk::StandbyBlocked));
    risks.extend(of_copy);
    risks.extend((damage > 0).then_some(FailoverRisk::Damaged { blocks: damage }));
    risks.extend(misfit(input, &group, standby).map(FailoverRisk::Unfit));
    risks.extend(copy.and_then(|it| it.missing_image.clone()).map(FailoverRisk::MissingImage));

    // A group only fails over to one node.
    let is_apart = |other: &Volume| other.is_leased() && other.standby != volume.standby;
    if risks.is_empty() && group.volumes.iter().any(is_apart) {
        risks.push(FailoverRisk::Unconfirmed);
    }
    risks
}

/// All volumes of a primary fail over at once, so their tasks have to fit side by side.
fn misfit(input: VolumeInput<'_>, group: &VolumeGroup, standby: &Node) -> Option<&'static str> {
    let view = input.view;
    if let Err(reason) = group.check_fit(view, standby) {
        return Some(reason);
    }

    let is_reserving = |it: &&Revision| it.spec.resources.reservations != Resources::default();
    let first = group.volumes.first().filter(|_| group.revisions(view).iter().any(is_reserving))?;
    let roles = (first.primary, Some(standby.id));
    let all = view.volumes().filter(|other| (other.primary, other.standby) == roles);
    let mut together = VolumeGroup { volumes: all.map(|it| Volume::clone(it)).collect() };
    // A group that doesn't fit even on its own has a risk of its own.
    together.volumes.retain(|it| VolumeGroup::of(view, it).check_fit(view, standby).is_ok());
    let is_crowded = together.check_fit(view, standby).is_err();
    is_crowded.then_some("it has no room for all the tasks that would fail over to it")
}

fn copy_risk(input: VolumeInput<'_>, volume: &Volume, standby: &Node) -> Option<FailoverRisk> {
    if standby.is_lost() {
        return Some(FailoverRisk::StandbyDown);
    }
    let state = input.state(volume, volume.standby);
    if !volume.standby_is_complete || state == Some(ReplicaState::Partial) {
        return Some(FailoverRisk::Incomplete);
    }

    let policy = volume.policy();
    let stale = |age: Millis| FailoverRisk::Stale { age, limit: policy.max_loss };
    if let Some(age) = input.copy_age(volume).filter(|age| *age > policy.max_loss) {
        return Some(stale(age));
    }

    // After either daemon has restarted, this takes a new sync.
    let copy = input.replica(volume, volume.standby).filter(|_| state.is_some());
    let Some((age, silence)) = copy.and_then(|copy| copy.copy_age.zip(copy.primary_silence)) else {
        return Some(FailoverRisk::Unconfirmed);
    };
    let lag = Millis(age.0.saturating_sub(silence.0));
    if !loss_bound::allows_failover(&policy, lag, true) {
        return Some(stale(age));
    }

    let is_heard = input.age_now(standby.id, Some(silence)) <= Some(limits::SUSPICION_PERIOD);
    if !is_heard || !is_guard_settled(input, volume) {
        return Some(FailoverRisk::Unconfirmed);
    }
    let is_enforced = volume.loss_guard == LossGuard::Enforced;
    (!loss_bound::allows_failover(&policy, lag, is_enforced)).then_some(FailoverRisk::Unguarded)
}

/// `true` once the primary has had the chance to confirm its loss guard.
fn is_guard_settled(input: VolumeInput<'_>, volume: &Volume) -> bool {
    match volume.loss_guard {
        LossGuard::Off => false,
        LossGuard::Requested => input.is_known_to_primary(volume),
        LossGuard::Enforced => true,
    }
}
