//! A manager's keys on disk, and the unlock key that can protect them.

use std::path::PathBuf;

use anyhow::Result;
use pki::{DataKey, DiskLock, UnlockKey};

/// Files with secrets, and the lock that they share.
#[derive(Clone, Debug)]
pub struct ManagerKeys {
    /// With the key of its certificate.
    pub identity: PathBuf,
    /// With the key that its log is encrypted with.
    pub data: PathBuf,
    pub lock: DiskLock,
}

impl ManagerKeys {
    fn files(&self) -> [PathBuf; 2] {
        [self.identity.clone(), self.data.clone()]
    }

    /// The key of the log, once there is one.
    pub(crate) fn load_data(&self) -> Result<Option<DataKey>> {
        Ok(DataKey::load(&self.data, &self.lock)?)
    }

    /// Generates the key for the Raft log.
    pub(crate) fn generate_data(&self) -> Result<DataKey> {
        let key = DataKey::generate()?;
        key.save_new(&self.data, &self.lock)?;
        Ok(key)
    }

    /// Takes the cluster's unlock key if it opens the secrets; whether it does.
    ///
    /// # Errors
    /// When a file cannot be read.
    pub fn unlock(&self, key: UnlockKey) -> Result<bool> {
        Ok(self.lock.unlock(key, &self.files())?)
    }

    /// Locks the secrets with the key of that text, or with none when it is empty.
    ///
    /// # Errors
    /// When the text is no key, or a file cannot be written.
    pub fn lock_with(&self, text: &str) -> Result<()> {
        let key = (!text.is_empty()).then(|| text.parse::<UnlockKey>()).transpose()?;
        if !self.lock.uses_key(key.as_ref()) {
            self.lock.change_key(key, &self.files())?;
            tracing::info!(is_locked = !text.is_empty(), "this manager's keys have another lock");
        }
        Ok(())
    }
}
