//! Records how far the log is synced, in the file `synced`.
//!
//! Without it, a damaged end of the log would look like a write that a crash interrupted. It is
//! written after every commit and before that is acknowledged, so it never exceeds the log. A power
//! failure can leave it behind by as much as was written since it was last synced.

use crate::disk::Disk;
use crate::record_file::{RecordFile, RecordKind};

pub(super) const KIND: RecordKind = RecordKind { name: "synced", magic: b"shoalse1" };

#[derive(Clone, Copy, Debug)]
pub(crate) struct SyncedEnd {
    pub(super) position: LogPosition,
    /// The index after the last entry. It reveals a lost segment if no later one has an entry.
    pub(super) entries_end: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LogPosition {
    pub(super) segment: u64,
    pub(super) offset: u64,
}

impl SyncedEnd {
    /// Returns `None` for the files of earlier releases.
    pub(super) fn read(disk: &dyn Disk) -> Option<Self> {
        let record: [u8; 24] = KIND.read(disk)?;
        let numbers: [[u8; 8]; 3] = record.as_chunks().0.try_into().ok()?;
        let [segment, offset, entries_end] = numbers.map(u64::from_be_bytes);
        Some(Self { position: LogPosition { segment, offset }, entries_end })
    }

    pub(super) fn write(self, file: &RecordFile) {
        let numbers = [self.position.segment, self.position.offset, self.entries_end];
        file.write(numbers.map(u64::to_be_bytes).as_flattened());
    }
}
