//! A file with one small, checksummed record that is overwritten in place and synced later.
//!
//! The record fits in a sector, so a crash leaves either version. A failure to write it only loses
//! information, and never stops the store.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::disk::{Disk, DiskFile};

/// The name and the first bytes of one such file.
#[derive(Clone, Copy)]
pub(crate) struct RecordKind {
    pub(crate) name: &'static str,
    pub(crate) magic: &'static [u8; 8],
}

impl RecordKind {
    /// Returns `None` if the record is missing or damaged.
    pub(crate) fn read<const N: usize>(self, disk: &dyn Disk) -> Option<[u8; N]> {
        let mut record = vec![0; self.magic.len() + N + size_of::<u32>()];
        disk.open(self.name).and_then(|file| file.read_exact_at(&mut record, 0)).ok()?;

        let value: [u8; N] = *record[self.magic.len()..].first_chunk()?;
        (self.encode(&value) == record).then_some(value)
    }

    fn encode(self, value: &[u8]) -> Vec<u8> {
        let mut record = [self.magic, value].concat();
        record.extend(crc32c::crc32c(&record).to_le_bytes());
        record
    }

    /// Opens the file, or creates it without a valid record.
    fn open(self, disk: &dyn Disk) -> Option<Arc<dyn DiskFile>> {
        let opened = disk.open(self.name).or_else(|_| {
            // This allocates the block, so that later writes succeed on a full disk.
            let file = disk.create(self.name)?;
            file.write_all_at(&[0], 0).map(|()| file)
        });
        opened
            .inspect_err(|error| tracing::warn!(%error, self.name, "cannot create a Raft file"))
            .ok()
    }
}

pub(crate) struct RecordFile {
    kind: RecordKind,
    state: Mutex<State>,
    is_unsynced: AtomicBool,
}

#[derive(Default)]
struct State {
    /// `None` if the disk had no space for the file, which must not keep the store from opening.
    file: Option<Arc<dyn DiskFile>>,
    /// The last record that was written to it, if any.
    record: Vec<u8>,
}

impl RecordFile {
    pub(crate) fn open(disk: &dyn Disk, kind: RecordKind) -> Self {
        let state = Mutex::new(State { file: kind.open(disk), record: Vec::new() });
        Self { kind, state, is_unsynced: AtomicBool::new(false) }
    }

    pub(crate) fn write(&self, value: &[u8]) {
        let mut state = self.state.lock();
        if state.file.is_some() {
            state.record = self.kind.encode(value);
            self.write_record(&state);
        }
    }

    /// Writes the record again if the file under its name doesn't have it, and returns `true` then.
    /// Someone has deleted or replaced that file, and probably others too. It blocks.
    pub(crate) fn restore(&self, disk: &dyn Disk) -> bool {
        let mut state = self.state.lock();
        let mut found = vec![0; state.record.len()];
        let read = |file: Arc<dyn DiskFile>| file.read_exact_at(&mut found, 0);
        if state.record.is_empty()
            || disk.open(self.kind.name).and_then(read).is_ok() && found == state.record
        {
            return false;
        }

        if let Some(file) = self.kind.open(disk) {
            state.file = Some(file);
            self.write_record(&state);
        }
        true
    }

    fn write_record(&self, state: &State) {
        if let Some(Err(error)) = state.file.as_ref().map(|it| it.write_all_at(&state.record, 0)) {
            tracing::warn!(%error, self.kind.name, "cannot write a Raft file");
        }
        self.is_unsynced.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_unsynced(&self) -> bool {
        self.is_unsynced.load(Ordering::Relaxed)
    }

    /// Makes the record durable. It blocks.
    pub(crate) fn sync(&self) {
        let file = self.state.lock().file.clone();
        if let Some(file) = file
            && self.is_unsynced.swap(false, Ordering::Relaxed)
            && let Err(error) = file.sync()
        {
            tracing::warn!(%error, self.kind.name, "cannot sync a Raft file");
        }
    }

    /// Syncs the record, and keeps a late call from touching the directory's next user.
    pub(crate) fn close(&self) {
        self.sync();
        *self.state.lock() = State::default();
    }
}
