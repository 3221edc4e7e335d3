//! Checks the directories of the volumes whose primary this node is, before each report.
//!
//! A volume with a failure counts as missing: its tasks are stopped, nothing is synced from it, and
//! it fails over unless the directory comes back first.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base::Millis;
use interfaces::volumes::VolumeDirState;
use runtime::VolumeDirError;
use types::lineage::Lineage;
use types::{ReplicaState, Volume, VolumeId, VolumePhase, loss_bound};

use crate::shared_state::SharedVolume;
use crate::{VolumeHost, now};

/// How long a failed read counts. Nothing is read while it does, so it has to expire.
const READ_FAILURE_LASTS: Millis = Millis::from_secs(60);

/// The outcome of the last check, beyond each slot's `failure`.
#[derive(Default)]
pub(crate) struct DirectoryHealth {
    /// Volumes whose disk returns errors, so that not even an empty start is possible here.
    pub(super) failing: BTreeSet<VolumeId>,
    /// Warnings about volumes that have another volume mounted inside them.
    pub(super) nested: BTreeMap<VolumeId, String>,
    /// Volumes whose file system has next to no free space.
    pub(super) full: BTreeSet<VolumeId>,
    pub(super) lineages: BTreeMap<VolumeId, Lineage>,
    /// The error that the directory of all volumes returns.
    pub(super) unreadable: Option<String>,
}

impl VolumeHost {
    /// Renews each slot's `failure`. Blocks.
    pub(super) fn check_directories(&self) -> DirectoryHealth {
        let slots: Vec<Arc<SharedVolume>> = self.volumes.lock().values().cloned().collect();
        let mut health = DirectoryHealth::default();
        let mut failures = BTreeMap::new();
        for slot in &slots {
            let path = self.runtime.volumes().path(&slot.name);
            health.lineages.insert(slot.id, replication::read_lineage(&path));
            if replication::free_bytes(&path).is_ok_and(|bytes| bytes == 0) {
                health.full.insert(slot.id);
            }

            if let Some(fault) = self.find_fault(slot) {
                health
                    .failing
                    .extend(matches!(fault, VolumeDirError::Failing(_)).then_some(slot.id));
                failures.insert(slot.id, (&slot.name, fault.to_string()));
            }
            health
                .nested
                .extend(self.nested_volume(slot, &slots).map(|message| (slot.id, message)));
        }
        for slot in &slots {
            // The group has to fail over to one moment, so its other volumes stop syncing too.
            let of_group = || {
                let order = slot.orders.borrow();
                let order = order.as_ref().filter(|order| self.is_replicating(&order.volume))?;
                let mut group = order.group.iter();
                let (id, (name, failure)) = group.find_map(|id| failures.get_key_value(id))?;
                let other = slots.iter().find(|other| other.id == *id)?;
                let is_protected = other.record().is_some_and(|item| self.is_replicating(&item));
                is_protected.then(|| format!("its task also needs {name}, and {failure}"))
            };
            let failure =
                failures.get(&slot.id).map(|(_, message)| message.clone()).or_else(of_group);
            let before = std::mem::replace(&mut slot.status().failure, failure.clone());
            if let Some(failure) = failure.filter(|_| before.is_none()) {
                tracing::error!(volume = slot.name, failure, "volume's data is missing");
            }
        }
        health
    }

    /// `true` if this node is the volume's primary, and its standby has a complete copy.
    pub(crate) fn is_replicating(&self, volume: &Volume) -> bool {
        volume.primary == Some(self.id) && volume.is_leased() && volume.standby_is_complete
    }

    fn find_fault(&self, slot: &SharedVolume) -> Option<VolumeDirError> {
        let volume = slot.record();
        let has_directory =
            slot.status().data.as_ref().is_some_and(|found| found.state == ReplicaState::Open);
        let is_primary = volume.as_ref().is_some_and(|volume| volume.primary == Some(self.id));
        let is_changing = volume.as_ref().is_some_and(|volume| {
            is_primary && matches!(volume.phase, VolumePhase::Opening | VolumePhase::Replacing)
        });
        // A former primary is checked too, because a failed move or failover may come back to it.
        if is_changing || !is_primary && !has_directory {
            return None;
        }
        let mut checked = self.runtime.volumes().check_directory(&slot.name).map(drop);
        if checked.is_ok() && volume.as_ref().is_some_and(Volume::expects_data) {
            checked = self.runtime.volumes().check_writable(&slot.name);
        }
        if volume.is_some() && !is_primary {
            // Read after the check, in case the directory was given up in between.
            let has_record = self.local_volume(&slot.name).is_ok_and(|local| local.is_some());
            return checked.err().filter(|fault| prevents_return(fault, has_record));
        }
        // One bad sector is no reason to stop a task that has nowhere else to go.
        if volume.is_some_and(|volume| {
            self.is_replicating(&volume) && should_fail_over_after_read_error(slot, &volume)
        }) {
            return Some(VolumeDirError::Failing(std::io::Error::other("a file cannot be read")));
        }
        checked.err().filter(|fault| self.is_failure(slot, fault))
    }

    /// `true` if the fault means that the volume's data is missing.
    pub(crate) fn is_failure(&self, slot: &SharedVolume, fault: &VolumeDirError) -> bool {
        let found = match fault {
            VolumeDirError::Unmounted => VolumeDirState::Unmounted,
            VolumeDirError::Failing(_) => VolumeDirState::Failing,
            VolumeDirError::Replaced => VolumeDirState::Replaced,
            VolumeDirError::Gone | VolumeDirError::NoRecord
                if self.runtime.volumes().tombstones().contains(&slot.id) =>
            {
                VolumeDirState::Removed
            }
            VolumeDirError::Gone | VolumeDirError::NoRecord => VolumeDirState::Gone,
            VolumeDirError::Unknown(_) => return false,
        };
        // Without a copy or a backup, a user may put restored files in the directory's place.
        let has_files =
            || found == VolumeDirState::Replaced && !self.runtime.volumes().is_empty(&slot.name);
        let expects_data = |it: &Volume| it.expects_data() || it.has_data && !has_files();
        found.is_missing_data(slot.record().is_none_or(|volume| expects_data(&volume)))
    }

    fn nested_volume(&self, slot: &SharedVolume, all: &[Arc<SharedVolume>]) -> Option<String> {
        let is_protected = |slot: &SharedVolume| {
            slot.record().is_some_and(|volume| volume.policy().protection().is_some())
        };
        if !is_protected(slot) {
            return None;
        }
        let is_bare =
            |name: &String| !all.iter().any(|item| item.name == *name && is_protected(item));
        let inside = self.runtime.volumes_inside(&slot.name);
        let (_, target) = inside.into_iter().find(|(name, _)| is_bare(name))?;
        Some(format!(
            "files in {0} are not protected, because another volume is mounted there, such as a \
             VOLUME of the image: mount this volume at {0}",
            target.display()
        ))
    }
}

/// `true` if a failed move must not go back to a former primary with this fault. That holds for
/// unprotected volumes too, because the move's target would then delete the only copy.
fn prevents_return(fault: &VolumeDirError, has_record: bool) -> bool {
    match fault {
        // A node that gives its directory up removes the record in the same rename.
        VolumeDirError::Gone => has_record,
        VolumeDirError::Unknown(_) => false,
        _ => true,
    }
}

/// `true` if a read has failed recently, at a time when the copy was fresh enough for a failover.
fn should_fail_over_after_read_error(slot: &SharedVolume, volume: &Volume) -> bool {
    let status = slot.status();
    let late = loss_bound::late_after(volume.policy().max_loss);
    status.read_failed_at.zip(status.synced_at).is_some_and(|(failed, copied)| {
        now().0 < failed.0 + READ_FAILURE_LASTS.0 && failed.0 <= copied.0 + late.0
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_former_primary_that_has_only_its_record_left_has_failed() {
        assert!(prevents_return(&VolumeDirError::Gone, true));
        assert!(prevents_return(&VolumeDirError::Replaced, true));
        assert!(!prevents_return(&VolumeDirError::Gone, false));
    }
}
