//! Appends this manager's own records to its files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use base::{IdGenerator, Timestamp};
use types::audit::{AuditClass, AuditRecord};

use crate::files::{FileName, append_at, day_of};

/// Files are deleted whole, so each is a small part of its class's share.
const FILE_BYTES_MAX: u64 = 4 << 20;
/// Has the log index and the time of the last change that is on the disk.
const POSITION_FILE: &str = "position";

/// Where the daemon's previous run has stopped.
pub(crate) struct Position {
    index: u64,
    time: u64,
}

impl Position {
    pub(crate) fn read(dir: &Path) -> Self {
        let text = fs::read(dir.join(POSITION_FILE)).unwrap_or_default();
        let (index, time) = serde_json::from_slice(&text).unwrap_or_default();
        Self { index, time }
    }

    /// A restart applies the log again. Without this, a daemon that keeps crashing would fill the
    /// trail with duplicates. A restored cluster reuses indexes, but at later times.
    pub(crate) fn has_passed(&self, record: &AuditRecord) -> bool {
        position_of(record).is_some_and(|(index, time)| index <= self.index && time <= self.time)
    }
}

pub(crate) struct Writer {
    dir: PathBuf,
    ids: IdGenerator,
    /// With the length that each should have.
    open: BTreeMap<AuditClass, (FileName, u64)>,
}

impl Writer {
    pub(crate) fn new(dir: PathBuf, ids: IdGenerator) -> Self {
        Self { dir, ids, open: BTreeMap::new() }
    }

    /// The records are of one class.
    pub(crate) fn write(&mut self, records: &[AuditRecord]) -> io::Result<()> {
        for same_day in records.chunk_by(|a, b| day_of(a.time) == day_of(b.time)) {
            let mut bytes = Vec::new();
            for record in same_day {
                serde_json::to_writer(&mut bytes, record)?;
                bytes.push(b'\n');
            }
            self.append(same_day[0].class, same_day[0].time, &bytes)?;
        }

        // The last entry may have more records, so only the entries before it are complete.
        if let Some((index, time)) = records.last().and_then(position_of) {
            let text = serde_json::to_vec(&(index.saturating_sub(1), time))?;
            fs::write(self.dir.join(POSITION_FILE), text)?;
        }
        Ok(())
    }

    fn append(&mut self, class: AuditClass, time: Timestamp, bytes: &[u8]) -> io::Result<()> {
        loop {
            // After an error, the file may end in half a line, and so isn't used again.
            let open = self.open.remove(&class);
            let open =
                open.filter(|(name, end)| name.day() == day_of(time) && *end < FILE_BYTES_MAX);
            let (name, end) = open.unwrap_or_else(|| {
                let random = self.ids.generate().as_u128() as u64;
                (FileName { start: time.0, class, random }, 0)
            });

            let path = name.path_in(&self.dir);
            match append_at(&path, end, bytes) {
                Ok(true) => {
                    self.open.insert(class, (name, end + bytes.len() as u64));
                    return Ok(());
                }
                Ok(false) => {}
                Err(error) => {
                    // Each retry on a full disk would leave another empty file.
                    if end == 0 {
                        let _ = fs::remove_file(path);
                    }
                    return Err(error);
                }
            }
        }
    }
}

/// The log index and the time of a change.
fn position_of(record: &AuditRecord) -> Option<(u64, u64)> {
    let (index, _) = record.id.split_once('.').filter(|_| record.class == AuditClass::Change)?;
    Some((index.parse().ok()?, record.time.0))
}
