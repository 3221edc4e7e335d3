//! The `raft.id` file, which ties a store directory to one manager.
//!
//! A directory is never opened by another manager, since it would inherit votes and log entries
//! that it never made.

use std::io;
use std::path::{Path, PathBuf};

use crate::disk::{self, Disk, RealDisk};
use crate::machine::Machine;
use crate::options::StoreOptions;

/// The directory cannot be used by this manager.
#[derive(Debug, thiserror::Error)]
pub enum RaftIdError {
    /// Look at the path's permissions and at the disk.
    #[error("{path} could not be read")]
    Read {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("{path} could not be written")]
    Write {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// A newer version wrote it.
    #[error("{0} has a format that this version does not support")]
    Format(PathBuf),
    #[error("{0} is damaged")]
    Damaged(PathBuf),
    /// There is a log, but nothing says whose it is.
    #[error("{0} is missing")]
    Missing(PathBuf),
    /// The directory is another manager's: name the right one.
    #[error("{path} belongs to {found}, not to {expected}")]
    Other { path: PathBuf, found: String, expected: String },
}

impl RaftIdError {
    /// `true` if the file has been lost, so that trying again won't help.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Read { source, .. } => disk::is_bad_block(source),
            Self::Damaged(_) | Self::Missing(_) => true,
            Self::Write { .. } | Self::Format(_) | Self::Other { .. } => false,
        }
    }
}

/// Returns the Raft ID of the store in `dir`, or `None` if there is no store.
///
/// # Errors
/// When the file cannot be read, is damaged, or is missing beside a log.
pub fn stored_raft_id(dir: &Path) -> Result<Option<u64>, RaftIdError> {
    Ok(load_checked(&RealDisk::at(dir))?.map(|owner| owner.raft_id))
}

/// Returns the node that the store in `dir` belongs to.
///
/// # Errors
/// When the file cannot be read, is damaged, or is missing.
pub fn stored_node(dir: &Path) -> Result<base::Id, RaftIdError> {
    let disk = RealDisk::at(dir);
    require(&disk)?.node.parse().map_err(|_| RaftIdError::Damaged(disk.path(FILE)))
}

/// Makes a new Raft ID from random bits.
#[must_use]
pub fn new_raft_id(random: u64) -> u64 {
    // Zero is reserved. The top bit stays clear for languages without unsigned integers.
    (random & i64::MAX as u64).max(1)
}

/// The manager that a directory belongs to.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Owner {
    pub(crate) raft_id: u64,
    node: String,
    cluster: String,
}

impl Owner {
    pub(crate) fn of<M: Machine>(options: &StoreOptions<M>) -> Self {
        let cluster = options.tls.identity().cluster.to_string();
        Self { raft_id: options.raft_id, node: options.node.to_string(), cluster }
    }

    fn describe(&self) -> String {
        format!("Raft ID {:x} of node {} in cluster {}", self.raft_id, self.node, self.cluster)
    }
}

/// Returns `true` if the directory belongs to `own`, and `false` if it has no owner yet.
pub(crate) fn check(disk: &dyn Disk, own: &Owner) -> Result<bool, RaftIdError> {
    match load_checked(disk)? {
        Some(found) if found != *own => Err(RaftIdError::Other {
            path: disk.path(FILE),
            found: found.describe(),
            expected: own.describe(),
        }),
        found => Ok(found.is_some()),
    }
}

/// Assigns the directory to a Raft ID, whoever owned it before.
pub(crate) fn replace(disk: &dyn Disk, owner: &Owner) -> Result<(), RaftIdError> {
    let Owner { raft_id, node, cluster } = owner;
    let text = format!("{MAGIC} {FORMAT}\nraft {raft_id}\nnode {node}\ncluster {cluster}\n");
    disk::write_atomic(disk, FILE, text.as_bytes())
        .map_err(|source| RaftIdError::Write { path: disk.path(FILE), source })
}

/// Assigns an empty directory. Until [`finish_creation`], it may have an owner but no log.
pub(crate) fn begin_creation(disk: &dyn Disk, owner: &Owner) -> Result<(), RaftIdError> {
    disk::write_atomic(disk, CREATING, &[])
        .map_err(|source| RaftIdError::Write { path: disk.path(CREATING), source })?;
    replace(disk, owner)
}

pub(crate) fn finish_creation(disk: &dyn Disk) -> io::Result<()> {
    match disk.open(CREATING) {
        Ok(_) => disk.remove(CREATING).and_then(|()| disk.sync_dir()),
        Err(_) => Ok(()),
    }
}

/// `true` if the directory has an owner that may have voted or stored entries.
pub(crate) fn is_created(disk: &dyn Disk) -> bool {
    disk.list().is_ok_and(|names| {
        let has = |name: &str| names.iter().any(|it| it == name);
        has(FILE) && !has(CREATING)
    })
}

pub(crate) fn require(disk: &dyn Disk) -> Result<Owner, RaftIdError> {
    load(disk)?.ok_or_else(|| RaftIdError::Missing(disk.path(FILE)))
}

/// The file is written before the first segment, so a log without it has lost it.
pub(crate) fn load_checked(disk: &dyn Disk) -> Result<Option<Owner>, RaftIdError> {
    let has_log = disk.list().is_ok_and(|all| all.iter().any(|it| crate::wal::is_log_file(it)));
    if has_log { require(disk).map(Some) } else { load(disk) }
}

pub(crate) fn load(disk: &dyn Disk) -> Result<Option<Owner>, RaftIdError> {
    let path = disk.path(FILE);
    let text = match disk::read_text(disk, FILE) {
        Ok(Some(text)) => text,
        Ok(None) => return Ok(None),
        Err(source) => return Err(RaftIdError::Read { path, source }),
    };

    let mut lines = text.lines();
    let format = lines.next().and_then(|it| it.strip_prefix(MAGIC)?.trim().parse::<u32>().ok());
    match format {
        Some(FORMAT) => parse(lines).map(Some).ok_or(RaftIdError::Damaged(path)),
        Some(newer) if newer > FORMAT => Err(RaftIdError::Format(path)),
        _ => Err(RaftIdError::Damaged(path)),
    }
}

fn parse(mut lines: std::str::Lines<'_>) -> Option<Owner> {
    let raft_id = lines.next()?.strip_prefix("raft ")?.parse().ok()?;
    let node = lines.next()?.strip_prefix("node ")?.to_owned();
    let cluster = lines.next()?.strip_prefix("cluster ")?.to_owned();
    lines.next().is_none().then_some(Owner { raft_id, node, cluster })
}

/// The name of the file in a store's directory.
pub const FILE: &str = "raft.id";
const CREATING: &str = "creating";
const MAGIC: &str = "shoal-raft";
const FORMAT: u32 = 1;

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn owner(raft_id: u64, node: u8, cluster: u8) -> Owner {
        Owner { raft_id, node: node.to_string(), cluster: cluster.to_string() }
    }

    #[test]
    fn a_directory_is_opened_by_its_own_manager_only() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::at(dir.path());
        assert_eq!(stored_raft_id(dir.path()).unwrap(), None);
        assert!(!check(&disk, &owner(7, 1, 2)).unwrap());
        replace(&disk, &owner(7, 1, 2)).unwrap();
        assert!(check(&disk, &owner(7, 1, 2)).unwrap());
        assert_eq!(stored_raft_id(dir.path()).unwrap(), Some(7));
        for other in [owner(8, 1, 2), owner(7, 3, 2), owner(7, 1, 3)] {
            assert!(matches!(check(&disk, &other), Err(RaftIdError::Other { .. })));
        }
        fs::write(dir.path().join(FILE), "shoal-raft 2\n").unwrap();
        assert!(matches!(stored_raft_id(dir.path()), Err(RaftIdError::Format(_))));
    }

    #[test]
    fn a_log_without_its_owner_is_damaged() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("log-0000000000000001.wal"), "").unwrap();
        assert!(matches!(stored_raft_id(dir.path()), Err(RaftIdError::Missing(_))));

        fs::write(dir.path().join(FILE), [0; 80]).unwrap();
        assert!(matches!(stored_raft_id(dir.path()), Err(RaftIdError::Damaged(_))));
    }

    #[test]
    fn raft_ids_are_never_zero() {
        assert_eq!(new_raft_id(0), 1);
        assert_eq!(new_raft_id(u64::MAX), i64::MAX as u64);
    }
}
