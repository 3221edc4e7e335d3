//! The `raft.id` file, which ties a store directory to one manager.
//!
//! A directory is never opened by another manager, since it would inherit votes and log entries
//! that it never made.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use base::Id;
use pki::IdentityFilesError;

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
    /// It could not be written.
    #[error(transparent)]
    Write(#[from] IdentityFilesError),
    /// The file is damaged, or a newer version wrote it.
    #[error("{0} has a format that this version does not support")]
    Format(PathBuf),
    /// The directory is another manager's: name the right one.
    #[error("{path} belongs to {found}, not to {expected}")]
    Other { path: PathBuf, found: String, expected: String },
}

/// Returns the Raft ID of the store in `dir`, if there is one.
///
/// # Errors
/// When the file cannot be read, or is of an unknown format.
pub fn stored_raft_id(dir: &Path) -> Result<Option<u64>, RaftIdError> {
    Ok(load(&dir.join(FILE))?.map(|stored| stored.raft_id))
}

/// Makes a new Raft ID from random bits.
#[must_use]
pub fn new_raft_id(random: u64) -> u64 {
    // Zero is reserved. The top bit stays clear for languages without unsigned integers.
    (random & i64::MAX as u64).max(1)
}

pub(crate) fn check_or_create(
    dir: &Path,
    raft_id: u64,
    node: Id,
    cluster: Id,
) -> Result<(), RaftIdError> {
    let path = dir.join(FILE);
    let own = StoredIdentity { raft_id, node: node.to_string(), cluster: cluster.to_string() };
    match load(&path)? {
        Some(found) if found == own => Ok(()),
        Some(found) => {
            Err(RaftIdError::Other { path, found: found.describe(), expected: own.describe() })
        }
        None => replace(dir, raft_id, node, cluster),
    }
}

/// Assigns the directory to a Raft ID, whoever owned it before.
pub(crate) fn replace(dir: &Path, raft_id: u64, node: Id, cluster: Id) -> Result<(), RaftIdError> {
    let text = format!("{MAGIC}\nraft {raft_id}\nnode {node}\ncluster {cluster}\n");
    Ok(pki::write_atomic(&dir.join(FILE), text.as_bytes(), 0o600)?)
}

#[derive(PartialEq, Eq)]
struct StoredIdentity {
    raft_id: u64,
    node: String,
    cluster: String,
}

impl StoredIdentity {
    fn describe(&self) -> String {
        format!("Raft ID {:x} of node {} in cluster {}", self.raft_id, self.node, self.cluster)
    }
}

fn load(path: &Path) -> Result<Option<StoredIdentity>, RaftIdError> {
    let text = match fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read.map_err(|source| RaftIdError::Read { path: path.to_owned(), source })?,
    };
    parse(&text).map(Some).ok_or_else(|| RaftIdError::Format(path.to_owned()))
}

fn parse(text: &str) -> Option<StoredIdentity> {
    let mut lines = text.lines();
    if lines.next()? != MAGIC {
        return None;
    }
    let raft_id = lines.next()?.strip_prefix("raft ")?.parse().ok()?;
    let node = lines.next()?.strip_prefix("node ")?.to_owned();
    let cluster = lines.next()?.strip_prefix("cluster ")?.to_owned();
    lines.next().is_none().then_some(StoredIdentity { raft_id, node, cluster })
}

const FILE: &str = "raft.id";
const MAGIC: &str = "shoal-raft 1";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_opened_by_its_own_manager_only() {
        let dir = tempfile::tempdir().unwrap();
        let id = |number| Id::from_u128(number).unwrap();
        assert_eq!(stored_raft_id(dir.path()).unwrap(), None);
        check_or_create(dir.path(), 7, id(1), id(2)).unwrap();
        check_or_create(dir.path(), 7, id(1), id(2)).unwrap();
        assert_eq!(stored_raft_id(dir.path()).unwrap(), Some(7));
        for (raft_id, node, cluster) in [(8, 1, 2), (7, 3, 2), (7, 1, 3)] {
            let rejected = check_or_create(dir.path(), raft_id, id(node), id(cluster));
            assert!(matches!(rejected, Err(RaftIdError::Other { .. })));
        }
        fs::write(dir.path().join(FILE), "shoal-raft 2\n").unwrap();
        assert!(matches!(stored_raft_id(dir.path()), Err(RaftIdError::Format(_))));
    }

    #[test]
    fn raft_ids_are_never_zero() {
        assert_eq!(new_raft_id(0), 1);
        assert_eq!(new_raft_id(u64::MAX), i64::MAX as u64);
    }
}
