//! Keeps images from filling the disk.
//!
//! Part of the disk is reserved, so that the node can still write its own state however large an
//! image is.

use std::io;
use std::path::{Path, PathBuf};

use nix::sys::statvfs::statvfs;

/// Checks the free space for data that is written piece by piece. Other processes write too, so it
/// checks more often as the disk fills up.
#[derive(Debug)]
pub(crate) struct SpaceBudget {
    dir: PathBuf,
    /// The bytes that may be written before the next check.
    left: u64,
}

impl SpaceBudget {
    pub(crate) fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), left: 0 }
    }

    /// Call this before writing `bytes`. It fails with the kernel's error for a full disk.
    pub(crate) fn reserve(&mut self, bytes: u64) -> io::Result<()> {
        let taken = bytes.next_multiple_of(BLOCK_BYTES).saturating_add(BLOCK_BYTES);
        if taken > self.left {
            let free = free_bytes(&self.dir)?;
            if taken > free {
                return Err(io::Error::from_raw_os_error(libc::ENOSPC));
            }
            self.left = (free / 8).min(CHECK_INTERVAL_BYTES).max(taken);
        }
        self.left -= taken;
        Ok(())
    }
}

/// Returns how many bytes images may still use. The last 5% of the disk are reserved, and the
/// result is zero if inodes are running out.
pub(crate) fn free_bytes(dir: &Path) -> io::Result<u64> {
    let disk = statvfs(dir)?;
    // Some file systems do not count them.
    if disk.files() > 0 && disk.files_free() < RESERVED_INODES.min(disk.files() / 20) {
        return Ok(0);
    }
    let kept = (disk.blocks() * disk.fragment_size() / 20).min(RESERVED_BYTES_MAX);
    Ok((disk.blocks_free() * disk.fragment_size()).saturating_sub(kept))
}

/// Enough for records, the daemon's logs and starting containers.
const RESERVED_BYTES_MAX: u64 = 256 << 20;
const RESERVED_INODES: u64 = 1_000;

/// Disk space of a small file in bytes, without its entry in a directory.
const BLOCK_BYTES: u64 = 4096;

/// The most that is written between two checks.
const CHECK_INTERVAL_BYTES: u64 = 64 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_does_not_fit_is_rejected_before_it_is_written() {
        let dir = tempfile::tempdir().unwrap();
        let free = free_bytes(dir.path()).unwrap();
        let mut space = SpaceBudget::new(dir.path());
        space.reserve(1).unwrap();
        let error = space.reserve(free + (1 << 30)).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        space.reserve(1).unwrap();
    }
}
