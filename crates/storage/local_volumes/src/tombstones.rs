//! Tombstones: empty files that name the cluster's volumes which a user has removed here.
//!
//! Owns: their folder. Does not know: copies.
//! Invariant: a tombstone is written before the data goes, so data that is gone without one is
//! lost, and its copy must stay. All calls block.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;

use types::VolumeId;

use crate::VolumeStore;

impl VolumeStore {
    pub(crate) fn add_tombstone(&self, id: &str) -> io::Result<()> {
        fs::create_dir_all(self.tombstones_dir())?;
        File::create(self.tombstones_dir().join(id))?;
        File::open(self.tombstones_dir())?.sync_all()
    }

    fn tombstones_dir(&self) -> PathBuf {
        self.dir.join(".tombstones")
    }

    #[must_use]
    pub fn tombstones(&self) -> Vec<VolumeId> {
        let files = fs::read_dir(self.tombstones_dir()).into_iter().flatten();
        files.filter_map(|file| file.ok()?.file_name().to_str()?.parse().ok()).collect()
    }

    /// For a volume that has data again, or that the cluster has forgotten.
    pub fn remove_tombstone(&self, id: &str) -> io::Result<()> {
        match fs::remove_file(self.tombstones_dir().join(id)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }
}
