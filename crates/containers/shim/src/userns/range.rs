//! Reserves a range of host IDs for one run of a container.
//!
//! A range is a locked region of a file that all daemons of a host share. The kernel releases the
//! lock when the shim exits, so no crash can leak a range.

use std::fs::{File, OpenOptions};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use nix::fcntl::{FcntlArg, fcntl};
use types::sandbox::{IDS_PER_CONTAINER, IdPool};

const LOCK_FILE: &str = "/run/shoal-userns.lock";

#[derive(Debug)]
pub(super) struct IdRange {
    first_id: u32,
    _lock: File,
}

impl IdRange {
    pub(super) fn claim(pool: IdPool) -> io::Result<Self> {
        Self::claim_in(LOCK_FILE.as_ref(), pool)
    }

    pub(super) fn first_id(&self) -> u32 {
        self.first_id
    }

    fn claim_in(path: &Path, pool: IdPool) -> io::Result<Self> {
        let lock =
            OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path);
        let lock = lock.map_err(|error| {
            io::Error::new(error.kind(), format!("{}: {error}", path.display()))
        })?;

        // The processes of a killed shim's container outlive its lock for a moment. A random start
        // makes it unlikely that the next container gets their IDs.
        let ranges = pool.count / IDS_PER_CONTAINER;
        let start = RandomState::new().hash_one(()) as u32 % ranges.max(1);
        for step in 0..ranges {
            let first_id = pool.first + (start + step) % ranges * IDS_PER_CONTAINER;
            if try_lock(&lock, first_id)? {
                return Ok(Self { first_id, _lock: lock });
            }
        }
        Err(io::Error::other(format!(
            "all {ranges} ranges of IDs are in use: raise `count` in the setting userns_ids"
        )))
    }
}

/// Locks a byte for each ID, so that daemons with overlapping pools exclude each other too.
fn try_lock(file: &File, first_id: u32) -> io::Result<bool> {
    // SAFETY: all fields are numbers.
    let mut lock: libc::flock = unsafe { std::mem::zeroed() };
    lock.l_type = libc::F_WRLCK as libc::c_short;
    lock.l_start = first_id.into();
    lock.l_len = IDS_PER_CONTAINER.into();

    match fcntl(file, FcntlArg::F_OFD_SETLK(&lock)) {
        Ok(_) => Ok(true),
        Err(nix::Error::EAGAIN | nix::Error::EACCES) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_has_one_holder_at_a_time() {
        let path = std::env::temp_dir().join(format!("shoal-ranges-{}", std::process::id()));
        let pool = IdPool { first: 100_000, count: 3 * IDS_PER_CONTAINER };
        let claim = || IdRange::claim_in(&path, pool);

        let mut held: Vec<IdRange> = (0..3).map(|_| claim().unwrap()).collect();
        held.sort_by_key(IdRange::first_id);
        assert!(held.iter().map(IdRange::first_id).eq([100_000, 165_536, 231_072]));
        assert!(claim().unwrap_err().to_string().contains("userns_ids"));

        held.remove(1);
        assert_eq!(claim().unwrap().first_id(), 165_536);
        std::fs::remove_file(&path).unwrap();
    }
}
