//! Measures how full a disk is, as `df` does.

use std::io;
use std::path::Path;

use nix::sys::statvfs::statvfs;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskUsage {
    pub used_bytes: u64,
    /// Without the blocks that the file system reserves for root.
    pub free_bytes: u64,
    /// The share of the blocks or of the inodes that is in use, whichever is higher, rounded up.
    pub percent: u8,
}

impl DiskUsage {
    /// Measures the file system that contains `dir`.
    pub fn of(dir: &Path) -> io::Result<Self> {
        let disk = statvfs(dir)?;
        let used = disk.blocks().saturating_sub(disk.blocks_free());
        let inodes = percent(disk.files().saturating_sub(disk.files_free()), disk.files_free());
        Ok(Self {
            used_bytes: used.saturating_mul(disk.fragment_size()),
            free_bytes: disk.blocks_available().saturating_mul(disk.fragment_size()),
            percent: percent(used, disk.blocks_available()).max(inodes),
        })
    }
}

/// Returns zero for a file system that doesn't count the resource.
fn percent(used: u64, free: u64) -> u8 {
    let all = u128::from(used) + u128::from(free);
    (u128::from(used) * 100).div_ceil(all.max(1)) as u8
}
