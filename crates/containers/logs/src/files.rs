//! Opens a container's log files in order, even while the shim rotates them, and reads them in
//! blocks of whole lines.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use interfaces::runtime::LogLine;
use shim::logfile::{FILES_MAX, file_path};

use crate::selector::parse_line;

/// More than the longest encoded line, so a full block without a newline is damaged.
pub(crate) const BLOCK_BYTES: usize = 128 * 1024;

#[derive(Debug)]
pub(crate) struct OpenFile {
    file: File,
    pub(crate) inode: u64,
}

impl OpenFile {
    fn open(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let inode = file.metadata()?.ino();
        Ok(Self { file, inode })
    }

    pub(crate) fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    /// Reads up to one block from this offset, and no further than `end`.
    pub(crate) fn read<'a>(
        &self,
        offset: u64,
        end: u64,
        buffer: &'a mut Vec<u8>,
    ) -> io::Result<&'a [u8]> {
        let length = end.saturating_sub(offset).min(BLOCK_BYTES as u64) as usize;
        if buffer.len() < length {
            buffer.resize(length, 0);
        }
        let count = self.file.read_at(&mut buffer[..length], offset)?;
        Ok(&buffer[..count])
    }

    /// Returns the first sound line in the block at this offset, and the offset that follows it.
    pub(crate) fn first_line_from(&self, offset: u64) -> io::Result<Option<(u64, LogLine)>> {
        let mut buffer = Vec::new();
        let block = self.read(offset, self.len()?, &mut buffer)?;
        let mut all = lines(block);
        Ok(all.find_map(|(at, line)| Some((offset + (at + line.len()) as u64, parse_line(line)?))))
    }
}

/// Splits a block into its whole lines, each with its offset and its newline.
pub(crate) fn lines(block: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    let mut next = 0;
    memchr::memchr_iter(b'\n', block).map(move |end| {
        let start = std::mem::replace(&mut next, end + 1);
        (start, &block[start..=end])
    })
}

/// Leaves out a line that isn't complete yet.
pub(crate) fn whole_lines(block: &[u8]) -> &[u8] {
    match memchr::memrchr(b'\n', block) {
        Some(end) => &block[..=end],
        None if block.len() == BLOCK_BYTES => block,
        None => &[],
    }
}

/// Opens all files, oldest first.
pub(crate) fn open_all(path: &Path) -> io::Result<VecDeque<OpenFile>> {
    open_newer_than(path, None)
}

/// Opens the files that are newer than the one with the inode `known`, oldest first.
///
/// The shim may rotate any number of times meanwhile, so a file's number says nothing about its
/// order. Instead, each file is found as the neighbour of the next newer one, and counts only if
/// that one has not moved in the meantime. Files only move to higher numbers, which bounds the
/// loop.
pub(crate) fn open_newer_than(path: &Path, known: Option<u64>) -> io::Result<VecDeque<OpenFile>> {
    let mut files = VecDeque::new();
    // The current file is briefly missing at the end of each rotation.
    let mut next = open_first(path, &[0, 1, 0, 1])?;
    while let Some((mut age, file)) = next.take() {
        let inode = file.inode;
        if Some(inode) == known {
            break;
        }
        files.push_front(file);
        while age < FILES_MAX {
            // A rotation renames the oldest file first, so it leaves a gap of one number.
            let older = open_first(path, &[age + 1, age + 2])?;
            if inode_of(&file_path(path, age))? == Some(inode) {
                next = older;
                break;
            }
            age += 1;
        }
    }
    Ok(files)
}

/// Opens the first of the files with these numbers that exists.
fn open_first(path: &Path, ages: &[u32]) -> io::Result<Option<(u32, OpenFile)>> {
    for &age in ages {
        match OpenFile::open(&file_path(path, age)) {
            Ok(file) => return Ok(Some((age, file))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

pub(crate) fn inode_of(path: &Path) -> io::Result<Option<u64>> {
    match std::fs::metadata(path) {
        Ok(metadata) => Ok(Some(metadata.ino())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use shim::logfile::{LogWriter, OutputStream};

    use super::*;

    #[test]
    fn files_are_opened_in_order_while_the_log_rotates_quickly() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("output.log");
        let mut writer = LogWriter::open(&path, 4096, 30).unwrap();
        // Each line fills a file.
        let writing = std::thread::spawn(move || {
            for number in 0..3000 {
                writer.push(OutputStream::Stdout, format!("{number:3000}\n").as_bytes(), 0);
            }
        });
        while !writing.is_finished() {
            let numbers: Vec<u32> = open_all(&path)
                .unwrap()
                .iter()
                .filter_map(|file| file.first_line_from(0).unwrap().map(|(_, line)| line))
                .map(|line| std::str::from_utf8(&line.data).unwrap().trim().parse().unwrap())
                .collect();
            assert!(numbers.is_sorted_by(|older, newer| older + 1 == *newer), "{numbers:?}");
        }
        writing.join().unwrap();
        assert_eq!(open_all(&path).unwrap().len(), 30);
    }
}
