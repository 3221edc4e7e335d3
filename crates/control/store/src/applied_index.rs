//! Persists the last applied index in the file `applied`, so that a restarted manager never serves
//! an older state than it did before.
//!
//! An entry is recorded before it becomes visible. Only the state machine's thread waits for that,
//! never Raft's. A daemon crash loses nothing, and a host crash at most what was written since the
//! last [`AppliedIndex::sync`].

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use crate::codec;
use crate::disk::{Disk, DiskFile};
use crate::raft_types::LogId;

/// The record; clones share it.
#[derive(Clone)]
pub(crate) struct AppliedIndex(Arc<Inner>);

struct Inner {
    /// `None` if the disk had no space for the file. The copy then needs a leader to catch up.
    file: Option<Arc<dyn DiskFile>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    is_caught_up: bool,
    index: u64,
    unsynced: bool,
}

impl AppliedIndex {
    /// Opens or creates the file, and returns the last entry that was served. The copy is caught up
    /// if the log, which ends before `end`, still has that entry. A power failure may have lost
    /// entries here that the others had confirmed.
    pub(crate) fn open(disk: &dyn Disk, end: u64) -> (Self, Option<LogId>) {
        let (file, found) = match disk.open(FILE) {
            Ok(file) => {
                let found = read(&*file);
                (Some(file), found)
            }
            Err(_) => (create(disk), None),
        };
        let is_caught_up = found.is_some_and(|shown| shown.index < end);
        let state = State { is_caught_up, ..State::default() };
        (Self(Arc::new(Inner { file, state: Mutex::new(state) })), found)
    }

    /// `true` if this copy has everything that the manager ever served. It is `false` while a new
    /// manager receives its first entries, and after starting from files without this record.
    pub(crate) fn is_caught_up(&self) -> bool {
        self.state().is_caught_up
    }

    /// Marks the copy as caught up as of `applied`. Every entry is recorded from now on.
    pub(crate) fn set_caught_up(&self, applied: &LogId) {
        let mut state = self.state();
        if !state.is_caught_up {
            state.is_caught_up = true;
            self.write(&mut state, applied);
        }
    }

    /// Records an entry that is about to become visible.
    pub(crate) fn record(&self, id: &LogId) {
        let mut state = self.state();
        if state.is_caught_up {
            self.write(&mut state, id);
        }
    }

    /// `true` if there is something to [`Self::sync`].
    pub(crate) fn is_unsynced(&self) -> bool {
        self.state().unsynced
    }

    /// Makes the record durable; it blocks.
    pub(crate) fn sync(&self) {
        let unsynced = std::mem::take(&mut self.state().unsynced);
        if let Some(file) = self.0.file.as_ref().filter(|_| unsynced)
            && let Err(error) = file.sync()
        {
            tracing::warn!(%error, "cannot sync the applied Raft index to disk");
        }
    }

    fn write(&self, state: &mut State, id: &LogId) {
        let Some(file) = self.0.file.as_ref().filter(|_| id.index > state.index) else { return };
        if let Err(error) = file.write_all_at(&encode(id), 0) {
            tracing::warn!(%error, "cannot write the applied Raft index");
        }
        state.index = id.index;
        state.unsynced = true;
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock()
    }
}

/// A full disk must not keep the store from being opened.
fn create(disk: &dyn Disk) -> Option<Arc<dyn DiskFile>> {
    let created = disk.create(FILE).and_then(|file| {
        file.write_all_at(&[0; RECORD_BYTES], 0)?;
        Ok(file)
    });
    match created {
        Ok(file) => Some(file),
        Err(error) => {
            tracing::warn!(%error, "cannot store the applied Raft index");
            None
        }
    }
}

fn encode(id: &LogId) -> [u8; RECORD_BYTES] {
    let mut record = [0; RECORD_BYTES];
    record[..8].copy_from_slice(MAGIC);
    record[8..32].copy_from_slice(&codec::encode_log_id(id));
    let checksum = crc32c::crc32c(&record[..32]);
    record[32..].copy_from_slice(&checksum.to_le_bytes());
    record
}

/// Returns `None` if the record is missing or damaged. A leader must then say what is committed.
fn read(file: &dyn DiskFile) -> Option<LogId> {
    let mut record = [0; RECORD_BYTES];
    let read: io::Result<()> = file.read_exact_at(&mut record, 0);
    let sound = read.is_ok()
        && record[..8] == *MAGIC
        && record[32..] == crc32c::crc32c(&record[..32]).to_le_bytes();
    sound.then(|| codec::decode_log_id(Bytes::copy_from_slice(&record[8..32])).ok())?
}

pub(crate) const FILE: &str = "applied";
const MAGIC: &[u8; 8] = b"shoalap1";
const RECORD_BYTES: usize = 36;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::faulty::FaultyDisk;
    use crate::raft_types::Leader;

    fn id(index: u64) -> LogId {
        LogId { leader_id: Leader { term: 3, node_id: 7 }, index }
    }

    #[test]
    fn the_index_is_recorded_only_once_caught_up() {
        let disk = FaultyDisk::new();
        let (progress, found) = AppliedIndex::open(&disk, 100);
        assert_eq!((found, progress.is_caught_up()), (None, false));
        progress.record(&id(4));
        assert_eq!(
            AppliedIndex::open(&disk, 100).1,
            None,
            "a part of the state was taken for all of it"
        );
        progress.set_caught_up(&id(5));
        assert_eq!(AppliedIndex::open(&disk, 100).1, Some(id(5)));
        progress.record(&id(9));
        progress.set_caught_up(&id(8));
        let (again, found) = AppliedIndex::open(&disk, 100);
        assert_eq!((found, again.is_caught_up()), (Some(id(9)), true));
        assert!(!AppliedIndex::open(&disk, 9).0.is_caught_up(), "the log has lost its end");
        progress.sync();
        disk.damage(FILE, 12);
        assert_eq!(AppliedIndex::open(&disk, 100).1, None);
    }

    #[test]
    fn a_full_disk_costs_the_record_and_nothing_else() {
        let disk = FaultyDisk::new();
        disk.set_capacity(Some(0));
        let (progress, found) = AppliedIndex::open(&disk, 100);
        progress.set_caught_up(&id(5));
        assert_eq!((found, progress.is_caught_up()), (None, true));
        progress.sync();
    }
}
