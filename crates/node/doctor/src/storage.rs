//! Checks the file system of the data directory, which need not exist yet.

use std::path::Path;

use nix::sys::statvfs::{FsFlags, statvfs};
use runtime::DiskUsage;
use runtime::host::{StorageMode, storage_mode};

use crate::{Check, DoctorOptions, Finding, is_root};

pub(crate) fn data_dir(dir: &Path) -> Finding {
    let check = Check::Storage;
    let existing = nearest_existing(dir);
    if !existing.is_dir() {
        return check.error(format!("{} is not a directory", existing.display()), RELOCATE);
    }
    if statvfs(existing).is_ok_and(|it| it.flags().contains(FsFlags::ST_RDONLY)) {
        return check.error(format!("{} is on a read-only file system", dir.display()), RELOCATE);
    }

    match storage_mode(dir) {
        Ok(mode) => driver(mode),
        Err(_) if !is_root() => check.needs_root("test overlayfs in the data directory"),
        Err(error) => {
            check.warning(format!("cannot test overlayfs in {}: {error}", dir.display()), RELOCATE)
        }
    }
}

pub(crate) fn driver(mode: StorageMode) -> Finding {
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

fn nearest_existing(dir: &Path) -> &Path {
    dir.ancestors().find(|it| it.exists()).unwrap_or(dir)
}

const RELOCATE: &str = "set `data_dir` to a writable directory on ext4, XFS or btrfs";
