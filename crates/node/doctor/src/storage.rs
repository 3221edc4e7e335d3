//! Checks the data directory, which need not exist yet: its file system, and any Raft store.

use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use membership::{SwarmDir, Verification};
use nix::sys::statfs::{BTRFS_SUPER_MAGIC, FsType, statfs};
use nix::sys::statvfs::{FsFlags, statvfs};
use runtime::host::{StorageMode, probe_storage, storage_mode};
use runtime::{ContainerRuntime, DiskUsage};
use rustix::fs::{IFlags, ioctl_getflags};

use crate::{Check, DoctorOptions, Finding, is_root};

pub(crate) fn data_dir(dir: &Path) -> Finding {
    let check = Check::Storage;
    let is_missing = |path: &Path| matches!(path.try_exists(), Ok(false));
    if let Some(link) = dir.ancestors().find(|it| it.is_symlink() && is_missing(it)) {
        let message = format!("{} is a dangling symlink", link.display());
        return check.error(message, "create or mount its target");
    }

    let existing = nearest_existing(dir);
    if !existing.is_dir() {
        return check.error(format!("{} is not a directory", existing.display()), RELOCATE);
    }
    if statvfs(existing).is_ok_and(|it| it.flags().contains(FsFlags::ST_RDONLY)) {
        return check.error(format!("{} is on a read-only file system", dir.display()), RELOCATE);
    }

    let supported = probe_storage(dir);
    let is_full = supported.as_ref().is_err_and(|error| error.kind() == ErrorKind::StorageFull)
        || statvfs(existing).is_ok_and(|it| it.blocks() > 0 && it.blocks_free() == 0);
    // Once the daemon has stored its ID, it starts on a full disk too.
    if is_full && is_missing(&dir.join("instance")) {
        let message = format!("cannot set up {}: the disk is full", dir.display());
        return check.error(message, "free some space, or set `data_dir` to another disk");
    }

    match (storage_mode(dir), supported) {
        (Ok(StorageMode::Overlay), Ok(StorageMode::Copies)) => unusable_driver(),
        (Ok(mode @ StorageMode::Copies), _) | (Ok(mode), Ok(_)) => driver(mode),
        _ if !is_root() => check.needs_root("test overlayfs in the data directory"),
        (_, Err(error)) if error.raw_os_error() == Some(nix::libc::ENODEV) => check.error(
            "the data directory needs overlayfs, but the kernel lacks it",
            "run `modprobe overlay`, or reboot if you have upgraded the kernel",
        ),
        (Err(error), _) | (_, Err(error)) => {
            check.warning(format!("cannot test overlayfs in {}: {error}", dir.display()), RELOCATE)
        }
    }
}

/// Uses the probe from the daemon's start, so that an idle node doesn't write to its disk.
pub(crate) fn of_runtime(runtime: &ContainerRuntime) -> Finding {
    if runtime.is_storage_unusable() { unusable_driver() } else { driver(runtime.storage_mode()) }
}

fn unusable_driver() -> Finding {
    Check::Storage.error(
        "the data directory was set up with overlayfs, which no longer works there",
        "move it to ext4, XFS or btrfs and load the overlay module, or use a new `data_dir`",
    )
}

fn driver(mode: StorageMode) -> Finding {
    match mode {
        StorageMode::Overlay => Check::Storage.ok("the data directory supports overlayfs"),
        StorageMode::Copies => Check::Storage.warning(
            "the data directory doesn't support overlayfs, so containers use plain copies",
            "load the overlay module, and use a new data directory on ext4, XFS or btrfs",
        ),
    }
}

pub(crate) fn space(options: &DoctorOptions) -> Finding {
    let check = Check::DiskSpace;
    let dir = options.data_dir.display();
    let percent = match DiskUsage::of(nearest_existing(&options.data_dir)) {
        Ok(disk) => disk.percent,
        Err(error) => return check.unchecked(format!("cannot measure {dir}: {error}"), RELOCATE),
    };

    let message = format!("the disk of {dir} is {percent}% full");
    match percent > options.disk_warning_percent {
        true => check.warning(message, "free some space, for example with `shoal system prune`"),
        false => check.ok(message),
    }
}

pub(crate) fn raft_store(data_dir: &Path) -> Option<Finding> {
    let check = Check::RaftStore;
    Some(match SwarmDir::new(data_dir).verify_log() {
        Verification::NoLog => return None,
        Verification::Intact => check.ok("the Raft log and its snapshot are intact"),
        Verification::Damaged(reason) => check.error(
            reason,
            "follow the advice in `shoal info`; if it has none, run `systemctl restart shoal`, \
             which repairs the store if possible",
        ),
        Verification::Locked => check.unchecked(
            "with autolock, only the daemon can read the Raft store",
            "run `shoal status`, which reports any damage that the daemon has found",
        ),
        Verification::Failed(_) if !is_root() => check.needs_root("verify the Raft store"),
        Verification::Failed(reason) => check.unchecked(reason, "run `shoal doctor` again"),
    })
}

pub(crate) fn membership(data_dir: &Path) -> Option<Finding> {
    let check = Check::Storage;
    let dir = SwarmDir::new(data_dir);
    if let Some(damage) = dir.lost_membership() {
        return Some(check.error(damage, membership::JOIN_AGAIN));
    }

    dir.lacks_settings().then(|| {
        check.warning(
            "this host was in a cluster, but swarm/node.json is missing",
            "run `shoal swarm join` again, or on the only manager `shoal swarm init \
             --force-new-cluster`",
        )
    })
}

/// Warns if a full disk would fail the writes to the Raft log's preallocated segments.
pub(crate) fn raft_overwrites(data_dir: &Path) -> Option<Finding> {
    let dir = SwarmDir::new(data_dir).raft();
    let file_system = statfs(&dir).ok()?.filesystem_type();
    let files = std::fs::read_dir(&dir).ok()?.flatten().map(|entry| entry.path());
    let mut segments = files.filter(|path| path.extension().is_some_and(|it| it == "wal"));
    let lacks_flag = |path: PathBuf| {
        let flags = File::open(path).ok().and_then(|file| ioctl_getflags(file).ok());
        flags.is_some_and(|flags| !flags.contains(IFlags::NOCOW))
    };
    decide_overwrites(file_system, segments.any(lacks_flag))
}

fn decide_overwrites(file_system: FsType, lacks_flag: bool) -> Option<Finding> {
    let fix = match file_system {
        BTRFS_SUPER_MAGIC if lacks_flag => {
            "keep disk space free, or demote and promote this manager to create the log again"
        }
        ZFS_SUPER_MAGIC => "reserve space for the data directory, or move it to ext4 or XFS",
        _ => return None,
    };
    let message = "the Raft log is stored copy-on-write, so a full disk can stop this manager";
    Some(Check::RaftStore.warning(message, fix))
}

fn nearest_existing(dir: &Path) -> &Path {
    dir.ancestors().find(|it| it.exists()).unwrap_or(dir)
}

const ZFS_SUPER_MAGIC: FsType = FsType(0x2fc1_2fc1);
const RELOCATE: &str = "set `data_dir` to a writable directory on ext4, XFS or btrfs";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_raft_log_that_is_not_overwritten_in_place_gets_a_warning() {
        assert!(decide_overwrites(ZFS_SUPER_MAGIC, false).is_some());
        assert!(decide_overwrites(BTRFS_SUPER_MAGIC, true).is_some());
        assert_eq!(decide_overwrites(BTRFS_SUPER_MAGIC, false), None);
        assert_eq!(decide_overwrites(nix::sys::statfs::EXT4_SUPER_MAGIC, true), None);
    }
}
