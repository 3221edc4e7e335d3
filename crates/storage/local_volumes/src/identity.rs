//! Tells a volume's own directory from whatever else is at its path.
//!
//! When a disk that belongs on `_data` is not mounted, the path still leads to a directory: the
//! empty mount point. The volume's record therefore names the directory that it was made for.
//! All calls block.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::UNIX_EPOCH;

use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::sys::statfs::{BTRFS_SUPER_MAGIC, EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC, statfs};
use safefs::mount::is_mounted;
use serde::{Deserialize, Serialize};
use types::slot_data::DirectoryId;

use crate::store::{CONTENT_DIR, RECORD_FILE, VolumeStore, read_record};

/// Identifies a volume's directory across reboots and renames.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryIdentity {
    content: Inode,
    /// The directory that holds the record. If that has changed too, the whole data directory was
    /// copied, for example to a larger disk.
    parent: Inode,
    is_mount: bool,
}

/// Holds only the values that the file system keeps stable. Device numbers are never stable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Inode {
    file_system_type: u64,
    file_system_id: u64,
    number: u64,
    born_ns: u64,
}

/// Why a volume's directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum VolumeDirError {
    #[error("its directory is gone")]
    Gone,
    #[error("its directory exists, but the volume.json file next to it is missing or damaged")]
    NoRecord,
    #[error("the disk for its directory is not mounted")]
    Unmounted,
    #[error("its directory was replaced by a different one")]
    Replaced,
    #[error("its disk is failing: {0}")]
    Failing(io::Error),
    /// The check itself failed, for example because the daemon is out of file descriptors.
    #[error("its directory cannot be checked: {0}")]
    Unknown(io::Error),
}

impl From<io::Error> for VolumeDirError {
    fn from(error: io::Error) -> Self {
        use Errno::{
            EBADMSG, EIO, ENODEV, ENOENT, ENOTCONN, ENOTDIR, ENXIO, EROFS, ESTALE, EUCLEAN,
        };
        match error.raw_os_error().map(Errno::from_raw) {
            Some(ENOENT | ENOTDIR) => Self::Gone,
            Some(EIO | EROFS | EUCLEAN | EBADMSG | ENODEV | ENXIO | ENOTCONN | ESTALE) => {
                Self::Failing(error)
            }
            _ => Self::Unknown(error),
        }
    }
}

impl Inode {
    pub(crate) fn read(path: &Path) -> io::Result<Self> {
        let kind = statfs(path)?.filesystem_type();
        let mut inode = Self { file_system_type: kind.0.cast_unsigned(), ..Self::default() };
        // XFS derives its ID from the device number.
        if [EXT4_SUPER_MAGIC, BTRFS_SUPER_MAGIC].contains(&kind) {
            inode.file_system_id = nix::sys::statvfs::statvfs(path)?.filesystem_id();
        }
        if [EXT4_SUPER_MAGIC, BTRFS_SUPER_MAGIC, XFS_SUPER_MAGIC].contains(&kind)
            || inode.file_system_type == ZFS_SUPER_MAGIC
        {
            let metadata = fs::metadata(path)?;
            let born = metadata.created().ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok());
            inode.number = metadata.ino();
            inode.born_ns = born.map_or(0, |born| born.as_nanos() as u64);
        }
        Ok(inode)
    }

    fn matches(self, other: Self) -> bool {
        DirectoryId::from(self).matches(other.into())
    }
}

impl From<Inode> for DirectoryId {
    fn from(Inode { file_system_type, file_system_id, number, born_ns }: Inode) -> Self {
        Self { file_system_type, file_system_id, inode: number, born_ns }
    }
}

impl DirectoryIdentity {
    /// Reads the identity of the volume in `dir`.
    pub(crate) fn read(dir: &Path) -> io::Result<Self> {
        let content = dir.join(CONTENT_DIR);
        Ok(Self {
            content: Inode::read(&content)?,
            parent: Inode::read(dir)?,
            is_mount: is_mounted(&content),
        })
    }

    /// `Ok(false)` if the directory in `dir` is a copy that may be recorded in place of this one.
    fn check(&self, dir: &Path) -> Result<bool, VolumeDirError> {
        let content = dir.join(CONTENT_DIR);
        if Inode::read(&content)?.matches(self.content) {
            return Ok(true);
        }
        let was_copied = !Inode::read(dir)?.matches(self.parent);
        let is_empty = fs::read_dir(&content)?.next().is_none();
        if self.is_mount && !is_mounted(&content) && (is_empty || !was_copied) {
            return Err(VolumeDirError::Unmounted);
        }
        if was_copied { Ok(false) } else { Err(VolumeDirError::Replaced) }
    }
}

impl VolumeStore {
    /// Checks that a volume has the directory that its record names. `Ok(false)` means that the
    /// directory is fine but not recorded yet, which [`Self::mark`] does.
    pub fn check_directory(&self, name: &str) -> Result<bool, VolumeDirError> {
        let dir = self.volume_dir(name)?;
        let Some(volume) = read_record(&dir.join(RECORD_FILE))? else {
            let has_files = dir.join(CONTENT_DIR).exists();
            return Err(if has_files { VolumeDirError::NoRecord } else { VolumeDirError::Gone });
        };
        if !volume.options.is_empty() {
            return Ok(true);
        }
        // A file system that has shut down still answers `stat` from memory.
        fs::read_dir(dir.join(CONTENT_DIR))?.next().transpose()?;
        volume.directory.map_or(Ok(false), |recorded| recorded.check(&dir))
    }

    /// Checks that a volume's disk accepts writes, using an unnamed temporary file. A full disk
    /// passes, because a failover would not help.
    pub fn check_writable(&self, name: &str) -> Result<(), VolumeDirError> {
        let mut options = File::options();
        options.write(true).mode(0o600).custom_flags(OFlag::O_TMPFILE.bits());
        match options.open(self.path(name)).map_err(VolumeDirError::from) {
            Err(fault @ VolumeDirError::Failing(_)) => Err(fault),
            _ => Ok(()),
        }
    }

    /// `true` if the volume's directory can be read, and has no entries.
    #[must_use]
    pub fn is_empty(&self, name: &str) -> bool {
        fs::read_dir(self.path(name)).is_ok_and(|mut entries| entries.next().is_none())
    }

    /// `true` if a file system is mounted on the volume's directory.
    #[must_use]
    pub fn has_own_disk(&self, name: &str) -> bool {
        is_mounted(&self.path(name))
    }
}

const ZFS_SUPER_MAGIC: u64 = 0x2fc1_2fc1;

#[cfg(test)]
mod tests {
    use nix::mount::{MntFlags, MsFlags, mount, umount2};

    use super::*;

    fn volume(root: &Path, name: &str) -> std::path::PathBuf {
        fs::create_dir_all(root.join(name).join(CONTENT_DIR)).unwrap();
        fs::write(root.join(name).join(CONTENT_DIR).join("file"), "x").unwrap();
        root.join(name)
    }

    #[test]
    fn a_renamed_or_copied_volume_passes_and_a_replaced_directory_does_not() {
        let root = tempfile::tempdir().unwrap();
        let identity = DirectoryIdentity::read(&volume(root.path(), "data")).unwrap();
        if identity.content.number == 0 {
            return testkit::skip("the temporary directory has no stable inode numbers");
        }
        let renamed = root.path().join("renamed");
        fs::rename(root.path().join("data"), &renamed).unwrap();
        assert!(identity.check(&renamed).unwrap());
        assert!(!identity.check(&volume(root.path(), "copied")).unwrap());
        fs::rename(renamed.join(CONTENT_DIR), root.path().join("away")).unwrap();
        assert!(matches!(identity.check(&renamed), Err(VolumeDirError::Gone)));
        volume(root.path(), "renamed");
        assert!(matches!(identity.check(&renamed), Err(VolumeDirError::Replaced)));
    }

    #[test]
    fn an_empty_mount_point_is_not_the_volume() {
        let root = tempfile::tempdir().unwrap();
        let dir = volume(root.path(), "data");
        let none = None::<&str>;
        mount(none, &dir.join(CONTENT_DIR), Some("tmpfs"), MsFlags::empty(), none).unwrap();
        let identity = DirectoryIdentity::read(&dir);
        umount2(&dir.join(CONTENT_DIR), MntFlags::MNT_DETACH).unwrap();
        assert!(matches!(identity.unwrap().check(&dir), Err(VolumeDirError::Unmounted)));
    }
}
