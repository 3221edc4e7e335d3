//! Writes and rotates a container's log files, in the format of Docker's json-file driver.
//!
//! Writing never blocks the container, and the files never exceed `file_bytes × files` plus one
//! line. Lines that do not fit on a full disk are dropped, and a line with their number takes their
//! place once writing works again.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use base::time::format_rfc3339_ns;
use serde::{Deserialize, Serialize};

use crate::log_losses::{LossRecord, dropped_text};

/// One line of a log file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEntry {
    /// With its newline, when it had one.
    pub log: String,
    /// `stdout` or `stderr`.
    pub stream: String,
    /// RFC 3339 with nanoseconds, UTC.
    pub time: String,
    /// It stands in for lines that were dropped.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub gap: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutputStream {
    Stdout,
    Stderr,
}

impl OutputStream {
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Stdout => "stdout",
            Self::Stderr => "stderr",
        }
    }
}

/// Longer lines are split into parts, and only the last part has a newline.
pub const LINE_BYTES_MAX: usize = 16 * 1024;

/// The default size of a log file.
pub const FILE_BYTES_DEFAULT: u64 = 16 * 1024 * 1024;

/// The smallest allowed size of a log file.
pub const FILE_BYTES_MIN: u64 = 4 * 1024;

/// The largest number of log files per container.
pub const FILES_MAX: u32 = 100;

/// Returns the path of a rotated file. An `age` of 0 is the current file.
#[must_use]
pub fn file_path(current: &Path, age: u32) -> PathBuf {
    if age == 0 {
        return current.to_owned();
    }
    let mut name = current.as_os_str().to_owned();
    name.push(format!(".{age}"));
    PathBuf::from(name)
}

/// Writes a container's output to its log files.
#[derive(Debug)]
pub struct LogWriter {
    path: PathBuf,
    file: File,
    size: u64,
    file_bytes: u64,
    files: u32,
    /// The unfinished line of each stream.
    partial: [Vec<u8>; 2],
    out: Vec<u8>,
    losses: LossRecord,
    /// The encoded `attrs` field of every line, or nothing.
    attrs: String,
}

impl LogWriter {
    /// Appends to `path`. A limit of zero selects its default.
    pub fn open(path: &Path, file_bytes: u64, files: u32) -> io::Result<Self> {
        let file = open_append(path)?;
        let size = file.metadata()?.len();
        let file_bytes = match file_bytes {
            0 => FILE_BYTES_DEFAULT,
            bytes => bytes.max(FILE_BYTES_MIN),
        };
        Ok(Self {
            path: path.to_owned(),
            file,
            size,
            file_bytes,
            files: files.clamp(1, FILES_MAX),
            partial: [Vec::new(), Vec::new()],
            out: Vec::new(),
            losses: LossRecord::open(path),
            attrs: String::new(),
        })
    }

    /// Adds metadata to every line, for log collectors.
    #[must_use]
    pub fn with_attrs(mut self, attrs: &BTreeMap<String, String>) -> Self {
        if !attrs.is_empty() {
            self.attrs = format!("\"attrs\":{},", serde_json::json!(attrs));
        }
        self
    }

    /// Logs bytes that were read from `stream` at `now_ns`, counted from the Unix epoch.
    pub fn push(&mut self, stream: OutputStream, mut bytes: &[u8], now_ns: u64) {
        let time = format_rfc3339_ns(now_ns);
        while !bytes.is_empty() {
            let partial = &mut self.partial[stream as usize];
            let room = LINE_BYTES_MAX - partial.len();
            let window = &bytes[..bytes.len().min(room)];
            let newline = window.iter().position(|byte| *byte == b'\n');
            let (taken, rest) = bytes.split_at(newline.map_or(window.len(), |at| at + 1));
            partial.extend_from_slice(taken);
            bytes = rest;
            if newline.is_some() || partial.len() >= LINE_BYTES_MAX {
                self.end_line(stream, &time);
            }
        }
        self.flush(&time);
    }

    /// Writes the lines that have no newline yet, after the container has exited.
    pub fn finish(&mut self, now_ns: u64) {
        let time = format_rfc3339_ns(now_ns);
        for stream in [OutputStream::Stdout, OutputStream::Stderr] {
            if !self.partial[stream as usize].is_empty() {
                self.end_line(stream, &time);
            }
        }
        self.flush(&time);
        // The page cache keeps it; a crash of the machine may lose the last lines.
    }

    fn end_line(&mut self, stream: OutputStream, time: &str) {
        let mut line = std::mem::take(&mut self.partial[stream as usize]);
        let split = split_point(&line);
        let before = self.out.len();
        encode_line(&mut self.out, &line[..split], stream, &self.attrs, time);
        let added = (self.out.len() - before) as u64;
        // The lines before this one in `out` still go into the current file.
        if self.size + self.out.len() as u64 > self.file_bytes
            && self.size + before as u64 > 0
            && added > 0
        {
            let last = self.out.split_off(before);
            self.flush(time);
            self.rotate();
            self.out = last;
        }
        line.drain(..split);
        self.partial[stream as usize] = line;
    }

    fn flush(&mut self, time: &str) {
        let mut out = std::mem::take(&mut self.out);
        let written = if self.mark_gap(time) { self.append(&out) } else { 0 };
        let dropped = out[written..].iter().filter(|byte| **byte == b'\n').count() as u64;
        if dropped > 0 {
            self.losses.update(|losses| losses.dropped += dropped);
        }
        out.clear();
        self.out = out;
    }

    /// Returns `false` if lines have been dropped, and the log still doesn't say so.
    fn mark_gap(&mut self, time: &str) -> bool {
        if self.losses.dropped() == 0 {
            return true;
        }

        let mut line = Vec::new();
        let text = dropped_text(self.losses.dropped());
        encode_line(&mut line, text.as_bytes(), OutputStream::Stderr, &self.attrs, time);
        line.splice(line.len() - 2..line.len() - 2, *b",\"gap\":true");
        let is_written = self.append(&line) > 0;
        if is_written {
            self.losses.update(|losses| losses.dropped = 0);
        }
        is_written
    }

    /// Writes as many whole lines as fit, and returns their length.
    fn append(&mut self, lines: &[u8]) -> usize {
        let mut length = lines.len();
        if self.file.write_all(lines).is_err() {
            // A reader may already have the whole lines, and a torn one would spoil the next.
            let size = self.file.metadata().map_or(0, |metadata| metadata.len());
            let written = lines.get(..size.saturating_sub(self.size) as usize).unwrap_or_default();
            length = written.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
            let _ = self.file.set_len(self.size + length as u64);
        }
        self.size += length as u64;
        length
    }

    /// Renames each file to the next number, drops the oldest and starts a new one. If that fails,
    /// the current file keeps growing, and the next line tries again.
    fn rotate(&mut self) {
        if file_path(&self.path, self.files - 1).exists() {
            self.losses.update(|losses| losses.rotated += 1);
        }
        if self.files == 1 {
            let _ = fs::remove_file(&self.path);
        }
        for age in (1..self.files).rev() {
            let from = file_path(&self.path, age - 1);
            let to = file_path(&self.path, age);
            let _ = fs::rename(from, to);
        }
        if let Ok(file) = open_append(&self.path) {
            self.size = file.metadata().map_or(0, |metadata| metadata.len());
            self.file = file;
        }
    }
}

fn open_append(path: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).append(true).mode(0o640).open(path)
}

/// Returns where a line can be split without cutting a UTF-8 character in two.
fn split_point(line: &[u8]) -> usize {
    if line.len() < LINE_BYTES_MAX || line.ends_with(b"\n") {
        return line.len();
    }
    let tail = line.len() - 3;
    match line[tail..].iter().position(|byte| *byte >= 0xc0) {
        Some(at) if std::str::from_utf8(&line[tail + at..]).is_err() => tail + at,
        _ => line.len(),
    }
}

fn encode_line(out: &mut Vec<u8>, line: &[u8], stream: OutputStream, attrs: &str, time: &str) {
    out.extend(b"{\"log\":\"");
    escape(out, String::from_utf8_lossy(line).as_bytes());
    out.extend(b"\",\"stream\":\"");
    out.extend(stream.name().as_bytes());
    out.extend(b"\",");
    out.extend(attrs.as_bytes());
    out.extend(b"\"time\":\"");
    out.extend(time.as_bytes());
    out.extend(b"\"}\n");
}

/// Appends text as it appears in a log file.
pub fn escape(out: &mut Vec<u8>, mut rest: &[u8]) {
    while let Some(at) = rest.iter().position(|byte| *byte < 0x20 || matches!(byte, b'"' | b'\\')) {
        out.extend_from_slice(&rest[..at]);
        match rest[at] {
            b'\n' => out.extend(b"\\n"),
            b'\t' => out.extend(b"\\t"),
            b'\r' => out.extend(b"\\r"),
            byte @ (b'"' | b'\\') => out.extend([b'\\', byte]),
            byte => out.extend(format!("\\u{byte:04x}").as_bytes()),
        }
        rest = &rest[at + 1..];
    }
    out.extend_from_slice(rest);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log_losses::LogLosses;

    struct Dir(PathBuf);

    impl Dir {
        fn new(name: &str) -> Self {
            let dir = std::env::temp_dir().join(format!("shoal-{name}-{}", std::process::id()));
            fs::create_dir_all(&dir).unwrap();
            Self(dir)
        }

        fn log(&self) -> PathBuf {
            self.0.join("output.log")
        }
    }

    impl Drop for Dir {
        fn drop(&mut self) {
            let _ = safefs::remove(&self.0);
        }
    }

    fn entries(path: &Path) -> Vec<LogEntry> {
        let text = fs::read_to_string(path).unwrap_or_default();
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    #[test]
    fn lines_are_whole_however_they_arrive() {
        let dir = Dir::new("lines");
        let mut writer = LogWriter::open(&dir.log(), 0, 1).unwrap();
        let now = 1_795_373_999_123_456_789;
        writer.push(OutputStream::Stdout, b"one\ntw", now);
        writer.push(OutputStream::Stderr, b"err\xff\n", now);
        writer.push(OutputStream::Stdout, b"o\n\"q\\\t\x01\n", now);
        writer.push(OutputStream::Stdout, b"end", now);
        writer.finish(now);
        let seen: Vec<(String, String)> =
            entries(&dir.log()).into_iter().map(|entry| (entry.stream, entry.log)).collect();
        let line = |stream: &str, log: &str| (stream.to_owned(), log.to_owned());
        assert_eq!(
            seen,
            [
                line("stdout", "one\n"),
                line("stderr", "err\u{fffd}\n"),
                line("stdout", "two\n"),
                line("stdout", "\"q\\\t\u{1}\n"),
                line("stdout", "end"),
            ]
        );
        assert_eq!(entries(&dir.log())[0].time, "2026-11-22T18:59:59.123456789Z");
    }

    #[test]
    fn long_lines_are_split_between_characters() {
        let dir = Dir::new("long");
        let mut writer = LogWriter::open(&dir.log(), 0, 1).unwrap();
        let text = format!("{}é{}\n", "a".repeat(LINE_BYTES_MAX - 1), "b".repeat(10));
        writer.push(OutputStream::Stdout, text.as_bytes(), 0);
        let seen = entries(&dir.log());
        assert_eq!(seen.len(), 2);
        assert_eq!(seen[0].log, "a".repeat(LINE_BYTES_MAX - 1));
        assert_eq!(seen[1].log, format!("é{}\n", "b".repeat(10)));
    }

    #[test]
    fn files_rotate_and_stay_bounded() {
        let dir = Dir::new("rotate");
        let mut writer = LogWriter::open(&dir.log(), FILE_BYTES_MIN, 3).unwrap();
        for number in 0..1_000 {
            writer.push(OutputStream::Stdout, format!("line {number:04}\n").as_bytes(), number);
        }
        let mut names: Vec<String> = fs::read_dir(&dir.0)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        assert_eq!(names, ["log-losses", "output.log", "output.log.1", "output.log.2"]);
        let mut lines = Vec::new();
        for age in [2, 1, 0] {
            let path = file_path(&dir.log(), age);
            assert!(fs::metadata(&path).unwrap().len() <= FILE_BYTES_MIN);
            lines.extend(entries(&path).into_iter().map(|entry| entry.log));
        }
        let first = 1_000 - lines.len();
        let expected: Vec<String> = (first..1_000).map(|n| format!("line {n:04}\n")).collect();
        assert_eq!(lines, expected);
        assert!(LogLosses::of(&dir.log()).rotated > 0);
    }

    #[test]
    fn one_file_starts_over_when_full() {
        let dir = Dir::new("single");
        let mut writer = LogWriter::open(&dir.log(), FILE_BYTES_MIN, 1).unwrap();
        for number in 0..100 {
            writer.push(OutputStream::Stdout, format!("line {number:04}\n").as_bytes(), number);
        }
        assert_eq!(entries(&dir.log()).last().unwrap().log, "line 0099\n");
        assert!(fs::metadata(dir.log()).unwrap().len() <= FILE_BYTES_MIN);
        assert!(!file_path(&dir.log(), 1).exists());
    }

    #[test]
    fn a_full_disk_drops_whole_lines_and_never_blocks() {
        let dir = Dir::new("full");
        let none = None::<&str>;
        let flags = nix::mount::MsFlags::empty();
        nix::mount::mount(none, &dir.0, Some("tmpfs"), flags, Some("size=64k")).unwrap();
        let mut writer = LogWriter::open(&dir.log(), 1024 * 1024, 2).unwrap();
        let ballast = dir.0.join("ballast");
        fs::write(&ballast, vec![0; 32 * 1024]).unwrap();
        for number in 0..2_000 {
            writer.push(OutputStream::Stdout, format!("line {number:04}\n").as_bytes(), number);
        }
        let dropped = LogLosses::of(&dir.log()).dropped;
        assert!(dropped > 1_000, "{dropped}");
        let before = entries(&dir.log()).len() as u64;
        assert_eq!(before + dropped, 2_000, "every line is whole or counted");
        fs::remove_file(ballast).unwrap();
        writer.push(OutputStream::Stdout, b"room again\n", 0);
        let [.., gap, last] = &entries(&dir.log())[..] else { panic!("no lines") };
        assert_eq!((gap.gap, &gap.log, &*last.log), (true, &dropped_text(dropped), "room again\n"));
        assert_eq!(LogLosses::of(&dir.log()).dropped, 0);
        drop(writer);
        nix::mount::umount2(&dir.0, nix::mount::MntFlags::MNT_DETACH).unwrap();
    }
}
