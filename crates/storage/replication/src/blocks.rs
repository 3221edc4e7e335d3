//! Reads and hashes the blocks of files, and does arithmetic on ranges of block numbers.

use std::fs::{File, Metadata};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::LazyLock;

use nix::errno::Errno;
use nix::unistd::{Whence, lseek};
use twox_hash::XxHash3_64;

use crate::{BLOCK_BYTES, PIECE_BYTES};

pub(crate) const BLOCK: usize = BLOCK_BYTES as usize;

/// Stands in for the hash of a block whose contents at the receiver are unknown.
pub(crate) const UNKNOWN_HASH: u64 = 0;

/// The bytes of every hole. It is never written to, so it takes no memory.
static ZEROS: LazyLock<Vec<u8>> = LazyLock::new(|| vec![0; PIECE_BYTES as usize]);

/// An open regular file.
pub(crate) struct BlockFile {
    pub(crate) file: File,
    pub(crate) metadata: Metadata,
    /// The hole that was found last.
    hole: Range<u64>,
}

/// Reads one piece at a time.
pub(crate) struct BlockReader {
    seed: u64,
    buffer: Vec<u8>,
    zero_hash: u64,
}

/// The bytes of some blocks, and the hash of each block.
pub(crate) struct Piece<'a> {
    pub(crate) bytes: &'a [u8],
    pub(crate) hashes: Vec<u64>,
}

impl BlockFile {
    pub(crate) fn new(file: File) -> io::Result<Self> {
        Ok(Self { metadata: file.metadata()?, file, hole: 0..0 })
    }

    /// `true` if the range lies within the file and has no data on disk.
    pub(crate) fn is_hole(&mut self, bytes: Range<u64>) -> bool {
        let length = self.metadata.len();
        if self.metadata.blocks() * 512 >= length || bytes.end > length {
            return false;
        }
        if !self.hole.contains(&bytes.start) {
            let end = match lseek(&self.file, bytes.start.cast_signed(), Whence::SeekData) {
                Ok(data) => data.cast_unsigned(),
                Err(Errno::ENXIO) => length,
                Err(_) => bytes.start,
            };
            self.hole = bytes.start..end;
        }
        bytes.end <= self.hole.end
    }
}

impl BlockReader {
    pub(crate) fn new(seed: u64) -> Self {
        Self { seed, buffer: Vec::new(), zero_hash: hash(seed, &[0; BLOCK]) }
    }

    /// Reads blocks of one piece of a file of `size` bytes. `None` if the file is shorter by now.
    pub(crate) fn read(
        &mut self,
        file: &mut BlockFile,
        blocks: &Range<usize>,
        size: u64,
    ) -> io::Result<Option<Piece<'_>>> {
        let offset = (blocks.start * BLOCK) as u64;
        let length = (blocks.len() * BLOCK).min(size.saturating_sub(offset) as usize);
        if file.is_hole(offset..offset + length as u64) {
            let bytes = &ZEROS[..length];
            let mut all = vec![self.zero_hash; length / BLOCK];
            all.extend(hashes(self.seed, &bytes[..length % BLOCK]));
            return Ok(Some(Piece { bytes, hashes: all }));
        }
        self.buffer.resize(self.buffer.len().max(length), 0);
        let bytes = &mut self.buffer[..length];
        match file.file.read_exact_at(bytes, offset) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            Err(error) => Err(error),
            Ok(()) => Ok(Some(Piece { hashes: hashes(self.seed, bytes).collect(), bytes })),
        }
    }
}

/// It recognizes a hole by its address, because looking at a terabyte of zeros takes minutes.
pub(crate) fn is_zero(bytes: &[u8]) -> bool {
    ZEROS.as_ptr_range().contains(&bytes.as_ptr()) || bytes.iter().all(|byte| *byte == 0)
}

pub(crate) fn hash(seed: u64, block: &[u8]) -> u64 {
    XxHash3_64::oneshot_with_seed(seed, block).max(UNKNOWN_HASH + 1)
}

pub(crate) fn hashes(seed: u64, bytes: &[u8]) -> impl Iterator<Item = u64> {
    bytes.chunks(BLOCK).map(move |block| hash(seed, block))
}

/// The blocks that a range of bytes touches.
pub(crate) fn blocks(bytes: &Range<u64>) -> Range<usize> {
    (bytes.start / BLOCK_BYTES) as usize..bytes.end.div_ceil(BLOCK_BYTES) as usize
}

/// The number of blocks in a file of this size.
pub(crate) fn block_count(size: u64) -> usize {
    size.div_ceil(BLOCK_BYTES) as usize
}

/// Splits a range of blocks at piece boundaries.
pub(crate) fn pieces(range: Range<usize>) -> impl Iterator<Item = Range<usize>> {
    let step = PIECE_BYTES as usize / BLOCK;
    (range.start / step..range.end.div_ceil(step))
        .map(move |piece| range.start.max(piece * step)..range.end.min((piece + 1) * step))
        .filter(|piece| !piece.is_empty())
}

/// Sorts the ranges, joins those that touch, and cuts them off at `end`.
pub(crate) fn merge_ranges(mut ranges: Vec<Range<usize>>, end: usize) -> Vec<Range<usize>> {
    ranges.iter_mut().for_each(|range| range.end = range.end.min(end));
    ranges.retain(|range| !range.is_empty());
    ranges.sort_unstable_by_key(|range| range.start);
    ranges.dedup_by(|next, last| {
        let touches = next.start <= last.end;
        if touches {
            last.end = last.end.max(next.end);
        }
        touches
    });
    ranges
}

/// Removes `gone` from merged ranges.
pub(crate) fn subtract(ranges: &mut Vec<Range<usize>>, gone: &Range<usize>) {
    let first = ranges.partition_point(|range| range.end <= gone.start);
    let end = ranges.partition_point(|range| range.start < gone.end);
    if first < end && !gone.is_empty() {
        let rest = [ranges[first].start..gone.start, gone.end..ranges[end - 1].end];
        ranges.splice(first..end, rest.into_iter().filter(|range| !range.is_empty()));
    }
}
