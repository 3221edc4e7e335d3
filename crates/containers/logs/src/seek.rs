//! Finds where a reader starts, without reading the lines before that.
//!
//! Times are found by bisection, so `since` can miss lines that were written before the host's
//! clock was set back.

use std::collections::VecDeque;
use std::io;

use crate::files::{BLOCK_BYTES, OpenFile, lines};
use crate::selector::{LineSelector, parse_line};

/// Below this, reading every line is as fast as bisection.
const SCAN_BYTES: u64 = 4 * 1024;

/// The start of a line, or the end of a file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Position {
    pub(crate) file: usize,
    pub(crate) offset: u64,
}

/// Returns the position after the last line that is older than this time.
pub(crate) fn find_time(files: &VecDeque<OpenFile>, at_ns: u64) -> io::Result<Position> {
    for (index, file) in files.iter().enumerate().rev().filter(|_| at_ns > 0) {
        let after_older = |offset: u64| -> io::Result<Option<u64>> {
            let found = file.first_line_from(offset)?;
            Ok(found.filter(|(_, line)| line.at_ns < at_ns).map(|(end, _)| end))
        };
        let Some(mut low) = after_older(0)? else { continue };
        let mut high = file.len()?;
        while high > low + SCAN_BYTES {
            let middle = low.midpoint(high);
            match after_older(middle)? {
                Some(end) => low = end,
                None => high = middle,
            }
        }
        return Ok(Position { file: index, offset: skip_older(file, low, at_ns)? });
    }
    Ok(Position::default())
}

/// `start` is the start of a line.
fn skip_older(file: &OpenFile, mut start: u64, at_ns: u64) -> io::Result<u64> {
    let mut buffer = Vec::new();
    let mut offset = start;
    let length = file.len()?;
    while offset < length {
        let block = crate::files::whole_lines(file.read(offset, length, &mut buffer)?);
        for (at, encoded) in lines(block) {
            match parse_line(encoded) {
                Some(line) if line.at_ns >= at_ns => return Ok(start),
                Some(_) => start = offset + (at + encoded.len()) as u64,
                None => {}
            }
        }
        offset = if block.is_empty() { length } else { offset + block.len() as u64 };
    }
    Ok(start)
}

/// Returns the position of the earliest of the last `count` selected lines from `start` on, and how
/// many there are.
pub(crate) fn find_tail(
    files: &VecDeque<OpenFile>,
    start: Position,
    selector: &LineSelector,
    count: u64,
) -> io::Result<(Position, u64)> {
    let Some(last) = files.back() else { return Ok((start, 0)) };
    let mut end = match selector.end_ns() {
        Some(end_ns) => find_time(files, end_ns)?,
        None => Position { file: files.len() - 1, offset: last.len()? },
    };

    let mut buffer = Vec::new();
    let mut earliest = None;
    let mut found = 0;
    for index in (start.file..=end.file).rev() {
        let file = &files[index];
        let first = if index == start.file { start.offset } else { 0 };
        let mut high = if index == end.file { end.offset } else { file.len()? };
        while high > first {
            let mut low = high.saturating_sub(BLOCK_BYTES as u64).max(first);
            let mut block = file.read(low, high, &mut buffer)?;
            // The rest of the first line belongs to the next block.
            let cut = memchr::memchr(b'\n', block).filter(|at| low > first && at + 1 < block.len());
            let cut = cut.map_or(0, |at| at + 1);
            low += cut as u64;
            block = crate::files::whole_lines(&block[cut..]);
            if earliest.is_none() && index == end.file && high == end.offset {
                // The shim may be in the middle of a line.
                end.offset = low + block.len() as u64;
            }

            for at in selector.offsets_in(block).into_iter().rev().take((count - found) as usize) {
                earliest = Some(Position { file: index, offset: low + at as u64 });
                found += 1;
            }
            if found == count {
                return Ok((earliest.unwrap_or(end), found));
            }
            high = low;
        }
    }
    Ok((earliest.unwrap_or(end), found))
}
