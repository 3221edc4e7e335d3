//! The rule that Shoal never deletes or overwrites the last good copy of anything.
//!
//! Data goes only after its replacement has been read back and verified, or when a user names it.
//! [`Deletion`] lists every occasion on which Shoal destroys volume data, a standby's copy, a
//! backup or a Raft log. The functions that do the deleting take a [`DeletionPermit`], and only
//! [`check`] issues one.

use std::fmt;

use crate::lineage::Ancestry;
use crate::{HandoverKind, NodeId, Volume};

/// An occasion for destroying data, with the evidence that the caller has.
#[derive(Clone, Copy, Debug)]
pub enum Deletion<'a> {
    /// A user named the data, as in `volume rm NAME`, or the standalone container that owns an
    /// anonymous volume.
    NamedByUser,
    /// The anonymous volume of a task that is gone. It is not its slot's data.
    TaskVolume(Expiry),
    /// `volume prune`, which names nothing.
    Prune {
        /// A service follows or mounts the volume, even if it has no task at the moment.
        is_followed: bool,
        is_retained: bool,
    },
    /// The directory that a move left behind, to be deleted or reused for a standby.
    FormerPrimary {
        /// The directory still matches the last sync.
        is_unchanged: bool,
        /// The new primary read its files back, and their hashes matched.
        is_verified: bool,
    },
    /// A complete copy on `node`, which is no longer the standby. The managers send the record to
    /// such a node only while the primary is serving the volume and the next standby, if there is
    /// one, has verified its own copy.
    FormerStandby { volume: &'a Volume, node: NodeId, generation: u64, ancestry: Ancestry },
    /// A copy that never received a whole sync.
    IncompleteCopy,
    /// A sync that overwrites the standby's copy.
    Sync {
        /// The primary is sending the same data set, and not one that was created in its place.
        is_same_volume: bool,
    },
    /// Backups that the retention policy has expired.
    ExpiredBackups {
        /// A newer backup that stays has been read back.
        is_newer_verified: bool,
    },
    /// A manager's Raft log.
    RaftLog {
        /// The user passed `--force`.
        is_forced: bool,
        /// The cluster has continued without this log, and is known to have its committed entries.
        is_replaced: bool,
    },
}

/// Why the anonymous volume of a former task is not retained, or no longer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    /// The task has written nothing to it on this node's disk.
    NoData,
    Age,
    /// Its slot or its node has too many.
    Count,
    DiskSpace,
}

/// Proof that [`check`] allowed a deletion.
#[derive(Debug)]
#[must_use]
pub struct DeletionPermit(());

/// The reason why data has to stay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LastCopyError {
    Followed,
    Retained,
    Changed,
    Unverified,
    NoOtherStandby,
    OtherData,
    OnlyLog,
}

impl DeletionPermit {
    /// The permit for data that a user named, which the rule always allows.
    pub fn named_by_user() -> Self {
        Self(())
    }
}

/// Decides whether data may be destroyed.
///
/// # Errors
/// The data may be the last good copy.
pub fn check(deletion: Deletion<'_>) -> Result<DeletionPermit, LastCopyError> {
    match deletion {
        Deletion::Prune { is_retained: true, .. } => Err(LastCopyError::Retained),
        Deletion::Prune { is_followed: true, .. } => Err(LastCopyError::Followed),
        Deletion::FormerPrimary { is_unchanged: false, .. } => Err(LastCopyError::Changed),
        Deletion::FormerPrimary { is_verified: false, .. }
        | Deletion::ExpiredBackups { is_newer_verified: false } => Err(LastCopyError::Unverified),
        Deletion::FormerStandby { volume, .. }
            if volume.is_leased() && !volume.standby_is_complete =>
        {
            Err(LastCopyError::NoOtherStandby)
        }
        Deletion::FormerStandby {
            ancestry: Ancestry::RolledBack | Ancestry::Unrelated, ..
        } => Err(LastCopyError::OtherData),
        Deletion::FormerStandby { volume, node, generation, ancestry: Ancestry::Unrecorded }
            if !descends_from(volume, node, generation) =>
        {
            Err(LastCopyError::OtherData)
        }
        Deletion::Sync { is_same_volume: false } => Err(LastCopyError::OtherData),
        Deletion::RaftLog { is_forced: false, is_replaced: false } => Err(LastCopyError::OnlyLog),
        Deletion::NamedByUser
        | Deletion::TaskVolume(_)
        | Deletion::Prune { .. }
        | Deletion::FormerPrimary { .. }
        | Deletion::FormerStandby { .. }
        | Deletion::IncompleteCopy
        | Deletion::Sync { .. }
        | Deletion::ExpiredBackups { .. }
        | Deletion::RaftLog { .. } => Ok(DeletionPermit(())),
    }
}

/// `true` if the primary's data is known to continue the data of `generation`. The record
/// describes only the latest change of primary, and any earlier one may have been an empty start.
fn descends_from(volume: &Volume, node: NodeId, generation: u64) -> bool {
    match (volume.generation.checked_sub(generation), volume.handover) {
        (Some(0), _) => true,
        (Some(1), Some(arrival)) => arrival.kind != HandoverKind::Empty,
        // A move to this node failed, and the volume went back.
        (Some(2), Some(arrival)) => {
            arrival.kind == HandoverKind::Move && arrival.from == node && arrival.is_reverted
        }
        _ => false,
    }
}

impl fmt::Display for LastCopyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Followed => "a service uses the volume",
            Self::Retained => "a retained volume can only be removed by name",
            Self::Changed => "the data changed after the last sync",
            Self::Unverified => "its replacement has not been verified",
            Self::NoOtherStandby => "no other standby has a complete copy yet",
            Self::OtherData => "the primary may have different data",
            Self::OnlyLog => "this may be the only copy of the cluster's state",
        })
    }
}

impl std::error::Error for LastCopyError {}

#[cfg(test)]
mod tests {
    use base::{Id, Timestamp};

    use super::*;
    use crate::{VolumeHandover, VolumeId};

    #[test]
    fn a_former_standby_keeps_its_copy_unless_the_primary_continues_it() {
        use HandoverKind::{Empty, Failover, Move};
        let [me, other] = [1, 2].map(|number| NodeId(Id::from_u128(number).unwrap()));
        for (generation, kind, is_reverted, may_go) in [
            (5, Empty, false, true),
            (4, Failover, false, true),
            (4, Empty, false, false),
            (3, Move, false, false),
            (3, Move, true, true),
            (6, Move, false, false),
        ] {
            let mut volume = Volume::new(VolumeId(me.0), "data".into(), Timestamp(0));
            let arrival =
                VolumeHandover { is_reverted, ..VolumeHandover::new(me, Timestamp(0), kind) };
            volume.generation = 5;
            volume.handover = Some(arrival);
            let allowed = |volume: &Volume| {
                let ancestry = Ancestry::Unrecorded;
                check(Deletion::FormerStandby { volume, node: me, generation, ancestry }).is_ok()
            };
            assert_eq!(allowed(&volume), may_go, "{generation} {kind:?}");
            volume.labels.insert("shoal.copies".into(), "1".into());
            volume.standby = Some(other);
            assert!(!allowed(&volume), "the next standby has no copy yet");
        }
    }

    #[test]
    fn data_stays_without_evidence() {
        for deletion in [
            Deletion::Prune { is_followed: true, is_retained: false },
            Deletion::Prune { is_followed: false, is_retained: true },
            Deletion::FormerPrimary { is_unchanged: true, is_verified: false },
            Deletion::FormerPrimary { is_unchanged: false, is_verified: true },
            Deletion::Sync { is_same_volume: false },
            Deletion::ExpiredBackups { is_newer_verified: false },
            Deletion::RaftLog { is_forced: false, is_replaced: false },
        ] {
            assert!(check(deletion).is_err(), "{deletion:?}");
        }
    }
}
