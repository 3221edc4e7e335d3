//! Decides what a node does with its data of a cluster volume: which role it has, when a copy is
//! promoted, which volumes take part in a sync, and whether old data is deleted or retained.
//!
//! The volume workers and the simulation both act on these decisions.

use types::last_copy::{self, Deletion, DeletionPermit, LastCopyError};
use types::lineage::{Ancestry, Lineage, Tenure};
use types::retained::RetainReason;
use types::{HandoverKind, NodeId, ReplicaState, Volume, VolumeHandover, VolumePhase};

/// The directory or the copy on a node's disk, whichever has the later generation.
#[derive(Clone, Copy, Debug)]
pub struct StoredData {
    pub generation: u64,
    /// `Open` for a directory.
    pub state: ReplicaState,
}

/// Says where a directory or a copy comes from.
#[derive(Clone, Debug, Default)]
pub struct DataVersion {
    pub tenure: Tenure,
    pub lineage: Lineage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumeRole {
    Wait,
    Promote,
    Primary,
    RetireDirectory,
    Standby,
    DropCopy,
}

/// How a new primary gets its directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Promotion {
    /// The old primary's tasks have stopped, so the copy is promoted at once.
    Immediate,
    /// They may be running until this node's lease promise has expired.
    AfterPromise,
    Empty,
}

/// What to do about damage in a copy that is being promoted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DamageResponse {
    /// The old primary still has intact data, so the move goes back.
    Refuse,
    /// The managers think that the copy is intact, so this node has to tell the user.
    Warn,
    /// A user has accepted an unbounded loss.
    Accept,
}

/// What becomes of data that is no longer in use.
#[derive(Debug)]
pub enum Disposal {
    Delete(DeletionPermit),
    /// It becomes a retained volume, for this reason.
    Retain(RetainReason),
}

/// The result of examining the directory that a move has left behind.
#[derive(Clone, Copy, Debug)]
pub enum MovedDirectory {
    /// It cannot be read, or the daemon has restarted and lost its hashes.
    Unknown,
    OnOwnDisk,
    Compared {
        is_unchanged: bool,
        is_verified: bool,
    },
}

/// The state of a group's member just before a sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncReadiness {
    Ready,
    /// No task has created its directory yet, or a user has removed it.
    Unused,
    /// Its directory has vanished.
    Missing,
    /// It cannot be synced now. It is essential if the standby may have a complete copy.
    Failed {
        is_essential: bool,
    },
}

/// A member's part in a sync of its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Participation {
    Join,
    Skip,
    /// No member syncs, because their copies would then show different moments.
    Block,
}

#[must_use]
pub fn decide_role(me: NodeId, volume: &Volume, found: Option<StoredData>) -> VolumeRole {
    let dir = found.filter(|item| item.state == ReplicaState::Open).map(|item| item.generation);
    let is_opening = volume.phase == VolumePhase::Opening;
    let is_current = dir == Some(volume.generation);
    let awaits_standby =
        volume.policy().is_replicated && volume.standby.is_none() && !volume.services.is_empty();
    match volume.primary {
        // The managers were restored from a backup, and have yet to learn of the newer data.
        _ if found.is_some_and(|item| item.generation > volume.generation) => VolumeRole::Wait,
        None => VolumeRole::Wait,
        Some(primary) if primary == me && is_opening && !is_current => VolumeRole::Promote,
        Some(primary) if primary == me => VolumeRole::Primary,
        // Until the new primary has opened the volume, this may be the last copy.
        _ if is_opening || is_current => VolumeRole::Wait,
        _ if dir.is_some() => VolumeRole::RetireDirectory,
        _ if volume.standby == Some(me) => VolumeRole::Standby,
        // This is the only copy until the next standby has a complete one.
        _ if volume.is_leased() && !volume.standby_is_complete => VolumeRole::Wait,
        // Right after a move or a failover the next standby may not be chosen yet.
        _ if awaits_standby && found.is_some_and(|item| item.generation < volume.generation) => {
            VolumeRole::Wait
        }
        _ if found.is_some() => VolumeRole::DropCopy,
        _ => VolumeRole::Wait,
    }
}

/// `true` if this node may respond to a request from `primary`, which extends that node's lease.
#[must_use]
pub fn is_standby_of(
    me: NodeId,
    volume: &Volume,
    found: Option<StoredData>,
    primary: NodeId,
    generation: u64,
) -> bool {
    // Managers that were restored may not know of the last failover.
    let has_newer = found.is_some_and(|found| found.generation > generation);
    let roles = (volume.standby, volume.primary, volume.generation);
    roles == (Some(me), Some(primary), generation) && !has_newer
}

#[must_use]
pub fn decide_promotion(volume: &Volume) -> Promotion {
    match volume.handover.map(|handover| handover.kind) {
        Some(HandoverKind::Move) => Promotion::Immediate,
        Some(HandoverKind::Empty) => Promotion::Empty,
        Some(HandoverKind::Failover) | None => Promotion::AfterPromise,
    }
}

#[must_use]
pub fn decide_damage(volume: &Volume) -> DamageResponse {
    match volume.handover {
        Some(VolumeHandover { kind: HandoverKind::Move, .. }) => DamageResponse::Refuse,
        // The managers give a bound on the loss only for a copy that they think is intact.
        Some(VolumeHandover { loss: Some(_), .. }) => DamageResponse::Warn,
        _ => DamageResponse::Accept,
    }
}

#[must_use]
pub fn decide_participation(readiness: SyncReadiness) -> Participation {
    match readiness {
        SyncReadiness::Ready => Participation::Join,
        SyncReadiness::Unused | SyncReadiness::Failed { is_essential: false } => {
            Participation::Skip
        }
        SyncReadiness::Missing | SyncReadiness::Failed { is_essential: true } => {
            Participation::Block
        }
    }
}

/// Decides about the directory of a `generation` that has ended. `examine` reads all of it, so it
/// is called only after a move.
pub fn decide_former_primary(
    me: NodeId,
    volume: &Volume,
    generation: u64,
    examine: impl FnOnce() -> MovedDirectory,
) -> Disposal {
    let is_next = |item: &VolumeHandover| item.from == me && generation + 1 == volume.generation;
    let found = match volume.handover.filter(is_next) {
        Some(VolumeHandover { kind: HandoverKind::Move, .. }) => examine(),
        Some(VolumeHandover { copy_of: Some(at), .. }) => {
            return Disposal::Retain(format!("was replaced by the copy of {at}").as_str().into());
        }
        _ => return Disposal::Retain("was replaced while this node was unreachable".into()),
    };

    let reason = match found {
        MovedDirectory::Unknown => "was moved, and could not be compared afterwards",
        MovedDirectory::OnOwnDisk => "was moved, and has a dedicated disk",
        MovedDirectory::Compared { is_unchanged, is_verified } => {
            match last_copy::check(Deletion::FormerPrimary { is_unchanged, is_verified }) {
                Ok(permit) => return Disposal::Delete(permit),
                Err(LastCopyError::Changed) => "differs from the data that was moved",
                Err(_) => "was moved to a node that did not verify its copy",
            }
        }
    };
    Disposal::Retain(reason.into())
}

/// Decides about the copy on a node that is no longer the standby. `primary` is `None` if a user
/// has removed the primary's data.
#[must_use]
pub fn decide_former_standby(
    me: NodeId,
    volume: &Volume,
    copy: &DataVersion,
    primary: Option<&Lineage>,
) -> Disposal {
    let ancestry = primary.map_or(Ancestry::Unrecorded, |it| it.compare(None, &copy.lineage));
    // The primary has recorded syncs before. It may be down, or rolled back to before the first.
    if primary == Some(&Lineage::default()) && copy.lineage != Lineage::default() {
        return Disposal::Retain("was a copy that could not be compared with the primary".into());
    }

    let generation = copy.tenure.generation;
    dispose(
        Deletion::FormerStandby { volume, node: me, generation, ancestry },
        reason_for(ancestry),
    )
}

/// Decides whether the syncs of a new stream may overwrite the standby's copy.
#[must_use]
pub fn decide_overwrite(copy: &DataVersion, primary: &DataVersion) -> Disposal {
    if copy.tenure.created_at_ms != primary.tenure.created_at_ms {
        return Disposal::Retain("was the copy of a volume that has since been recreated".into());
    }

    // A job that replaces the data passes the lineage on, because it retains the old directory.
    let is_same_generation = primary.tenure.generation == copy.tenure.generation;
    let precedes_job = is_same_generation && primary.tenure.replaced_by < copy.tenure.replaced_by;
    let follows_job = is_same_generation && primary.tenure.replaced_by > copy.tenure.replaced_by;
    let ancestry = match primary.lineage.compare(Some(primary.tenure), &copy.lineage) {
        Ancestry::Unrelated | Ancestry::Unrecorded if precedes_job => Ancestry::RolledBack,
        Ancestry::Unrecorded if follows_job && copy.lineage != Lineage::default() => {
            Ancestry::Unrelated
        }
        ancestry => ancestry,
    };

    let is_same_volume = matches!(ancestry, Ancestry::Descends | Ancestry::Unrecorded);
    dispose(Deletion::Sync { is_same_volume }, reason_for(ancestry))
}

fn dispose(deletion: Deletion<'_>, reason: impl Into<RetainReason>) -> Disposal {
    last_copy::check(deletion).map_or_else(|_| Disposal::Retain(reason.into()), Disposal::Delete)
}

fn reason_for(ancestry: Ancestry) -> RetainReason {
    match ancestry {
        Ancestry::RolledBack => RetainReason::rolled_back(),
        Ancestry::Unrelated => "was a copy of data that the primary no longer has".into(),
        Ancestry::Descends | Ancestry::Unrecorded => "was the copy of an earlier generation".into(),
    }
}

#[cfg(test)]
mod tests;
