//! Persists netd's requests in a state file, so that a restarted netd can replay them.
//!
//! The file is either replaced as a whole or appended to with a single write. A torn frame at its
//! end is ignored.

use std::fs::{File, OpenOptions};
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use crate::proto::{Decoder, Frame};

/// The state file of one run directory.
#[derive(Debug)]
pub(crate) struct Journal {
    path: PathBuf,
    /// `None` after an error, so that the next request rewrites the whole file.
    file: Option<File>,
    written: u64,
    appended: u64,
}

impl Journal {
    pub(crate) fn new(dir: &Path) -> Self {
        Self { path: dir.join(FILE), file: None, written: 0, appended: 0 }
    }

    /// Passes all frames to `each` in order, and stops silently at the first unreadable one.
    pub(crate) async fn replay(&self, mut each: impl AsyncFnMut(Frame)) -> io::Result<()> {
        let mut file = match File::open(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            file => file?,
        };
        let mut decoder = Decoder::default();
        let mut buffer = vec![0; READ_BYTES];
        loop {
            let length = file.read(&mut buffer)?;
            if length == 0 {
                return Ok(());
            }
            decoder.push(&buffer[..length]);
            loop {
                match decoder.next_frame() {
                    Ok(Some(frame)) => each(frame).await,
                    Ok(None) => break,
                    Err(_) => return Ok(()),
                }
            }
        }
    }

    /// Returns `true` if there is no file, or if enough has been appended to make compacting it
    /// worthwhile.
    pub(crate) fn needs_rewrite(&self) -> bool {
        self.file.is_none() || self.appended > self.written.max(APPENDED_BYTES_MIN)
    }

    pub(crate) fn append(&mut self, frames: &[u8]) {
        let Some(file) = &mut self.file else { return };
        match file.write_all(frames) {
            Ok(()) => self.appended += frames.len() as u64,
            Err(_) => self.file = None,
        }
    }

    /// Replaces the file.
    pub(crate) fn rewrite(&mut self, frames: impl Iterator<Item = Vec<u8>>) -> io::Result<()> {
        self.file = None;
        let fresh = self.path.with_extension(format!("new-{}", std::process::id()));
        let open =
            OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&fresh);
        let mut writer = BufWriter::with_capacity(READ_BYTES, open?);
        let mut written = 0;
        for frame in frames {
            written += frame.len() as u64;
            writer.write_all(&frame)?;
        }
        let file = writer.into_inner().map_err(io::IntoInnerError::into_error)?;
        std::fs::rename(&fresh, &self.path)?;
        self.file = Some(file);
        self.written = written;
        self.appended = 0;
        Ok(())
    }

    pub(crate) fn remove(&mut self) {
        self.file = None;
        // It may never have been written.
        let _ = std::fs::remove_file(&self.path);
    }
}

const FILE: &str = "netd.state";
const READ_BYTES: usize = 64 * 1024;
const APPENDED_BYTES_MIN: u64 = 1024 * 1024;
