//! Keeps a healthy standby in its role until the node that replaces it has a complete copy.
//!
//! The primary syncs to both meanwhile, but takes leases only from the standby. The successor's
//! copy is never promoted automatically, so it needs no lease promise.

use base::Millis;
use types::{NodeId, ReplicaState, Volume, VolumePhase};

use crate::VolumeInput;
use crate::group::VolumeGroup;

/// `true` if the group has to keep its standby for now, instead of switching to `next`.
pub(crate) fn must_wait(input: VolumeInput<'_>, group: &VolumeGroup, next: NodeId) -> bool {
    let replicated = || group.volumes.iter().filter(|volume| volume.policy().is_replicated);
    let Some(standby) = replicated().next().and_then(|volume| volume.standby) else {
        return false;
    };
    let can_fail_over = |volume: &Volume| {
        volume.phase == VolumePhase::Open
            && volume.standby == Some(standby)
            && volume.standby_is_complete
            && input.problem(volume, volume.standby).is_none()
    };

    standby != next
        && !input.is_lost(standby)
        && replicated().all(|volume| can_fail_over(volume) && volume.primary != Some(next))
        && !replicated().all(|volume| has_caught_up(input, volume, next))
}

/// Under heavy writes, the successor can't be expected to do better than the standby.
fn has_caught_up(input: VolumeInput<'_>, volume: &Volume, next: NodeId) -> bool {
    let limit = volume.policy().max_loss.max(input.copy_age(volume).unwrap_or(Millis::ZERO));
    let age = input.replica(volume, Some(next)).and_then(|copy| input.age_now(next, copy.copy_age));
    volume.successor == Some(next)
        && input.state(volume, Some(next)) == Some(ReplicaState::Complete)
        && age.is_some_and(|age| age <= limit)
}
