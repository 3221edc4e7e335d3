//! Async locks by name, so that slow work on one object does not delay work on another.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use tokio::sync::{Mutex, OwnedMutexGuard};

/// One lock for each key that is being held or waited for.
#[derive(Debug, Default)]
pub struct KeyedLocks(parking_lot::Mutex<BTreeMap<String, Weak<Mutex<()>>>>);

impl KeyedLocks {
    pub async fn lock(&self, key: &str) -> OwnedMutexGuard<()> {
        self.get(key).lock_owned().await
    }

    /// Returns `None` if the lock is taken.
    pub fn try_lock(&self, key: &str) -> Option<OwnedMutexGuard<()>> {
        self.get(key).try_lock_owned().ok()
    }

    /// Returns `true` if nobody holds or waits for any of the locks.
    pub fn is_idle(&self) -> bool {
        self.0.lock().values().all(|lock| lock.strong_count() == 0)
    }

    fn get(&self, key: &str) -> Arc<Mutex<()>> {
        let mut all = self.0.lock();
        all.retain(|_, lock| lock.strong_count() > 0);
        let lock = all.get(key).and_then(Weak::upgrade).unwrap_or_default();
        all.insert(key.to_owned(), Arc::downgrade(&lock));
        lock
    }
}
