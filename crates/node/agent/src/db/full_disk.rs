//! A task database whose disk a test can fill.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use redb::backends::InMemoryBackend;
use redb::{BackendError, Database, StorageBackend};

use super::TaskDb;

/// Once the flag is set, one write fails. The next one succeeds, in a new file at `path`.
pub(crate) fn open(path: &Path) -> (Arc<TaskDb>, Arc<AtomicBool>) {
    let is_full = Arc::new(AtomicBool::new(false));
    let disk = Disk { memory: InMemoryBackend::new(), is_full: Arc::clone(&is_full) };
    let db = Database::builder().create_with_backend(disk).unwrap();
    (Arc::new(TaskDb::prepare(db, path).unwrap()), is_full)
}

#[derive(Debug)]
struct Disk {
    memory: InMemoryBackend,
    is_full: Arc<AtomicBool>,
}

impl StorageBackend for Disk {
    fn len(&self) -> Result<u64, BackendError> {
        StorageBackend::len(&self.memory)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        StorageBackend::read(&self.memory, offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        StorageBackend::set_len(&self.memory, len)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        StorageBackend::sync_data(&self.memory)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        match self.is_full.load(Ordering::SeqCst) {
            true => Err(BackendError::Io(io::ErrorKind::StorageFull.into())),
            false => StorageBackend::write(&self.memory, offset, data),
        }
    }
}
