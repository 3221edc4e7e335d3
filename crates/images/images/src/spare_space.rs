//! Holds some disk space, so that an image can still be removed once the disk is full.
//!
//! The records must be written before the layers can be deleted, and that write needs space.

use std::fs;
use std::path::Path;

use crate::DiskUsage;

const FILE: &str = "images.spare";
const SPARE_BYTES: u64 = 4 << 20;

/// Takes the space if it isn't held yet. A disk that is too full for that just has no spare.
pub(crate) fn hold(data_dir: &Path) {
    let path = data_dir.join(FILE);
    if path.exists() || !has_room(data_dir, 4 * SPARE_BYTES) {
        return;
    }
    let flags = nix::fcntl::FallocateFlags::empty();
    let allocated = fs::File::create(&path)
        .and_then(|file| Ok(nix::fcntl::fallocate(&file, flags, 0, SPARE_BYTES as i64)?));
    if let Err(error) = allocated {
        tracing::debug!(%error, "cannot hold spare disk space");
    }
}

/// Gives the space back if the disk is full.
pub(crate) fn release_if_full(data_dir: &Path) {
    if !has_room(data_dir, SPARE_BYTES) {
        // It may have been released before.
        let _ = fs::remove_file(data_dir.join(FILE));
    }
}

fn has_room(data_dir: &Path, bytes: u64) -> bool {
    DiskUsage::of(data_dir).is_ok_and(|disk| disk.free_bytes >= bytes)
}
