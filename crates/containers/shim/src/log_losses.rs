//! Records which lines a container's log lacks, in a small file beside it.
//!
//! The file is written once at the start and then overwritten in place, which also works on a full
//! disk.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogLosses {
    /// The lines that were dropped after the last one in the log.
    pub dropped: u64,
    /// The files that rotation has deleted.
    pub rotated: u64,
}

/// The writer's handle on the record. A log works without one.
#[derive(Debug)]
pub(crate) struct LossRecord {
    file: Option<File>,
    losses: LogLosses,
}

impl LogLosses {
    /// The log of release 0.5 has no record, and so no known losses.
    #[must_use]
    pub fn of(log: &Path) -> Self {
        let bytes = std::fs::read(record_path(log)).unwrap_or_default();
        match bytes.as_chunks().0 {
            [dropped, rotated, ..] => Self {
                dropped: u64::from_le_bytes(*dropped),
                rotated: u64::from_le_bytes(*rotated),
            },
            _ => Self::default(),
        }
    }
}

impl LossRecord {
    pub(crate) fn open(log: &Path) -> Self {
        let losses = LogLosses::of(log);
        let mut options = OpenOptions::new();
        let file = options.create(true).write(true).mode(0o640).open(record_path(log)).ok();
        let record = Self { file, losses };
        let _ = record.save();
        record
    }

    pub(crate) fn dropped(&self) -> u64 {
        self.losses.dropped
    }

    pub(crate) fn update(&mut self, change: impl FnOnce(&mut LogLosses)) {
        change(&mut self.losses);
        let _ = self.save();
    }

    fn save(&self) -> io::Result<()> {
        let bytes = [self.losses.dropped, self.losses.rotated].map(u64::to_le_bytes);
        self.file.as_ref().map_or(Ok(()), |file| file.write_all_at(bytes.as_flattened(), 0))
    }
}

/// The text that stands in for dropped lines.
#[must_use]
pub fn dropped_text(lines: u64) -> String {
    let lines = if lines == 1 { "1 line was".to_owned() } else { format!("{lines} lines were") };
    format!("shoal: {lines} dropped here, because the disk was full or failing\n")
}

/// Its name doesn't start with the log's, or a collector might take it for a rotated file.
#[must_use]
pub fn record_path(log: &Path) -> PathBuf {
    log.with_file_name("log-losses")
}
