//! Describes which parts of a sparse file an archive stores, for all four GNU formats.
//!
//! In a validated map, the segments are in order and add up to the stored size.

use std::io;

use super::pax::parse_decimal;
use super::{Block, invalid_data};

/// A range of stored bytes. The gaps between segments are zeros.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Segment {
    pub(super) offset: u64,
    pub(super) length: u64,
}

#[derive(Clone, Debug, Default)]
pub(super) struct SparseMap {
    /// The length of the file, including holes.
    pub(super) length: u64,
    pub(super) segments: Vec<Segment>,
}

impl SparseMap {
    /// Returns the segments if they fit into the file and add up to `stored` bytes.
    pub(super) fn validate(&self, stored: u64) -> io::Result<Vec<Segment>> {
        let mut end = 0;
        let mut sum = 0u64;
        for segment in &self.segments {
            let next = segment.offset.checked_add(segment.length);
            match next {
                Some(next) if segment.offset >= end && next <= self.length => end = next,
                _ => return Err(invalid_data("a sparse file has overlapping segments")),
            }
            // This can't overflow, as the segments don't overlap and are within the file.
            sum += segment.length;
        }
        if sum != stored {
            return Err(invalid_data("a sparse file's map does not match its content"));
        }
        Ok(self.segments.clone())
    }
}

/// Parses a map of format 1.0: a line with the segment count, then an offset and a length for each
/// segment.
#[derive(Default)]
pub(super) struct MapParser {
    read: Vec<u64>,
    line: Vec<u8>,
}

impl MapParser {
    pub(super) fn read(&mut self, block: &Block) -> io::Result<()> {
        for byte in block {
            if self.is_complete()? {
                break;
            }
            match byte {
                b'\n' => self.read.push(parse_decimal(&std::mem::take(&mut self.line))?),
                _ if self.line.len() >= 20 => return Err(invalid_data("invalid sparse file map")),
                byte => self.line.push(*byte),
            }
        }
        Ok(())
    }

    pub(super) fn is_complete(&self) -> io::Result<bool> {
        match self.read.first() {
            None => Ok(false),
            Some(count) if *count > SEGMENTS_MAX as u64 => {
                Err(invalid_data("a sparse file has too many segments"))
            }
            Some(count) => Ok(self.read.len() as u64 > 2 * count),
        }
    }

    pub(super) fn segments(&self) -> Vec<Segment> {
        let (pairs, _) = self.read[1..].as_chunks();
        pairs.iter().map(|&[offset, length]| Segment { offset, length }).collect()
    }
}

/// Twice what a 1 GB file needs if every other kilobyte is a hole.
pub(super) const SEGMENTS_MAX: usize = 1_000_000;
