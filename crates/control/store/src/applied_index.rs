//! Persists the last applied index in the file `applied`, so that a restarted manager never serves
//! an older state than it did before.
//!
//! An entry is recorded before it becomes visible. Only the state machine's thread waits for that,
//! never Raft's. A daemon crash loses nothing, and a host crash at most what was written since the
//! file was last synced.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::codec;
use crate::disk::Disk;
use crate::raft_types::LogId;
use crate::record_file::{RecordFile, RecordKind};

pub(crate) const FILE: &str = "applied";
const KIND: RecordKind = RecordKind { name: FILE, magic: b"shoalap1" };

/// The record; clones share it.
#[derive(Clone)]
pub(crate) struct AppliedIndex(Arc<Inner>);

struct Inner {
    file: RecordFile,
    /// Every request reads this, so it must not be behind the lock.
    is_caught_up: AtomicBool,
    /// The recorded index. The lock is held during a write, which may hang.
    index: Mutex<u64>,
}

impl AppliedIndex {
    /// Opens or creates the file, and returns the last entry that was served. The copy is caught up
    /// if the log, which ends before `end`, still has that entry. A power failure may have lost
    /// entries here that the others had confirmed.
    pub(crate) fn open(disk: &dyn Disk, end: u64) -> (Self, Option<LogId>) {
        let found = read(disk);
        let is_caught_up = found.is_some_and(|shown| shown.index < end);
        // Replaying the log must not move the record back.
        let index = found.filter(|_| is_caught_up).map_or(0, |shown| shown.index);
        let inner = Inner {
            file: RecordFile::open(disk, KIND),
            is_caught_up: AtomicBool::new(is_caught_up),
            index: Mutex::new(index),
        };
        (Self(Arc::new(inner)), found)
    }

    /// `true` if this copy has everything that the manager ever served. It is `false` while a new
    /// manager receives its first entries, and after starting from files without this record.
    pub(crate) fn is_caught_up(&self) -> bool {
        self.0.is_caught_up.load(Ordering::Acquire)
    }

    /// Marks the copy as caught up as of `applied`. Every entry is recorded from now on.
    pub(crate) fn set_caught_up(&self, applied: &LogId) {
        let mut index = self.0.index.lock();
        if !self.is_caught_up() {
            self.write(&mut index, applied);
            self.0.is_caught_up.store(true, Ordering::Release);
        }
    }

    /// Records an entry that is about to become visible.
    pub(crate) fn record(&self, id: &LogId) {
        let mut index = self.0.index.lock();
        if self.is_caught_up() {
            self.write(&mut index, id);
        }
    }

    /// The file, which its owner should sync from time to time.
    pub(crate) fn file(&self) -> &RecordFile {
        &self.0.file
    }

    fn write(&self, index: &mut u64, id: &LogId) {
        if id.index > *index {
            self.0.file.write(&codec::encode_log_id(id));
            *index = id.index;
        }
    }
}

/// Returns `None` if the record is missing or damaged. A leader must then say what is committed.
pub(crate) fn read(disk: &dyn Disk) -> Option<LogId> {
    codec::decode_log_id(Bytes::copy_from_slice(&KIND.read::<24>(disk)?)).ok()
}

pub(crate) fn exists(disk: &dyn Disk) -> bool {
    disk.open(FILE).is_ok()
}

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
        progress.file().sync();
        disk.damage(FILE, 12);
        assert_eq!(AppliedIndex::open(&disk, 100).1, None);
    }

    #[test]
    fn a_reader_does_not_wait_for_a_write() {
        let (progress, _) = AppliedIndex::open(&FaultyDisk::new(), 100);
        progress.set_caught_up(&id(5));

        let _hanging_write = progress.0.index.lock();
        assert!(progress.is_caught_up());
    }

    #[test]
    fn a_full_disk_costs_the_record_and_nothing_else() {
        let disk = FaultyDisk::new();
        disk.set_capacity(Some(0));
        let (progress, found) = AppliedIndex::open(&disk, 100);
        progress.set_caught_up(&id(5));
        assert_eq!((found, progress.is_caught_up()), (None, true));
        progress.file().sync();
    }
}
