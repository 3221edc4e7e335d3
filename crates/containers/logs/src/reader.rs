//! Reads a container's log files, even while the shim writes and rotates them.
//!
//! The reader returns each selected line once, oldest first, and a mark wherever lines are missing.
//! A file that is rotated away stays open, so it is still read to its end.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};

use base::Timestamp;
use interfaces::runtime::{LogLine, LogOptions};
use shim::log_losses::{LogLosses, dropped_text};

use crate::files::{OpenFile, inode_of, open_all, open_newer_than, whole_lines};
use crate::pattern::LogPattern;
use crate::seek::{Position, find_tail, find_time};
use crate::selector::{Gap, LineSelector, NANOS_PER_MILLI, Selected};

/// A position in a container's log.
#[derive(Debug)]
pub(crate) struct LogReader {
    path: PathBuf,
    /// Files still to be read, oldest first; the last one may be growing.
    files: VecDeque<OpenFile>,
    /// In the first of them.
    offset: u64,
    /// The file after which others may have been rotated out unread.
    overtaken: Option<u64>,
    selector: LineSelector,
    buffer: Vec<u8>,
    tail: Option<(Timestamp, u64)>,
    /// How many files the log has had up to the newest one that is open.
    files_seen: u64,
}

/// Whether the shim may still write to the log.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Writer {
    Running,
    Gone,
}

impl LogReader {
    /// Opens the log at `path` and its rotated files. Missing files only mean that nothing was
    /// logged yet.
    pub(crate) fn open(path: &Path, options: &LogOptions) -> io::Result<Self> {
        let pattern = options.grep.as_deref().map(LogPattern::new).transpose();
        let mut selector = LineSelector::new(pattern.map_err(io::Error::other)?, options);
        let mut files = open_all(path)?;
        let rotated = LogLosses::of(path).rotated;
        let files_seen = rotated + files.len() as u64;

        let first = find_time(&files, selector.since_ns())?;
        let (start, tail_lines) = match options.tail {
            Some(count) => find_tail(&files, first, &selector, count)?,
            None => (first, 0),
        };
        let wants_more = options.tail.is_none_or(|count| tail_lines < count);
        if rotated > 0 && wants_more && first == Position::default() {
            selector.note_gap(Gap::Rotated);
        }

        files.drain(..start.file);
        let first =
            files.front().filter(|_| tail_lines > 0).map(|it| it.first_line_from(start.offset));
        let first = first.transpose()?.flatten();
        let tail = first.map(|(_, line)| (Timestamp(line.at_ns / NANOS_PER_MILLI), tail_lines));
        Ok(Self {
            path: path.to_owned(),
            files,
            offset: start.offset,
            overtaken: None,
            selector,
            buffer: Vec::new(),
            tail,
            files_seen,
        })
    }

    /// The time of the first line that was found for `tail`, and the number of those lines.
    pub(crate) const fn tail(&self) -> Option<(Timestamp, u64)> {
        self.tail
    }

    /// Returns the lines of the next block that has any, or none if there are no new ones.
    pub(crate) fn next_batch(&mut self) -> io::Result<Vec<LogLine>> {
        let mut batch = Vec::new();
        while batch.is_empty() && !self.has_ended() {
            let Some(file) = self.files.front() else {
                self.files = open_all(&self.path)?;
                self.files_seen = LogLosses::of(&self.path).rotated + self.files.len() as u64;
                if self.files.is_empty() {
                    break;
                }
                continue;
            };

            let rest = file.read(self.offset, file.len()?, &mut self.buffer)?;
            let block = whole_lines(rest);
            if !block.is_empty() {
                self.offset += block.len() as u64;
                self.selector.select(block, &mut batch);
            } else if self.files.len() > 1 {
                if !rest.is_empty() {
                    self.selector.note_gap(Gap::Damaged);
                }
                if self.overtaken.take_if(|inode| *inode == file.inode).is_some() {
                    self.selector.note_gap(Gap::Overtaken);
                }
                self.files.pop_front();
                self.offset = 0;
            } else if !self.follow_rotation()? {
                break;
            }
        }
        Ok(without_offsets(batch))
    }

    /// Returns `true` once `until` has been reached.
    pub(crate) const fn has_ended(&self) -> bool {
        self.selector.has_ended()
    }

    /// Returns what was held back for the next line, and marks what is missing at the end.
    pub(crate) fn finish(mut self, writer: Writer) -> io::Result<Vec<LogLine>> {
        let length = self.files.front().map(OpenFile::len).transpose()?.unwrap_or_default();
        if writer == Writer::Gone && !self.has_ended() && self.offset < length {
            self.selector.note_gap(Gap::Damaged);
        }
        let mut batch = Vec::new();
        self.selector.finish(&mut batch);

        let mut batch = without_offsets(batch);
        let dropped = LogLosses::of(&self.path).dropped;
        if dropped > 0 && !self.has_ended() {
            batch.push(self.selector.final_mark(dropped_text(dropped)));
        }
        Ok(batch)
    }

    /// Called at the end of the newest known file. Returns whether there are newer files now.
    fn follow_rotation(&mut self) -> io::Result<bool> {
        let Some(last) = self.files.back().map(|file| file.inode) else { return Ok(false) };
        if inode_of(&self.path)?.is_none_or(|inode| inode == last) {
            return Ok(false);
        }
        let files = open_newer_than(&self.path, Some(last))?;
        let rotated = LogLosses::of(&self.path).rotated;
        if !files.is_empty() {
            self.overtaken = (rotated > self.files_seen).then_some(last);
            self.files_seen = self.files_seen.max(rotated) + files.len() as u64;
        }
        // The open file stays first, because lines added to it since the last read are older.
        let newer = !files.is_empty();
        self.files.extend(files);
        Ok(newer)
    }
}

fn without_offsets(batch: Vec<Selected>) -> Vec<LogLine> {
    batch.into_iter().map(|(_, line)| line).collect()
}

#[cfg(test)]
mod tests;
