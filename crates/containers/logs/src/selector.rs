//! Picks the requested lines out of the blocks of a log, and marks where lines are missing.

use bytes::Bytes;
use interfaces::runtime::{LogLine, LogOptions, LogStream};
use shim::logfile::{LINE_BYTES_MAX, LogEntry};

use crate::files::lines;
use crate::pattern::LogPattern;

pub(crate) const NANOS_PER_MILLI: u64 = 1_000_000;
/// A search sees a longer line in parts of this size.
const JOINED_BYTES_MAX: usize = 1024 * 1024;

/// Why lines are missing, other than those that the shim has dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Gap {
    Damaged,
    Rotated,
    Overtaken,
}

/// A line, and its offset in the block in which it starts.
pub(crate) type Selected = (usize, LogLine);

#[derive(Debug, Default)]
pub(crate) struct LineSelector {
    pattern: Option<LogPattern>,
    since_ns: u64,
    /// The first moment that isn't wanted.
    end_ns: Option<u64>,
    /// It gets the time of the next sound line.
    gap: Option<(usize, Gap)>,
    /// During a search, the pieces of each stream's unfinished line.
    pieces: [Vec<Selected>; 2],
    last_ns: u64,
    has_ended: bool,
}

impl Gap {
    fn text(self) -> &'static str {
        match self {
            Self::Damaged => "shoal: lines are missing here, because the log file is damaged\n",
            Self::Rotated => {
                "shoal: earlier lines were deleted, because the log reached its max-size and \
                 max-file\n"
            }
            Self::Overtaken => {
                "shoal: lines may be missing here, because the log was rotated faster than it was \
                 read\n"
            }
        }
    }
}

impl LineSelector {
    pub(crate) fn new(pattern: Option<LogPattern>, options: &LogOptions) -> Self {
        let nanos = |millis: u64| millis.saturating_mul(NANOS_PER_MILLI);
        Self {
            pattern,
            since_ns: options.since.map_or(0, |since| nanos(since.0)),
            end_ns: options.until.map(|until| nanos(until.0.saturating_add(1))),
            ..Self::default()
        }
    }

    pub(crate) const fn since_ns(&self) -> u64 {
        self.since_ns
    }

    pub(crate) const fn end_ns(&self) -> Option<u64> {
        self.end_ns
    }

    pub(crate) const fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Returns the offsets of the lines in a block that count for `tail`.
    pub(crate) fn offsets_in(&self, block: &[u8]) -> Vec<usize> {
        if self.pattern.is_none() {
            return lines(block).map(|(at, _)| at).collect();
        }
        let mut alone = Self { pattern: self.pattern.clone(), ..Self::default() };
        let mut found = Vec::new();
        alone.select(block, &mut found);
        alone.finish(&mut found);

        // The pieces of a long line come together, and count as one.
        let is_continued = |(_, first): &Selected, (_, next): &Selected| {
            first.stream == next.stream && !first.data.ends_with(b"\n")
        };
        let mut offsets = Vec::from_iter(found.chunk_by(is_continued).map(|pieces| pieces[0].0));
        offsets.sort_unstable();
        offsets
    }

    pub(crate) fn note_gap(&mut self, gap: Gap) {
        self.gap.get_or_insert((0, gap));
    }

    pub(crate) fn select(&mut self, block: &[u8], out: &mut Vec<Selected>) {
        // A zeroed part can have joined the start of one line to the end of another.
        let pattern = self.pattern.clone().filter(|_| memchr::memchr(0, block).is_none());
        let next_candidate = |from| pattern.as_ref().map_or(from, |it| it.candidate(block, from));
        let mut candidate = next_candidate(0);
        let mut end = 0;
        for (at, line) in lines(block) {
            end = at + line.len();
            // The last line tells whether the requested time is over.
            if candidate >= end && end < block.len() && is_ordinary(line) && self.is_settled() {
                continue;
            }

            self.take(at, line, out);
            if self.has_ended {
                return;
            }
            if candidate < end {
                candidate = next_candidate(end);
            }
        }
        if end < block.len() {
            self.gap.get_or_insert((end, Gap::Damaged));
        }
    }

    /// Call this when no more lines will follow.
    pub(crate) fn finish(&mut self, out: &mut Vec<Selected>) {
        for stream in 0..self.pieces.len() {
            self.end_line(stream, out);
        }
        self.mark_gap(self.last_ns.max(self.since_ns), out);
    }

    /// Returns a mark for the end of the log.
    pub(crate) fn final_mark(&self, text: String) -> LogLine {
        LogLine {
            stream: LogStream::Gap,
            at_ns: self.last_ns.max(self.since_ns),
            data: text.into(),
        }
    }

    fn is_settled(&self) -> bool {
        self.gap.is_none() && self.pieces.iter().all(Vec::is_empty)
    }

    fn take(&mut self, at: usize, encoded: &[u8], out: &mut Vec<Selected>) {
        let Some(line) = parse_line(encoded) else {
            self.gap.get_or_insert((at, Gap::Damaged));
            return;
        };
        if line.at_ns < self.since_ns {
            self.gap = None;
            return;
        }

        // A gap reaches back from its mark, and so possibly into the requested time.
        self.last_ns = line.at_ns;
        self.mark_gap(line.at_ns, out);
        self.has_ended = self.end_ns.is_some_and(|end| line.at_ns >= end);
        if line.stream == LogStream::Gap || self.pattern.is_none() && !self.has_ended {
            out.push((at, line));
        } else if !self.has_ended {
            let stream = usize::from(line.stream == LogStream::Stderr);
            let is_whole = line.data.ends_with(b"\n");
            self.pieces[stream].push((at, line));
            if is_whole || self.pieces[stream].len() * LINE_BYTES_MAX >= JOINED_BYTES_MAX {
                self.end_line(stream, out);
            }
        }
    }

    fn end_line(&mut self, stream: usize, out: &mut Vec<Selected>) {
        let pieces = &mut self.pieces[stream];
        let is_match = self.pattern.as_ref().is_some_and(|pattern| match &pieces[..] {
            [(_, whole)] => pattern.matches(&whole.data),
            all => pattern.matches(&Vec::from_iter(all.iter().map(|it| &it.1.data[..])).concat()),
        });
        out.extend(pieces.drain(..).filter(|_| is_match));
    }

    fn mark_gap(&mut self, at_ns: u64, out: &mut Vec<Selected>) {
        out.extend(self.gap.take().map(|(at, gap)| {
            (at, LogLine { stream: LogStream::Gap, at_ns, data: gap.text().into() })
        }));
    }
}

/// `true` if it looks like a sound line that is neither a mark nor a piece of a longer one.
fn is_ordinary(line: &[u8]) -> bool {
    line.len() < LINE_BYTES_MAX && line.starts_with(b"{\"log\":") && line.ends_with(b"Z\"}\n")
}

pub(crate) fn parse_line(line: &[u8]) -> Option<LogLine> {
    let entry: LogEntry = serde_json::from_slice(line).ok()?;
    let stream = match entry.stream.as_str() {
        _ if entry.gap => LogStream::Gap,
        "stderr" => LogStream::Stderr,
        _ => LogStream::Stdout,
    };
    Some(LogLine {
        stream,
        at_ns: base::time::parse_rfc3339_ns(&entry.time)?,
        data: Bytes::from(entry.log),
    })
}
