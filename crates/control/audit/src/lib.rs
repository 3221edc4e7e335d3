//! A manager's copy of the audit trail: files of JSON lines, by class and day.
//!
//! Only one run of one manager appends new records to a file, and the other managers mirror it by
//! its length. So copies never conflict, and the trail needs no quorum. Every manager also derives
//! its own record of each change from the log, and a reader drops the duplicates.
//!
//! The methods that touch files block.

mod files;
mod query;
#[cfg(test)]
mod tests;
mod writer;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use base::{IdGenerator, Millis, Timestamp};
use parking_lot::Mutex;
use tokio::sync::Notify;
use types::audit::{AuditClass, AuditRecord};

pub use crate::files::{FileName, Listing, kept_files};
pub use crate::query::Found;
use crate::writer::{Position, Writer};

/// While the disk hangs or is full, this many records of each class wait in memory.
const QUEUE_MAX: usize = 20_000;

/// Clones share their state.
#[derive(Clone)]
pub struct AuditTrail(Arc<Shared>);

struct Shared {
    dir: PathBuf,
    resumed: Position,
    queue: Mutex<Queue>,
    has_records: Notify,
    /// Whoever changes a file holds this.
    writer: Mutex<Writer>,
}

#[derive(Default)]
struct Queue {
    /// By class.
    records: [Vec<AuditRecord>; AuditClass::ALL.len()],
    dropped: u64,
}

impl AuditTrail {
    /// The directory is created with the first record.
    #[must_use]
    pub fn new(dir: PathBuf, ids: IdGenerator) -> Self {
        let writer = Mutex::new(Writer::new(dir.clone(), ids));
        Self(Arc::new(Shared {
            resumed: Position::read(&dir),
            dir,
            queue: Mutex::default(),
            has_records: Notify::new(),
            writer,
        }))
    }

    /// Queues a record for [`Self::flush`], and never waits.
    pub fn add(&self, record: AuditRecord) {
        if self.0.resumed.has_passed(&record) {
            return;
        }
        let mut queue = self.0.queue.lock();
        let waiting = &mut queue.records[record.class as usize];
        match waiting.len() < QUEUE_MAX {
            true => waiting.push(record),
            false => queue.dropped += 1,
        }
        self.0.has_records.notify_one();
    }

    pub async fn wait_for_records(&self) {
        self.0.has_records.notified().await;
    }

    /// How many records have found the queue full since the last call.
    #[must_use]
    pub fn take_dropped(&self) -> u64 {
        std::mem::take(&mut self.0.queue.lock().dropped)
    }

    /// Writes the queued records to the disk. After an error they are still queued.
    pub fn flush(&self) -> io::Result<()> {
        let mut writer = self.0.writer.lock();
        for class in AuditClass::ALL.map(|class| class as usize) {
            let records = self.0.queue.lock().records[class].clone();
            writer.write(&records)?;
            self.0.queue.lock().records[class].drain(..records.len());
        }
        Ok(())
    }

    pub fn list(&self) -> io::Result<Listing> {
        files::list(&self.0.dir)
    }

    /// Returns a part of a file, for another manager.
    pub fn read(&self, name: &FileName, offset: u64) -> io::Result<Vec<u8>> {
        files::read_part(&name.path_in(&self.0.dir), offset)
    }

    /// Extends the copy of another manager's file, unless it no longer ends at `offset`.
    pub fn mirror(&self, name: &FileName, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let _writer = self.0.writer.lock();
        files::append_at(&name.path_in(&self.0.dir), offset, bytes).map(drop)
    }

    /// Deletes the files that are too old, or beyond their class's share of the disk.
    pub fn prune(&self, now: Timestamp, retention: Millis) -> io::Result<()> {
        let _writer = self.0.writer.lock();
        let all = self.list()?;
        let kept = kept_files(&all, now, retention);
        let mut expired = all.keys().filter(|name| !kept.contains_key(name));
        expired.try_for_each(|name| std::fs::remove_file(name.path_in(&self.0.dir)))
    }

    /// Returns the last `count` records that are wanted, between two times.
    pub fn find(
        &self,
        times: std::ops::RangeInclusive<Timestamp>,
        count: usize,
        is_wanted: impl Fn(&AuditRecord) -> bool,
    ) -> io::Result<Found> {
        query::find(&self.0.dir, times, count, is_wanted)
    }
}
