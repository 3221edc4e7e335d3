//! Reads a container's log files, even while the shim writes and rotates them.
//!
//! The reader implements `tail`, `since` and `until` across the current and the rotated files. It
//! returns each line once, oldest first. A file that is rotated away stays open, so it is still
//! read to its end.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use interfaces::runtime::{LogLine, LogOptions, LogStream};
use shim::logfile::{FILES_MAX, LogEntry, file_path};

/// A position in a container's log.
#[derive(Debug)]
pub(crate) struct LogReader {
    path: PathBuf,
    options: LogOptions,
    /// Files still to be read, oldest first; the last one may be growing.
    files: VecDeque<OpenFile>,
    /// The number of lines still to skip for `tail`.
    skip: u64,
    ended: bool,
}

#[derive(Debug)]
struct OpenFile {
    reader: BufReader<File>,
    inode: u64,
    /// The start of a line whose newline has not been written yet.
    partial: Vec<u8>,
}

impl LogReader {
    /// Opens the log at `path` and its rotated files. Missing files only mean that nothing was
    /// logged yet.
    pub(crate) fn open(path: &Path, options: LogOptions) -> io::Result<Self> {
        let mut files = open_all(path)?;
        let mut skip = 0;
        if let Some(tail) = options.tail {
            let mut counted = 0;
            let mut keep = 0;
            for file in files.iter_mut().rev() {
                keep += 1;
                counted += file.count_lines()?;
                if counted >= tail {
                    break;
                }
            }
            skip = counted.saturating_sub(tail);
            files.drain(..files.len() - keep);
        }
        Ok(Self { path: path.to_owned(), options, files, skip, ended: false })
    }

    /// Returns up to [`BATCH_LINES`] lines, or none if there are no new ones.
    pub(crate) fn next_batch(&mut self) -> io::Result<Vec<LogLine>> {
        let mut batch = Vec::new();
        while batch.len() < BATCH_LINES && !self.ended {
            let Some(file) = self.files.front_mut() else {
                self.files = open_all(&self.path)?;
                if self.files.is_empty() {
                    break;
                }
                continue;
            };
            match file.read_line()? {
                Some(line) => self.take(&line, &mut batch),
                None if self.files.len() > 1 => drop(self.files.pop_front()),
                None if self.follow_rotation()? => {}
                None => break,
            }
        }
        Ok(batch)
    }

    /// Returns `true` once `until` has been reached.
    pub(crate) fn has_ended(&self) -> bool {
        self.ended
    }

    fn take(&mut self, line: &[u8], batch: &mut Vec<LogLine>) {
        if self.skip > 0 {
            self.skip -= 1;
            return;
        }
        let Some(line) = parse_line(line) else { return };
        let millis = line.at_ns / 1_000_000;
        if self.options.since.is_some_and(|since| millis < since.0) {
            return;
        }
        if self.options.until.is_some_and(|until| millis > until.0) {
            self.ended = true;
            return;
        }
        batch.push(line);
    }

    /// Called at the end of the newest known file. Returns whether there are newer files now.
    fn follow_rotation(&mut self) -> io::Result<bool> {
        let Some(last) = self.files.back() else { return Ok(false) };
        if inode_of(&self.path)?.is_none_or(|inode| inode == last.inode) {
            return Ok(false);
        }
        let files = open_newer_than(&self.path, Some(last.inode))?;
        // The open file stays first, because lines added to it since the last read are older.
        let newer = !files.is_empty();
        self.files.extend(files);
        Ok(newer)
    }
}

impl OpenFile {
    fn open(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let inode = file.metadata()?.ino();
        Ok(Self { reader: BufReader::with_capacity(64 * 1024, file), inode, partial: Vec::new() })
    }

    /// Returns the next line with its newline, or `None` if it is not complete yet.
    fn read_line(&mut self) -> io::Result<Option<Vec<u8>>> {
        self.reader.read_until(b'\n', &mut self.partial)?;
        if !self.partial.ends_with(b"\n") {
            return Ok(None);
        }
        Ok(Some(std::mem::take(&mut self.partial)))
    }

    fn count_lines(&mut self) -> io::Result<u64> {
        let mut count = 0;
        loop {
            let bytes = self.reader.fill_buf()?;
            if bytes.is_empty() {
                break;
            }
            count += bytes.iter().filter(|byte| **byte == b'\n').count() as u64;
            let length = bytes.len();
            self.reader.consume(length);
        }
        self.reader.seek(SeekFrom::Start(0))?;
        Ok(count)
    }
}

/// Opens all files, oldest first.
fn open_all(path: &Path) -> io::Result<VecDeque<OpenFile>> {
    open_newer_than(path, None)
}

/// Opens the files that are newer than the one with the inode `known`, oldest first.
///
/// The shim may rotate any number of times meanwhile, so a file's number says nothing about its
/// order. Instead, each file is found as the neighbour of the next newer one, and counts only if
/// that one has not moved in the meantime. Files only move to higher numbers, which bounds the
/// loop.
fn open_newer_than(path: &Path, known: Option<u64>) -> io::Result<VecDeque<OpenFile>> {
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

fn inode_of(path: &Path) -> io::Result<Option<u64>> {
    match std::fs::metadata(path) {
        Ok(metadata) => Ok(Some(metadata.ino())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn parse_line(line: &[u8]) -> Option<LogLine> {
    let entry: LogEntry = serde_json::from_slice(line).ok()?;
    let stream = match entry.stream.as_str() {
        "stderr" => LogStream::Stderr,
        _ => LogStream::Stdout,
    };
    Some(LogLine {
        stream,
        at_ns: base::time::parse_rfc3339_ns(&entry.time)?,
        data: Bytes::from(entry.log),
    })
}

/// The most lines returned at once.
pub(crate) const BATCH_LINES: usize = 512;

/// How often a followed log is polled.
pub(crate) const FOLLOW_PERIOD: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use super::*;
    use shim::logfile::{LogWriter, OutputStream};

    #[test]
    fn a_gap_in_the_middle_of_a_rotation_hides_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("output.log");
        let mut writer = LogWriter::open(&path, 4096, 20).unwrap();
        let mut push = |from: u32, to: u32| {
            for number in from..to {
                writer.push(OutputStream::Stdout, format!("{number}\n").as_bytes(), 0);
            }
        };
        push(0, 50);
        let mut reader = LogReader::open(&path, LogOptions::default()).unwrap();
        let mut seen = reader.next_batch().unwrap().len();
        push(50, 400);
        // Simulates a rotation in progress: the third file is missing.
        std::fs::rename(file_path(&path, 2), dir.path().join("aside")).unwrap();
        assert!(file_path(&path, 3).exists());
        let all = open_all(&path).unwrap();
        let newest_two_and_older = all.len();
        std::fs::rename(dir.path().join("aside"), file_path(&path, 2)).unwrap();
        assert_eq!(open_all(&path).unwrap().len(), newest_two_and_older + 1);
        loop {
            let batch = reader.next_batch().unwrap();
            if batch.is_empty() {
                break;
            }
            seen += batch.len();
        }
        assert_eq!(seen, 400);
    }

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
                .iter_mut()
                .filter_map(|file| parse_line(&file.read_line().unwrap()?))
                .map(|line| std::str::from_utf8(&line.data).unwrap().trim().parse().unwrap())
                .collect();
            assert!(numbers.is_sorted_by(|older, newer| older + 1 == *newer), "{numbers:?}");
        }
        writing.join().unwrap();
        assert_eq!(open_all(&path).unwrap().len(), 30);
    }
}
