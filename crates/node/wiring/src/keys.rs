//! A manager's keys on disk, and the unlock key that can protect them.

use std::path::PathBuf;

use anyhow::Result;
use pki::{DataKey, DiskLock, UnlockKey};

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

    /// Returns the Raft log's key, if it exists yet.
    pub(crate) fn load_data(&self) -> Result<Option<DataKey>> {
        Ok(DataKey::load(&self.data, &self.lock)?)
    }

    /// Generates the key for the Raft log.
    pub(crate) fn generate_data(&self) -> Result<DataKey> {
        let key = DataKey::generate()?;
        key.save_new(&self.data, &self.lock)?;
        Ok(key)
    }

    /// Tries the cluster's unlock key, and returns `true` if it decrypts the keys.
    ///
    /// # Errors
    /// Fails if a file cannot be read.
    pub fn unlock(&self, key: UnlockKey) -> Result<bool> {
        Ok(self.lock.unlock(key, &self.files())?)
    }

    /// Encrypts the keys with this unlock key, or removes the encryption if it is empty.
    ///
    /// # Errors
    /// Fails if the key is invalid or a file cannot be written.
    pub fn lock_with(&self, text: &str) -> Result<()> {
        let key = (!text.is_empty()).then(|| text.parse::<UnlockKey>()).transpose()?;
        if !self.lock.uses_key(key.as_ref()) {
            self.lock.change_key(key, &self.files())?;
            tracing::info!(is_locked = !text.is_empty(), "this manager's autolock key changed");
        }
        Ok(())
    }
}
