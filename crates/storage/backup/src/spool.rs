//! Holds the blocks that change during a backup, until their chunks are uploaded.
//!
//! They go to a temporary file. A full disk is when a backup is needed most, so they go to memory
//! if that file cannot be written.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

const MEMORY_BYTES_MAX: usize = 256 * 1024 * 1024;

pub(crate) struct Spool<'a> {
    dir: &'a Path,
    file: Option<File>,
    file_bytes: u64,
    memory_bytes: usize,
}

/// A run of blocks in a [`Spool`].
pub(crate) enum Spooled {
    File { offset: u64, length: usize },
    Memory(Vec<u8>),
}

impl<'a> Spool<'a> {
    pub(crate) fn new(dir: &'a Path) -> Self {
        Self { dir, file: None, file_bytes: 0, memory_bytes: 0 }
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::new(self.dir);
    }

    pub(crate) fn add(&mut self, bytes: &[u8]) -> io::Result<Spooled> {
        self.add_to_file(bytes).or_else(|error| {
            self.memory_bytes += bytes.len();
            if self.memory_bytes > MEMORY_BYTES_MAX {
                let problem = "the node does not have enough disk space for data that changes \
                               during the backup";
                return Err(io::Error::other(format!("{problem}: {error}")));
            }
            Ok(Spooled::Memory(bytes.to_vec()))
        })
    }

    /// Copies the blocks to the start of `dest`.
    pub(crate) fn read(&self, spooled: &Spooled, dest: &mut [u8]) -> io::Result<()> {
        match spooled {
            Spooled::File { offset, length } => {
                let file = self.file.as_ref().ok_or(io::ErrorKind::NotFound)?;
                file.read_exact_at(&mut dest[..*length], *offset)
            }
            Spooled::Memory(bytes) => {
                dest[..bytes.len()].copy_from_slice(bytes);
                Ok(())
            }
        }
    }

    fn add_to_file(&mut self, bytes: &[u8]) -> io::Result<Spooled> {
        if replication::free_bytes(self.dir)? < bytes.len() as u64 {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let file = self.file.take().map_or_else(|| tempfile::tempfile_in(self.dir), Ok)?;
        let offset = self.file_bytes;
        self.file.insert(file).write_all_at(bytes, offset)?;
        self.file_bytes += bytes.len() as u64;
        Ok(Spooled::File { offset, length: bytes.len() })
    }
}
