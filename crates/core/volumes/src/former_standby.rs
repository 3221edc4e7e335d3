//! Lets a volume fail over to its previous standby until the replacement has a complete copy.
//!
//! Meanwhile the primary takes leases only from the managers. So nobody but the previous standby
//! can have promised anything, and it can simply get its role back if the primary falls silent.

use types::{NodeId, ReplicaState, Volume, VolumePhase};

use crate::VolumeInput;
use crate::group::VolumeGroup;
use crate::standby::{has_complete_copy, set_standby};

/// Like [`set_standby`], but remembers the last standby that had a complete copy.
pub(crate) fn replace_standby(input: VolumeInput<'_>, volume: &mut Volume, new: Option<NodeId>) {
    if volume.standby == new {
        return;
    }
    let is_return =
        new == volume.former_standby && input.state(volume, new) == Some(ReplicaState::Complete);
    let former = if volume.standby_is_complete { volume.standby } else { volume.former_standby };
    set_standby(volume, new);
    volume.standby_is_complete = is_return;

    if new.is_some() {
        volume.former_standby = former.filter(|id| Some(*id) != new && input.is_responsive(*id));
    }
}

/// Goes back to the previous standby if the primary is in trouble, and forgets it once it is of no
/// use. A group does either as a whole, because it only fails over to one node.
pub(crate) fn decide(input: VolumeInput<'_>, group: &mut VolumeGroup) {
    let mut waiting: Vec<&mut Volume> =
        group.volumes.iter_mut().filter(|volume| volume.former_standby.is_some()).collect();

    if waiting.iter().any(|volume| is_useless(input, volume)) {
        waiting.iter_mut().for_each(|volume| volume.former_standby = None);
    } else if waiting.iter().any(|volume| is_in_trouble(input, volume)) {
        let has_copy = |volume: &&mut Volume| {
            input.state(volume, volume.former_standby) == Some(ReplicaState::Complete)
        };
        if !waiting.iter().all(has_copy) {
            return;
        }
        for volume in waiting {
            replace_standby(input, volume, volume.former_standby);
        }
    } else if waiting.iter().all(|volume| has_complete_copy(input, volume)) {
        for volume in waiting {
            volume.former_standby = None;
            volume.standby_is_complete = true;
        }
    }
}

fn is_in_trouble(input: VolumeInput<'_>, volume: &Volume) -> bool {
    !volume.primary.is_some_and(|primary| input.is_responsive(primary)) || !input.is_open(volume)
}

fn is_useless(input: VolumeInput<'_>, volume: &Volume) -> bool {
    let Some(former) = volume.former_standby else { return true };
    let age = input.replica(volume, Some(former)).and_then(|it| input.age_now(former, it.copy_age));
    let is_too_old =
        input.report(former).is_some() && age.is_none_or(|age| age > volume.policy().max_loss);

    // A move needs its target to stay the standby, and a restore replaces the data.
    !matches!(volume.phase, VolumePhase::Open | VolumePhase::Missing)
        || !volume.is_leased()
        || input.is_lost(former)
        || is_too_old
}
