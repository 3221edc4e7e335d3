//! Decides whether what a primary finds at a volume's path means that its data is missing.

/// What is at the path of a volume's directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumeDirState {
    /// The directory that the volume's record names.
    Own,
    /// Nothing.
    Gone,
    /// Nothing, because a user removed the volume.
    Removed,
    /// The mount point of a disk that is not mounted.
    Unmounted,
    /// Another directory.
    Replaced,
    /// A disk that returns errors.
    Failing,
}

impl VolumeDirState {
    /// `true` if no task may use the directory and nothing may be synced from it.
    ///
    /// Until a volume has a copy or a backup (`expects_data`), it may be deleted or replaced by
    /// hand, as with Docker.
    #[must_use]
    pub fn is_missing_data(self, expects_data: bool) -> bool {
        match self {
            Self::Unmounted | Self::Failing => true,
            Self::Gone | Self::Replaced => expects_data,
            Self::Own | Self::Removed => false,
        }
    }
}
