//! Records which cluster volumes a user has removed on this node, as empty files named by volume
//! ID. A slot's anonymous volume has no such ID, and gets a tombstone with its name.
//!
//! The tombstone is written before the data is deleted. Data that is missing without a tombstone
//! was therefore lost, and its standby must keep its copy.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;

use types::VolumeId;

use crate::{IdleCheck, Volume, VolumeStore};

impl Volume {
    /// Returns the name of its tombstone, if the cluster may expect this volume to exist.
    pub(crate) fn tombstone(&self) -> Option<&str> {
        let was_slot_data = self.anonymous && self.task.iter().any(|task| task.was_slot_data);
        let mark = self.mark.as_ref().map(|mark| mark.id.as_str());
        mark.or(was_slot_data.then_some(self.name.as_str()))
    }
}

impl VolumeStore {
    /// Like [`Self::retain`], but the cluster treats the volume as removed instead of lost.
    pub fn retire(
        &self,
        name: &str,
        reason: &str,
        check_idle: IdleCheck<'_>,
    ) -> io::Result<Option<String>> {
        check_idle(name)?;
        if let Some(mark) = self.find(name).map_err(io::Error::other)?.and_then(|it| it.mark) {
            self.add_tombstone(&mark.id)?;
        }
        self.retain(name, reason, check_idle)
    }

    pub(crate) fn add_tombstone(&self, id: &str) -> io::Result<()> {
        fs::create_dir_all(self.tombstones_dir())?;
        File::create(self.tombstones_dir().join(id))?;
        File::open(self.tombstones_dir())?.sync_all()
    }

    pub(crate) fn has_tombstone(&self, name: &str) -> bool {
        types::validate_volume_name("name", name).is_ok()
            && self.tombstones_dir().join(name).exists()
    }

    fn tombstones_dir(&self) -> PathBuf {
        self.dir.join(".tombstones")
    }

    #[must_use]
    pub fn tombstones(&self) -> Vec<VolumeId> {
        let files = fs::read_dir(self.tombstones_dir()).into_iter().flatten();
        files.filter_map(|file| file.ok()?.file_name().to_str()?.parse().ok()).collect()
    }

    /// Removes the tombstone of a volume that has data again, or that the cluster has forgotten.
    pub fn remove_tombstone(&self, id: &str) -> io::Result<()> {
        match fs::remove_file(self.tombstones_dir().join(id)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }
}
