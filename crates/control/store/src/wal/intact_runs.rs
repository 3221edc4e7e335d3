//! Reads every entry that is still intact in a damaged log.

use bytes::Bytes;
use pki::DataKey;

use super::format::{Cipher, DATA_OFFSET, FrameError, Previous, Record};
use super::replay::{FrameReader, read_all, read_header};
use super::{WalError, sequence_of};
use crate::disk::Disk;

/// Returns runs of consecutive entries, in the order in which they were written. Between two runs,
/// records may be missing.
pub(crate) fn intact_runs(disk: &dyn Disk, key: &DataKey) -> Result<Vec<Vec<Bytes>>, WalError> {
    let names = disk.list().map_err(|source| WalError::io("list", disk.path(""), source))?;
    let mut runs = Runs::default();
    let mut previous_end = None;
    for name in names {
        let Some(sequence) = sequence_of(&name) else { continue };
        let opened = read_header(disk, &name, sequence).and_then(|header| {
            let bytes = disk.open(&name).and_then(|file| read_all(&*file));
            Ok((header, bytes.map_err(|source| WalError::io("read", disk.path(&name), source))?))
        });
        let (header, bytes) = match opened {
            Err(error) if error.is_damage() => continue,
            opened => opened?,
        };

        let continues = previous_end.is_some_and(|(before, end): (u64, u64)| {
            before + 1 == sequence && header.previous == Previous::ValidTo(end)
        });
        if !continues {
            runs.interrupt();
        }

        let cipher = Cipher::new(key, &header.salt);
        let mut frames = FrameReader::new(&cipher, &bytes);
        let mut valid_to = DATA_OFFSET;
        loop {
            match frames.next() {
                Ok((Ok(record), _)) => {
                    runs.add(record);
                    valid_to = frames.offset;
                }
                Ok((Err(error), _)) => return Err(WalError::newer(disk.path(&name), &error)),
                Err(FrameError::Key) => return Err(WalError::Key(disk.path(&name))),
                Err(FrameError::Invalid) if frames.skip_damage().is_some() => runs.interrupt(),
                Err(FrameError::Invalid) => break,
            }
        }
        previous_end = Some((sequence, valid_to));
    }

    runs.interrupt();
    Ok(runs.finished)
}

#[derive(Default)]
struct Runs {
    finished: Vec<Vec<Bytes>>,
    current: Vec<Bytes>,
    /// The index of the first entry in `current`.
    first: u64,
}

impl Runs {
    fn add(&mut self, record: Record) {
        match record {
            Record::Entry { index, bytes } => {
                if index != self.first + self.current.len() as u64 {
                    self.interrupt();
                    self.first = index;
                }
                self.current.push(bytes);
            }
            Record::Truncate { from } => {
                self.current.truncate(from.saturating_sub(self.first) as usize);
            }
            Record::Vote(_) | Record::Purge { .. } | Record::State { .. } => {}
        }
    }

    fn interrupt(&mut self) {
        self.first += self.current.len() as u64;
        if !self.current.is_empty() {
            self.finished.push(std::mem::take(&mut self.current));
        }
    }
}
