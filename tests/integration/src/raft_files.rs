//! Reads and damages the Raft files of a test host.
//!
//! The API only shows the leader's state. Reading each manager's files shows the others' too, and
//! doesn't depend on the daemon's own comparison.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use pki::{DataKey, DiskLock};
use state::Snapshot;
use store::StateMachine;

use crate::Host;

/// The size of a block that a disk loses.
const BLOCK_BYTES: usize = 4_096;

impl Host {
    #[must_use]
    pub fn raft_dir(&self) -> PathBuf {
        self.data_dir().join("swarm/raft")
    }

    /// # Errors
    /// Fails if the host has no Raft log.
    pub fn raft_id(&self) -> Result<u64> {
        store::stored_raft_id(&self.raft_dir())?.context("this host has no Raft log")
    }

    /// The directories in which this host has set a Raft log aside, together with its key.
    #[must_use]
    pub fn kept_logs(&self) -> Vec<PathBuf> {
        let is_kept = |path: &PathBuf| {
            path.to_string_lossy().contains("swarm.orphaned-")
                && path.join("raft/raft.id").exists()
                && path.join("certificates/data.key").exists()
        };
        files_in(&self.data_dir()).into_iter().filter(is_kept).collect()
    }

    /// Returns the state after the last entry of this manager's log. `unlock_key` is for autolock.
    ///
    /// # Errors
    /// Fails if the files are damaged, and sometimes while they are being written.
    pub fn stored_state(&self, unlock_key: Option<&str>) -> Result<Snapshot> {
        let key = self.data_key(unlock_key)?;
        let recovered = store::recover(&self.raft_dir(), &key, StateMachine::default())?;
        ensure!(recovered.loss.is_none(), "{}: {:?}", self.name(), recovered.loss);
        Ok(recovered.view)
    }

    /// Zeroes the last block of the log's data, as a bad disk would.
    ///
    /// # Errors
    /// Fails if the host has no Raft log.
    pub fn lose_end_of_log(&self) -> Result<()> {
        let path = self.newest_raft_file("log-0", "wal")?;
        let mut bytes = fs::read(&path)?;
        let end = bytes.iter().rposition(|byte| *byte != 0).context("the segment is empty")? + 1;
        bytes[end.saturating_sub(BLOCK_BYTES)..end].fill(0);
        Ok(fs::write(path, bytes)?)
    }

    /// Flips one bit in the newest snapshot.
    ///
    /// # Errors
    /// Fails if there is no snapshot.
    pub fn damage_snapshot(&self) -> Result<()> {
        use std::os::unix::fs::FileExt;
        let path = self.newest_raft_file("snapshot-", "snap")?;
        let file = fs::OpenOptions::new().read(true).write(true).open(path)?;

        let middle = file.metadata()?.len() / 2;
        let mut byte = [0];
        file.read_exact_at(&mut byte, middle)?;
        Ok(file.write_all_at(&[byte[0] ^ 1], middle)?)
    }

    /// Copies the Raft files for [`Self::revert_raft_files`]. The daemon must not be running.
    ///
    /// # Errors
    /// Fails if they can't be copied.
    pub fn save_raft_files(&self) -> Result<()> {
        replace_files(&self.raft_dir(), &self.folder().join("raft-image"))
    }

    /// Puts the saved Raft files back. A running daemon keeps writing to the replaced ones.
    ///
    /// # Errors
    /// Fails if they can't be copied.
    pub fn revert_raft_files(&self) -> Result<()> {
        replace_files(&self.folder().join("raft-image"), &self.raft_dir())
    }

    /// Checks that the Raft files could start a manager, unless there are none or they are locked.
    ///
    /// # Errors
    /// Returns the damage.
    pub fn verify_raft_files(&self, unlock_key: Option<&str>) -> Result<()> {
        match self.data_key(unlock_key) {
            Ok(key) if self.raft_dir().exists() => Ok(store::verify_store(&self.raft_dir(), &key)?),
            _ => Ok(()),
        }
    }

    fn data_key(&self, unlock_key: Option<&str>) -> Result<DataKey> {
        let path = self.data_dir().join("swarm/certificates/data.key");
        let lock = DiskLock::default();
        if let Some(key) = unlock_key {
            lock.unlock(key.trim().parse()?, std::slice::from_ref(&path))?;
        }
        DataKey::load(&path, &lock)?.context("this host has no data key")
    }

    fn newest_raft_file(&self, prefix: &str, extension: &str) -> Result<PathBuf> {
        let fits = |path: &PathBuf| {
            path.extension().is_some_and(|found| found == extension)
                && path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(prefix))
        };
        let newest = files_in(&self.raft_dir()).into_iter().filter(fits).max();
        newest.with_context(|| format!("{} has no {prefix}*.{extension}", self.name()))
    }
}

/// Returns the state that all these managers have stored.
///
/// # Errors
/// Fails if they differ, which they briefly do after every write.
pub fn common_state<'a>(
    managers: impl IntoIterator<Item = &'a Host>,
    unlock_key: Option<&str>,
) -> Result<Snapshot> {
    let mut managers = managers.into_iter();
    let first = managers.next().context("there is no manager")?;
    let state = first.stored_state(unlock_key)?;
    for other in managers {
        let theirs = other.stored_state(unlock_key)?;
        ensure!(
            theirs == state,
            "{} at entry {} and {} at entry {} have different states",
            first.name(),
            state.index(),
            other.name(),
            theirs.index()
        );
    }
    Ok(state)
}

fn files_in(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

fn replace_files(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    files_in(to).iter().try_for_each(fs::remove_file)?;
    for path in files_in(from) {
        fs::copy(&path, to.join(path.file_name().context("a file has a name")?))?;
    }
    Ok(())
}
