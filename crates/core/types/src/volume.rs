//! The cluster's record of a named volume that tasks follow, and the reports that nodes send about
//! volumes.
//!
//! The record is stored in Raft, while reports stay in the leader's memory. Each generation of a
//! volume has exactly one primary. Nodes can have different data under one name, so a name can have
//! several records, which are called namesakes. No two of them have the same primary.

use base::{Millis, Timestamp};

use crate::lineage::Lineage;
use crate::retained::RetainReason;
use crate::{
    BackupState, JobOutcome, Labels, NodeId, ServiceId, VolumeId, VolumeJob, VolumePolicy,
    WriteLoss,
};

/// A volume's record. It changes when the volume moves, not with each sync.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Volume {
    pub id: VolumeId,
    pub name: String,
    /// Tells the record and its backups from those of its namesakes. It never changes, and is empty
    /// if the name was free when the record was created.
    pub qualifier: String,
    /// Counts the changes of this record.
    pub version: u64,
    /// Starts at 1, and is raised whenever the primary changes.
    pub generation: u64,
    /// `None` until the first task is placed.
    pub primary: Option<NodeId>,
    /// The node that receives syncs, for `shoal.copies` or as the target of a move.
    pub standby: Option<NodeId>,
    /// The standby has received a complete sync of this generation.
    pub standby_is_complete: bool,
    /// The previous standby, while its copy could still take over and its replacement's can't. The
    /// primary takes no lease from the replacement meanwhile, so that the managers can go back.
    pub former_standby: Option<NodeId>,
    /// The node that becomes the standby once it has a complete copy. Until then, the primary syncs
    /// to both.
    pub successor: Option<NodeId>,
    /// Some standby has received a complete sync, of any generation.
    pub was_replicated: bool,
    pub phase: VolumePhase,
    /// The labels that [`VolumePolicy`] reads. A mount's labels override the volume's own.
    pub labels: Labels,
    /// Services and jobs whose tasks follow it.
    pub services: Vec<ServiceId>,
    /// Services that mount this name without following it: it is a share, following is turned off,
    /// or their own data has no record yet.
    pub unrelated_services: Vec<ServiceId>,
    /// The names of the latest services that followed it, so that they find it again if they are
    /// removed and created again.
    pub owners: Vec<String>,
    /// Its primary has had a directory for one of those services. From format level 8 on.
    pub has_data: bool,
    /// The data got this record only then, although its labels had asked for protection earlier.
    pub unprotected_until: Option<Timestamp>,
    /// The node that it is to move to.
    pub target: Option<NodeId>,
    /// A user has allowed a start without the primary, whatever data is lost.
    pub accepts_loss: bool,
    /// How this generation reached its primary.
    pub handover: Option<VolumeHandover>,
    /// Work that is under way.
    pub job: Option<VolumeJob>,
    /// The result of the last job or move.
    pub outcome: Option<JobOutcome>,
    /// The schedule of backups counts from here: the last attempt, or the record's creation.
    pub backup_tried: Timestamp,
    pub backup_done: Option<Timestamp>,
    pub backups: BackupState,
    pub loss_guard: LossGuard,
    /// The latest losses, oldest first.
    pub losses: Vec<WriteLoss>,
    /// The latest nodes that have had a complete copy. Only they can report a rollback.
    pub copied_to: Vec<NodeId>,
    /// It is a retained volume that got this record for a move, and stays retained on any node.
    pub retained: Option<RetainReason>,
}

/// Whether the primary pauses its tasks before they write more than `shoal.max-loss` allows.
///
/// This is in the record because a new leader has to know it without asking the primary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LossGuard {
    /// The standby is behind or down, and tasks keep writing until their lease expires.
    #[default]
    Off = 0,
    /// The primary must enforce the limit, but has not confirmed that it does.
    Requested = 1,
    Enforced = 2,
}

/// The phase of a volume. Tasks only run in the first two.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumePhase {
    Open = 1,
    /// A move has begun, and the primary syncs back to back.
    CatchingUp = 2,
    /// Its tasks are being stopped, for a move or a job.
    Stopping = 3,
    /// Its tasks have stopped, and the primary sends the final sync.
    Sealing = 4,
    /// The new primary promotes its copy.
    Opening = 5,
    /// Its tasks have stopped, and the primary replaces the data for a job.
    Replacing = 6,
    /// The primary has lost the data, for example to a dead disk. Either the data returns or the
    /// volume fails over.
    Missing = 7,
}

/// A change of primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeHandover {
    pub from: NodeId,
    pub at: Timestamp,
    pub kind: HandoverKind,
    /// For a failover: the time of the copy, and an upper bound on the writes that it lacks.
    pub copy_of: Option<Timestamp>,
    pub loss: Option<Millis>,
    /// `from` could not open the volume after a move, so it went back to its previous primary.
    pub is_reverted: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HandoverKind {
    /// The old primary has sealed the volume, so the standby is promoted at once.
    Move = 1,
    /// The old primary is unreachable or has lost the data. The standby is promoted once the lease
    /// has expired.
    Failover = 2,
    /// A failover without a copy: a user has accepted an empty volume.
    Empty = 3,
}

/// Everything that a node reports of volumes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeVolumes {
    pub free_bytes: u64,
    /// All named volumes on the node, including retained ones.
    pub local: Vec<LocalVolume>,
    /// One for each volume of the cluster that the node has anything of, or an order for.
    pub replicas: Vec<ReplicaReport>,
    /// Volumes of the cluster whose data a user has removed from this node.
    pub removed: Vec<VolumeId>,
    /// The node can run jobs that have a [`VolumeJob::group`]. Earlier releases cannot.
    pub runs_group_jobs: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalVolume {
    pub name: String,
    pub labels: Labels,
    pub size_bytes: Option<u64>,
    /// It is mounted from elsewhere: tmpfs, nfs, cifs, a device or a bind.
    pub is_external: bool,
    /// It has no data, here or elsewhere. An earlier release never says so.
    pub is_empty: bool,
    /// A standalone container has written its data to an anonymous volume, which can't move.
    pub has_data_elsewhere: bool,
    /// For a retained volume, why it was set aside.
    pub retained_reason: Option<RetainReason>,
}

/// A node's report on its copy of a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaReport {
    pub id: VolumeId,
    pub name: String,
    /// The generation of the data on this node.
    pub generation: u64,
    pub state: ReplicaState,
    /// The time since the last complete sync was frozen, if known.
    pub copy_age: Option<Millis>,
    /// For a complete copy, that moment by the primary's clock. For display only.
    pub synced_at: Option<Timestamp>,
    /// On a standby: the time since the primary was last heard from. `None` if it has not been
    /// since this daemon started.
    pub primary_silence: Option<Millis>,
    /// On a primary: the pause and the size of the last sync.
    pub pause: Option<Millis>,
    pub sync_bytes: u64,
    /// A lasting problem that prevents replication, such as a standalone container or a full disk.
    /// It cancels a move.
    pub problem: Option<String>,
    /// A remark for `volume ls`, such as that whole files are read.
    pub remark: Option<String>,
    pub outcome: Option<JobOutcome>,
    /// On a primary: why its directory cannot be used, such as an unmounted or failing disk.
    pub failure: Option<String>,
    /// On a primary: the `shoal.max-loss` that the shims of all its tasks enforce.
    pub enforced_loss: Option<Millis>,
    /// On a standby. Earlier releases don't scrub, and report `None`.
    pub scrub: Option<ScrubStatus>,
    /// On a standby: what the primary's last lease request said about its containers.
    pub writers: WriterState,
    /// On a primary: the syncs that its directory includes.
    pub lineage: Lineage,
    /// On a primary: the file system of its directory has next to no free space.
    pub is_disk_full: bool,
    /// On a standby: an image of the volume's services that it doesn't have, with the reason.
    pub missing_image: Option<String>,
    /// The first attempt to fetch that image is still under way.
    pub is_fetching_image: bool,
    /// On a primary whose syncs are overdue: whether its disk is to blame.
    pub disk: DiskActivity,
    /// On a standby that has restarted, and so doesn't know its copy's age: the `shoal.max-loss`
    /// that it has never let the primary exceed.
    pub kept_max_loss: Option<Millis>,
    /// That standby is still checking its copy, and keeping the promise of its earlier daemon.
    pub is_resuming: bool,
}

/// How long a primary's disk has completed no write. Each step keeps the effects of those before.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskActivity {
    #[default]
    Working = 0,
    /// The primary no longer asks its standby for more time, so its tasks pause at `max-loss`.
    Stalled = 1,
    /// It doesn't let the managers renew its lease either.
    Unleased = 2,
    /// That lease has expired, so its tasks are killed even if they can't exit.
    Hung = 3,
}

/// Whether the primary's containers can have written anything since the last sync.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WriterState {
    #[default]
    Active = 0,
    /// No container has used the volume since then, but a task may start at any time.
    Idle = 1,
    /// The daemon is stopping, and paused them before that sync.
    Held = 2,
}

/// What a standby has found by reading its copy back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScrubStatus {
    /// Time since the whole copy was last read and found to match the primary.
    pub verified_age: Option<Millis>,
    /// Blocks that are known to be damaged and have not been repaired yet.
    pub damaged_blocks: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaState {
    /// Containers may use it.
    Open,
    /// Open, and a sync for the move to this standby took less than a second.
    CaughtUp { holder: NodeId },
    /// The standby has the final sync. `version` is that of the record that requested it.
    Sealed { version: u64 },
    /// A copy that has not received a complete sync.
    Partial,
    /// A copy that can be promoted.
    Complete,
}

impl Volume {
    /// `true` if it has a repository that needs the cluster's backup password.
    #[must_use]
    pub fn has_used_backup_key(&self) -> bool {
        self.backups.repository.is_some() || self.backup_done.is_some()
    }

    /// No volume name contains this character.
    pub const KEY_SEPARATOR: char = '+';

    /// A record without a primary.
    #[must_use]
    pub fn new(id: VolumeId, name: String, now: Timestamp) -> Self {
        Self {
            id,
            name,
            qualifier: String::new(),
            version: 0,
            generation: 1,
            primary: None,
            standby: None,
            standby_is_complete: false,
            former_standby: None,
            successor: None,
            was_replicated: false,
            phase: VolumePhase::Open,
            labels: Labels::new(),
            services: Vec::new(),
            unrelated_services: Vec::new(),
            owners: Vec::new(),
            has_data: false,
            unprotected_until: None,
            target: None,
            accepts_loss: false,
            handover: None,
            job: None,
            outcome: None,
            backup_tried: now,
            backup_done: None,
            backups: BackupState::default(),
            loss_guard: LossGuard::Off,
            losses: Vec::new(),
            copied_to: Vec::new(),
            retained: None,
        }
    }

    /// Identifies the record in the state, and names its backups in a repository.
    #[must_use]
    pub fn key(&self) -> String {
        Self::key_of(&self.name, &self.qualifier)
    }

    #[must_use]
    pub fn key_of(name: &str, qualifier: &str) -> String {
        match qualifier {
            "" => name.to_owned(),
            _ => format!("{name}{}{qualifier}", Self::KEY_SEPARATOR),
        }
    }

    /// `true` if nothing uses or protects the data, so that the record only says where it is.
    #[must_use]
    pub fn is_dormant(&self) -> bool {
        self.services.is_empty()
            && self.unrelated_services.is_empty()
            && self.standby.or(self.target).is_none()
            && self.job.is_none()
            && self.policy().protection().is_none()
    }

    /// Parses the labels. Invalid ones are ignored.
    #[must_use]
    pub fn policy(&self) -> VolumePolicy {
        VolumePolicy::parse(&self.labels).unwrap_or_default()
    }

    /// `true` if its tasks may only run while a manager or the standby responds.
    #[must_use]
    pub fn is_leased(&self) -> bool {
        self.standby.is_some() && self.policy().is_replicated
    }

    /// The record as its successor gets it. That node acts as a standby, whatever its release.
    #[must_use]
    pub fn for_successor(&self) -> Self {
        Self {
            standby: self.successor,
            standby_is_complete: false,
            former_standby: None,
            successor: None,
            ..self.clone()
        }
    }

    /// `true` if a copy or a backup was made, so that an empty start would be a needless loss.
    #[must_use]
    pub fn expects_data(&self) -> bool {
        (self.was_replicated || self.backup_done.is_some()) && self.policy().protection().is_some()
    }
}

impl VolumeHandover {
    #[must_use]
    pub fn new(from: NodeId, at: Timestamp, kind: HandoverKind) -> Self {
        Self { from, at, kind, copy_of: None, loss: None, is_reverted: false }
    }
}

impl VolumePhase {
    pub const ALL: [Self; 7] = [
        Self::Open,
        Self::CatchingUp,
        Self::Stopping,
        Self::Sealing,
        Self::Opening,
        Self::Replacing,
        Self::Missing,
    ];

    #[must_use]
    pub fn admits_tasks(self) -> bool {
        matches!(self, Self::Open | Self::CatchingUp)
    }
}

impl ReplicaState {
    #[must_use]
    pub fn is_copy(self) -> bool {
        matches!(self, Self::Partial | Self::Complete)
    }

    #[must_use]
    pub fn is_open(self) -> bool {
        matches!(self, Self::Open | Self::CaughtUp { .. })
    }
}

impl ScrubStatus {
    /// The status of a volume that has failed over to a copy with this many damaged blocks.
    #[must_use]
    pub fn promotion_warning(blocks: u64) -> String {
        format!(
            "failed over to a copy with {blocks} damaged blocks: check the data, or restore a \
             backup"
        )
    }
}

impl ReplicaReport {
    /// `true` if the whole copy has been compared with the primary since its daemon started.
    #[must_use]
    pub fn is_verified(&self) -> bool {
        self.scrub.is_some_and(|scrub| scrub.verified_age.is_some())
    }

    /// A report without figures.
    #[must_use]
    pub fn new(id: VolumeId, name: String, generation: u64, state: ReplicaState) -> Self {
        Self {
            id,
            name,
            generation,
            state,
            copy_age: None,
            synced_at: None,
            primary_silence: None,
            pause: None,
            sync_bytes: 0,
            problem: None,
            remark: None,
            outcome: None,
            failure: None,
            enforced_loss: None,
            scrub: None,
            writers: WriterState::Active,
            lineage: Lineage::default(),
            is_disk_full: false,
            missing_image: None,
            is_fetching_image: false,
            disk: DiskActivity::Working,
            kept_max_loss: None,
            is_resuming: false,
        }
    }
}

impl NodeVolumes {
    #[must_use]
    pub fn replica(&self, id: VolumeId) -> Option<&ReplicaReport> {
        self.replicas.iter().find(|replica| replica.id == id)
    }

    #[must_use]
    pub fn named(&self, name: &str) -> Option<&LocalVolume> {
        self.local.iter().find(|local| local.name == name)
    }

    /// For the volume's primary: `true` if the data is gone although no user removed it.
    #[must_use]
    pub fn lacks_data(&self, volume: &Volume) -> bool {
        let has_failed = self.replica(volume.id).is_some_and(|item| item.failure.is_some());
        let is_gone = self.named(&volume.name).is_none()
            && !self.removed.contains(&volume.id)
            && volume.expects_data();
        !matches!(volume.phase, VolumePhase::Opening | VolumePhase::Replacing)
            && (has_failed || is_gone)
    }
}
