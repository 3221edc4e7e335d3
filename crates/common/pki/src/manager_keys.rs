//! A manager's keys on disk, and the unlock key that can protect them.

use std::path::PathBuf;

use crate::{DataKey, DataKeyError, DiskLock, IdentityFilesError, UnlockKey};

/// The manager's key files and the autolock that they share.
#[derive(Clone, Debug)]
pub struct ManagerKeys {
    /// Contains the certificate's private key.
    pub identity: PathBuf,
    /// Contains the key that encrypts the Raft log.
    pub data: PathBuf,
    pub lock: DiskLock,
}

impl ManagerKeys {
    fn files(&self) -> [PathBuf; 2] {
        [self.identity.clone(), self.data.clone()]
    }

    /// Returns the key of an existing Raft log. A new key would only hide that it is missing.
    ///
    /// # Errors
    /// Fails if the key is missing, damaged or locked.
    pub fn require_data(&self) -> Result<DataKey, DataKeyError> {
        let key = DataKey::load(&self.data, &self.lock)?;
        key.ok_or_else(|| DataKeyError::Missing(self.data.clone()))
    }

    /// Saves the key of a running store, unless the next start would read just that key. Returns
    /// `true` if it has done so.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn restore_data(&self, key: &DataKey) -> Result<bool, DataKeyError> {
        if DataKey::load(&self.data, &self.lock).is_ok_and(|found| found.as_ref() == Some(key)) {
            return Ok(false);
        }
        key.restore(&self.data, &self.lock)?;
        Ok(true)
    }

    /// Returns the key for a new Raft log. That is `generated`, unless an earlier log has left one.
    ///
    /// # Errors
    /// Fails if the file cannot be read or written.
    pub fn data_for_new_log(&self, generated: DataKey) -> Result<DataKey, DataKeyError> {
        match DataKey::load(&self.data, &self.lock) {
            Ok(Some(key)) => return Ok(key),
            Ok(None) => generated.save_new(&self.data, &self.lock)?,
            Err(DataKeyError::Damaged(_)) => generated.restore(&self.data, &self.lock)?,
            // A demotion can't decrypt a damaged file, so it stays locked with a key that is gone.
            Err(DataKeyError::Files(IdentityFilesError::Locked(_)))
                if self.lock.read(&self.identity).is_ok() =>
            {
                generated.restore(&self.data, &self.lock)?;
            }
            Err(error) => return Err(error),
        }
        self.require_data()
    }

    /// Tries the cluster's unlock key, and returns `true` if it decrypts the keys.
    ///
    /// # Errors
    /// Fails if a file cannot be read.
    pub fn unlock(&self, key: UnlockKey) -> Result<bool, IdentityFilesError> {
        self.lock.unlock(key, &self.files())
    }

    /// Like [`Self::lock_with`], while a store runs with this key. A damaged file is written again
    /// first, because it would otherwise stay locked after autolock is turned off.
    ///
    /// # Errors
    /// Fails if the unlock key is invalid or a file cannot be written.
    pub fn lock_running_with(&self, text: &str, in_use: &DataKey) -> Result<(), DataKeyError> {
        if text.is_empty() && !self.lock.uses_key(None) && self.restore_data(in_use)? {
            tracing::warn!(path = %self.data.display(), "wrote a damaged key again");
        }
        self.lock_with(text)
    }

    /// Encrypts the keys with this unlock key, or removes the encryption if it is empty.
    ///
    /// # Errors
    /// Fails if the key is invalid or a file cannot be written.
    pub fn lock_with(&self, text: &str) -> Result<(), DataKeyError> {
        let key = (!text.is_empty()).then(|| text.parse::<UnlockKey>()).transpose()?;
        if !self.lock.uses_key(key.as_ref()) {
            self.lock.change_key(key, &self.files())?;
            tracing::info!(is_locked = !text.is_empty(), "this manager's autolock key changed");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_log_replaces_a_damaged_key_that_a_demotion_has_left_locked() {
        let dir = tempfile::tempdir().unwrap();
        let open = || ManagerKeys {
            identity: dir.path().join("node.key"),
            data: dir.path().join("data.key"),
            lock: DiskLock::default(),
        };
        let keys = open();
        keys.lock.write(&keys.identity, "secret").unwrap();
        keys.data_for_new_log(DataKey::from_bytes([1; 32])).unwrap();
        keys.lock_with(&format!("SWMKEY-1-{}A", "0".repeat(42))).unwrap();

        let new = || DataKey::from_bytes([2; 32]);
        assert!(open().data_for_new_log(new()).is_err(), "a locked manager keeps its key");

        let bytes = std::fs::read(&keys.data).unwrap();
        std::fs::write(&keys.data, &bytes[..bytes.len() - 9]).unwrap();
        keys.lock_with("").unwrap();
        assert_eq!(keys.data_for_new_log(new()).unwrap(), new());
    }
}
