//! Jobs that a node runs for a volume, such as backups and restores, and their results.

use base::Timestamp;

use crate::NodeId;

/// The part of a volume's record that tracks its backups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupState {}

/// Work for one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeJob {
    /// Unique for the volume.
    pub number: u64,
    pub node: NodeId,
    pub action: VolumeAction,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VolumeAction {
    Backup,
    /// Restores the last backup up to `at`: in place, or with a name as another volume.
    Restore {
        at: Option<Timestamp>,
        name: Option<String>,
    },
    /// Exchanges the data with that of a kept volume on the home.
    Use {
        kept: String,
    },
}

/// The end of a job, in words for the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobOutcome {
    pub number: u64,
    pub result: Result<String, String>,
}

impl VolumeAction {
    /// `true` if it changes the volume's data, and so waits for [`VolumePhase::Replacing`].
    #[must_use]
    pub fn replaces_data(&self) -> bool {
        matches!(self, Self::Restore { name: None, .. } | Self::Use { .. })
    }
}
