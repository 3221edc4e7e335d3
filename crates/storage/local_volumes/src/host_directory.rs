//! Examines a host directory that a container mounts: which one it is, and whether it has changed.
//!
//! All calls block.

use std::ffi::OsString;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use base::Timestamp;
use nix::fcntl::AtFlags;
use nix::sys::stat::{SFlag, fstatat};
use safefs::{Mounts, Walk};
use twox_hash::XxHash3_64;
use types::slot_data::DirectoryId;

use crate::identity::Inode;

/// ext2 to ext4, XFS, Btrfs, ZFS, F2FS, bcachefs and JFS. Any other file system may be a share.
const LOCAL_FILE_SYSTEMS: [u64; 7] =
    [0xef53, 0x5846_5342, 0x9123_683e, 0x2fc1_2fc1, 0xf2f5_2010, 0xca45_1a4e, 0x3153_464a];
/// A search that takes longer can't rule out a write, so the directory counts as written to.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(2);
/// The kernel stamps files with a clock that lags by up to one tick.
const CLOCK_TICK_MS: u64 = 10;
/// A new file system has the first of these. The others keep an empty directory in Git.
const PLACEHOLDERS: [&str; 4] = ["lost+found", ".gitkeep", ".gitignore", ".keep"];
/// Larger directories count as different.
const NAMES_COMPARED_MAX: usize = 100_000;

/// `true` if the directory has any entry that isn't a placeholder.
pub fn has_files(path: &Path) -> io::Result<bool> {
    Ok(file_names(path)?.next().is_some())
}

/// The same for two directories whose entries have the same names, in any order.
pub fn checksum_of_names(path: &Path) -> io::Result<u64> {
    let names = file_names(path)?.take(NAMES_COMPARED_MAX);
    Ok(names.map(|name| XxHash3_64::oneshot(name.as_encoded_bytes())).fold(0, u64::wrapping_add))
}

fn file_names(path: &Path) -> io::Result<impl Iterator<Item = OsString>> {
    let names = std::fs::read_dir(path)?.flatten().map(|entry| entry.file_name());
    Ok(names.filter(|name| PLACEHOLDERS.iter().all(|it| name != it)))
}

/// Returns `None` if the path is missing, is no directory, or isn't on a known local file system.
pub fn identify(path: &Path) -> io::Result<Option<DirectoryId>> {
    match path.metadata() {
        Ok(found) if found.is_dir() => {}
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => return Ok(None),
    }
    let id = DirectoryId::from(Inode::read(path)?);
    Ok(LOCAL_FILE_SYSTEMS.contains(&id.file_system_type).then_some(id))
}

/// `true` if anything below the directory has changed since then. The runtime itself creates the
/// `mount_points`, which are relative to the directory, so they don't count.
pub fn has_changed(path: &Path, since: Timestamp, mount_points: &[PathBuf]) -> io::Result<bool> {
    let began = Instant::now();
    let top = std::fs::File::open(path)?;
    let device = top.metadata()?.dev();
    let mut walk = Walk::new(&top, Mounts::Enter)?;

    while let Some(name) = walk.next_name()? {
        // An entry that has just vanished is a change too.
        let Ok(stat) = fstatat(walk.dir(), name.as_os_str(), AtFlags::AT_SYMLINK_NOFOLLOW) else {
            return Ok(true);
        };
        let changed_ms = stat.st_ctime * 1000 + stat.st_ctime_nsec / 1_000_000;
        let is_new = changed_ms.max(0).unsigned_abs() + CLOCK_TICK_MS >= since.0;
        let is_mount_point = || {
            let entry = walk.path().join(&name);
            mount_points.iter().any(|point| point.starts_with(&entry))
        };
        if is_new && !is_mount_point() || began.elapsed() > SEARCH_TIME_MAX {
            return Ok(true);
        }

        if safefs::kind(&stat) == SFlag::S_IFDIR && stat.st_dev == device {
            walk.enter(&name)?;
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::{SystemTime, UNIX_EPOCH};

    use super::*;

    /// A moment that is later than every change so far, by the kernel's clock too.
    fn later() -> Timestamp {
        std::thread::sleep(Duration::from_millis(3 * CLOCK_TICK_MS));
        Timestamp(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64)
    }

    #[test]
    fn only_changes_beside_the_mount_points_count() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("a/b")).unwrap();
        fs::write(dir.path().join("a/b/rows"), "old").unwrap();
        let since = later();
        let mount_points = [PathBuf::from("a/config/file")];
        let has_changed = || has_changed(dir.path(), since, &mount_points).unwrap();

        fs::create_dir(dir.path().join("a/config")).unwrap();
        fs::write(dir.path().join("a/config/file"), "").unwrap();
        fs::read(dir.path().join("a/b/rows")).unwrap();
        assert!(!has_changed());

        fs::write(dir.path().join("a/b/rows"), "new").unwrap();
        assert!(has_changed());
    }

    #[test]
    fn only_a_directory_on_a_local_disk_has_an_identity() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("data");
        for other in [path.as_path(), Path::new("/proc/sys"), Path::new("/proc/version")] {
            assert_eq!(identify(other).unwrap(), None, "{other:?}");
        }

        fs::create_dir(&path).unwrap();
        let Some(first) = identify(&path).unwrap().filter(|id| id.inode != 0) else {
            return testkit::skip("the temporary directory has no stable inode numbers");
        };
        fs::write(path.join("rows"), "x").unwrap();
        assert!(identify(&path).unwrap().unwrap().matches(first));

        fs::rename(&path, root.path().join("away")).unwrap();
        fs::create_dir(&path).unwrap();
        assert!(!identify(&path).unwrap().unwrap().matches(first));
    }
}
