//! Room on the disk of images.
//!
//! Owns: how much of it images may take.
//! Does not know: what is written.
//! Invariant: what a node must write down of itself has room, however large an image is.

use std::io;
use std::path::{Path, PathBuf};

use nix::sys::statvfs::statvfs;

/// Room for what is written bit by bit. Looks at the disk the more often the fuller it is, because
/// others write, too.
#[derive(Debug)]
pub(crate) struct Room {
    dir: PathBuf,
    /// Bytes until the next look.
    left: u64,
}

impl Room {
    pub(crate) fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), left: 0 }
    }

    /// Before a file of so many bytes is written.
    ///
    /// # Errors
    /// As the kernel says it of a full disk.
    pub(crate) fn take(&mut self, bytes: u64) -> io::Result<()> {
        let taken = bytes.next_multiple_of(BLOCK_BYTES).saturating_add(BLOCK_BYTES);
        if taken > self.left {
            let free = free_bytes(&self.dir)?;
            if taken > free {
                return Err(io::Error::from_raw_os_error(libc::ENOSPC));
            }
            self.left = (free / 8).min(LOOK_BYTES).max(taken);
        }
        self.left -= taken;
        Ok(())
    }
}

/// Returns the bytes that images may still take of the disk. The last twentieth of the disk is not
/// theirs; without free inodes there are none.
pub(crate) fn free_bytes(dir: &Path) -> io::Result<u64> {
    let disk = statvfs(dir)?;
    // Some file systems do not count them.
    if disk.files() > 0 && disk.files_free() < INODES_KEPT.min(disk.files() / 20) {
        return Ok(0);
    }
    let kept = (disk.blocks() * disk.fragment_size() / 20).min(BYTES_KEPT_MAX);
    Ok((disk.blocks_free() * disk.fragment_size()).saturating_sub(kept))
}

/// Records, logs of the daemon, and what a starting container needs.
const BYTES_KEPT_MAX: u64 = 256 << 20;
const INODES_KEPT: u64 = 1_000;

/// Disk space of a small file in bytes, without its entry in a directory.
const BLOCK_BYTES: u64 = 4096;

/// Written without a look at most.
const LOOK_BYTES: u64 = 64 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_does_not_fit_is_refused_before_it_is_written() {
        let dir = tempfile::tempdir().unwrap();
        let free = free_bytes(dir.path()).unwrap();
        let mut room = Room::new(dir.path());
        room.take(1).unwrap();
        let error = room.take(free + (1 << 30)).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        room.take(1).unwrap();
    }
}
