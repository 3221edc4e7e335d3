//! Jobs that a node runs for a volume, such as backups and restores, and their results.
//!
//! Everything beyond a job's number, node and action, and an outcome's number and result, is stored
//! only from format level 4 on.

use base::{Millis, Timestamp};

use crate::{NodeId, VolumeId};

/// The part of a volume's record that tracks its backups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupState {
    /// The repository that the last backup went to.
    pub repository: Option<RepositoryId>,
    /// The repositories at the volume's previous targets, the latest first.
    pub earlier_repositories: Vec<RepositoryId>,
    /// When the volume that was last backed up or restored had been created. Another time means
    /// that somebody has created a new volume in its place.
    pub data_created: Option<Timestamp>,
    pub empty_start: Option<EmptyStart>,
    /// The moment of the last backup, by which it is found in the repository.
    pub latest: Option<Timestamp>,
    /// When a backup was last read back in full.
    pub read_back: Option<Timestamp>,
    /// When `volume verify` last succeeded.
    pub verified: Option<Timestamp>,
    /// Since when unused data has been waiting to be pruned.
    pub prune_due: Option<Timestamp>,
    pub backup: AttemptHistory,
    pub verify: AttemptHistory,
    pub prune: AttemptHistory,
    /// A problem in the repository that the last backup found and worked around.
    pub warning: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RepositoryId {
    /// The value of `shoal.backup`, without a trailing slash.
    pub target: String,
    /// Empty if an earlier release made the backups: there has to be a repository, but any will do.
    pub id: String,
}

/// The volume has lost its data and started empty, and has not been restored since.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EmptyStart {
    pub at: Timestamp,
    /// When a user asked for a backup of the new data. Until then none is scheduled.
    pub resumed: Option<Timestamp>,
}

/// The recent history of recurring work.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AttemptHistory {
    /// When the last attempt ended. The schedule counts from here.
    pub last: Timestamp,
    /// Scheduled attempts that have failed in a row.
    pub failures: u32,
    /// Why the last attempt failed.
    pub error: Option<String>,
}

/// Work for one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeJob {
    /// Unique for the volume.
    pub number: u64,
    pub node: NodeId,
    pub action: VolumeAction,
    /// The volumes that have this job together, beginning with the one that a user named. Empty
    /// if the node or a manager is from an earlier release: the job then covers one volume, and a
    /// restore stops the tasks before it fetches anything.
    pub group: Vec<VolumeId>,
    pub is_scheduled: bool,
    /// A user has accepted a repository other than the recorded one.
    pub accepts_repository: bool,
    /// The restore replaces data that is lost, so the node becomes the primary once it has fetched
    /// the backup.
    pub is_rescue: bool,
    /// For a restore from another volume's backups: the key of that volume.
    pub source: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VolumeAction {
    Backup,
    /// Restores the last backup up to `at`: in place, or with a name as another volume.
    Restore {
        at: Option<Timestamp>,
        name: Option<String>,
    },
    /// Swaps the data with that of a retained volume on the primary.
    Use {
        kept: String,
    },
    /// Restores the last backup to a temporary directory, and checks it.
    Verify,
    /// Removes unused data from the repository, because the last backup could not.
    Prune,
}

/// The result of a job, as a message for the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobOutcome {
    pub number: u64,
    pub result: Result<String, String>,
    /// The job has not ended: a restore has fetched its data, and waits for the tasks to stop.
    pub is_fetched: bool,
    /// Only in a node's report. The decider moves them into the [`BackupState`].
    pub findings: JobFindings,
}

/// Facts that a node has learned during a job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobFindings {
    pub repository: Option<RepositoryId>,
    /// When the volume that was backed up or restored had been created.
    pub data_created: Option<Timestamp>,
    /// The moment of the backup that was made or fetched.
    pub backup_time: Option<Timestamp>,
    pub is_read_back: bool,
    /// The target has another cluster's backups of the volume, which hasn't been restored here.
    pub is_unrestored: bool,
    pub prune: Option<PruneResult>,
    pub warning: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PruneResult {
    Done,
    /// Another process has locked the repository.
    Busy,
    Failed(String),
}

/// The container in which `shoal.backup-verify-command` runs, derived from a service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VerifyContainer {
    pub image: String,
    pub user: String,
    pub workdir: String,
    pub env: Vec<String>,
    pub mounts: Vec<VerifyMount>,
    /// Zero means no limit.
    pub memory_bytes: u64,
    pub cpu_nanos: u64,
    /// The container labels that choose the service's sandbox.
    pub sandbox: crate::Labels,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VerifyMount {
    pub volume: String,
    pub subpath: String,
    pub target: String,
}

const EARLIER_REPOSITORIES_MAX: usize = 8;

impl BackupState {
    /// The ID that the repository at `target` must have, if backups have gone there before.
    #[must_use]
    pub fn expected_repository(&self, target: &str) -> Option<&str> {
        let mut all = self.repository.iter().chain(&self.earlier_repositories);
        all.find(|known| known.target == target.trim_end_matches('/')).map(|known| &*known.id)
    }

    /// Records the repository that a job has used, and forgets the results from any other.
    pub fn set_repository(&mut self, found: &RepositoryId) {
        let previous = self.repository.replace(found.clone());
        let Some(previous) = previous.filter(|previous| previous != found) else { return };
        self.latest = None;
        self.read_back = None;
        self.verified = None;
        self.earlier_repositories.insert(0, previous);
        self.earlier_repositories.retain(|earlier| earlier.target != found.target);
        self.earlier_repositories.truncate(EARLIER_REPOSITORIES_MAX);
    }

    /// The ID of the repository at `target`, if the last backup went there.
    #[must_use]
    pub fn repository_at(&self, target: &str) -> Option<&str> {
        let known = self.repository.as_ref();
        known.filter(|known| known.target == target.trim_end_matches('/')).map(|known| &*known.id)
    }

    /// `true` if a volume with this creation time is not the one that was last backed up.
    #[must_use]
    pub fn is_other_data(&self, created: Timestamp) -> bool {
        self.data_created.is_some_and(|known| known != created)
    }
}

impl RepositoryId {
    #[must_use]
    pub fn new(target: &str, id: &str) -> Self {
        Self { target: target.trim_end_matches('/').to_owned(), id: id.to_owned() }
    }
}

impl AttemptHistory {
    pub fn record(&mut self, now: Timestamp, error: Option<String>, is_scheduled: bool) {
        self.failures = match error {
            None => 0,
            Some(_) => self.failures.saturating_add(is_scheduled.into()),
        };
        self.last = now;
        self.error = error;
    }

    /// When to try again after a failure. The pause doubles each time, from `first` to `longest`.
    #[must_use]
    pub fn retry_at(&self, first: Millis, longest: Millis) -> Option<Timestamp> {
        let doublings = self.failures.checked_sub(1)?.min(32);
        Some(self.last + first.saturating_mul(1 << doublings).min(longest))
    }
}

impl VolumeJob {
    /// A job for one volume, which every release understands.
    #[must_use]
    pub fn new(number: u64, node: NodeId, action: VolumeAction) -> Self {
        Self {
            number,
            node,
            action,
            group: Vec::new(),
            is_scheduled: false,
            accepts_repository: false,
            is_rescue: false,
            source: None,
        }
    }

    /// `true` if the node fetches the data first, and reports that before the tasks are stopped.
    #[must_use]
    pub fn fetches_first(&self) -> bool {
        !self.group.is_empty() && matches!(self.action, VolumeAction::Restore { name: None, .. })
    }
}

impl JobOutcome {
    #[must_use]
    pub fn new(number: u64, result: Result<String, String>) -> Self {
        Self { number, result, is_fetched: false, findings: JobFindings::default() }
    }
}

impl VolumeAction {
    /// `true` if it changes the volume's data, and so waits for [`crate::VolumePhase::Replacing`].
    #[must_use]
    pub fn replaces_data(&self) -> bool {
        matches!(self, Self::Restore { name: None, .. } | Self::Use { .. })
    }
}
