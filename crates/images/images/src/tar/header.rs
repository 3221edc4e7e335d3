//! Parses the 512-byte header block of a tar entry.
//!
//! A block with a wrong checksum is always rejected.

use std::io;

use super::sparse::{self, Segment};
use super::{BLOCK_BYTES, Block, Time, invalid_data};

pub(super) struct Header(Block);

impl Header {
    pub(super) fn parse(block: Block) -> io::Result<Self> {
        let header = Self(block);
        let sums = |byte: fn(u8) -> i64| -> i64 {
            let blanks = 8 * i64::from(b' ');
            let counted = block.iter().enumerate().filter(|(at, _)| !CHECKSUM.contains(at));
            blanks + counted.map(|(_, value)| byte(*value)).sum::<i64>()
        };
        let output = header.number(CHECKSUM).ok().and_then(|sum| i64::try_from(sum).ok());
        // Some old programs added signed bytes.
        let sums = [sums(i64::from), sums(|value| i64::from(value.cast_signed()))];
        if !output.is_some_and(|output| sums.contains(&output)) {
            return Err(invalid_data("invalid header checksum; this is not a tar archive"));
        }
        Ok(header)
    }

    /// Returns the byte that gives the entry's type.
    pub(super) fn type_flag(&self) -> u8 {
        self.0[156]
    }

    pub(super) fn path(&self) -> Vec<u8> {
        let name = until_zero(&self.0[0..100]);
        let prefix = match (&self.0[257..263], &self.0[508..512]) {
            (b"ustar\0", b"tar\0") => until_zero(&self.0[345..476]),
            (b"ustar\0", _) => until_zero(&self.0[345..500]),
            _ if self.is_gnu() => self.gnu_prefix(),
            _ => b"",
        };
        if prefix.is_empty() { name.to_vec() } else { [prefix, b"/", name].concat() }
    }

    fn is_gnu(&self) -> bool {
        self.0[257..].starts_with(b"ustar  \0")
    }

    /// GNU headers have two times in place of the prefix. Go wrote a prefix there until version
    /// 1.8, and still reads one if the times are invalid.
    fn gnu_prefix(&self) -> &[u8] {
        let has_times = self.0[345..369].chunks(12).all(|time| time[0] == 0 || is_go_time(time));
        let prefix = until_zero(&self.0[345..500]);
        if has_times || !prefix.is_ascii() { b"" } else { prefix }
    }

    /// Returns `false` for a volume label that Docker could take for a whiteout.
    pub(super) fn is_plain_label(&self) -> bool {
        !self.path().windows(4).any(|part| part == b".wh.")
    }

    pub(super) fn target(&self) -> Vec<u8> {
        until_zero(&self.0[157..257]).to_vec()
    }

    pub(super) fn mode(&self) -> io::Result<u32> {
        Ok((self.number(100..108)? & 0o7777) as u32)
    }

    pub(super) fn uid(&self) -> io::Result<u64> {
        self.number(108..116)
    }

    pub(super) fn gid(&self) -> io::Result<u64> {
        self.number(116..124)
    }

    pub(super) fn size(&self) -> io::Result<u64> {
        self.number(124..136)
    }

    /// An invalid time is not a reason to reject the file.
    pub(super) fn modified(&self) -> Time {
        let field = &self.0[136..148];
        let seconds = match field[0] {
            0xff => field.iter().skip(4).fold(-1i64, |sum, byte| (sum << 8) | i64::from(*byte)),
            _ => self.number(136..148).ok().and_then(|n| i64::try_from(n).ok()).unwrap_or(0),
        };
        Time { seconds, nanoseconds: 0 }
    }

    pub(super) fn device(&self) -> io::Result<(u32, u32)> {
        // V7 headers don't have these fields.
        if !self.is_gnu() && !self.0[257..].starts_with(b"ustar\0") {
            return Ok((0, 0));
        }

        let number = |field| -> io::Result<u32> {
            let number = self.number(field)?;
            u32::try_from(number)
                .map_err(|_| invalid_data(format!("invalid device number {number}")))
        };
        Ok((number(329..337)?, number(337..345)?))
    }

    /// Returns the first part of a sparse map in the old GNU format.
    pub(super) fn sparse_map(&self) -> io::Result<sparse::SparseMap> {
        if !self.0[257..].starts_with(b"ustar ") {
            return Err(invalid_data("a sparse file is not in GNU format"));
        }
        let mut map = sparse::SparseMap { length: self.number(483..495)?, segments: Vec::new() };
        map.add(&self.0[386..482])?;
        Ok(map)
    }

    pub(super) fn is_sparse_extended(&self) -> bool {
        self.0[482] != 0
    }

    fn number(&self, field: std::ops::Range<usize>) -> io::Result<u64> {
        parse_number(&self.0[field])
    }
}

impl sparse::SparseMap {
    /// Adds a block of 21 segments, and returns whether another block follows.
    pub(super) fn add_block(&mut self, block: &Block) -> io::Result<bool> {
        self.add(&block[..504])?;
        Ok(block[504] != 0)
    }

    /// Adds segments of a 12-byte offset and a 12-byte length each, up to the first empty one.
    fn add(&mut self, segments: &[u8]) -> io::Result<()> {
        for piece in segments.as_chunks::<24>().0 {
            if piece[0] == 0 {
                break;
            }
            let offset = parse_number(&piece[..12])?;
            let length = parse_number(&piece[12..])?;
            self.segments.push(Segment { offset, length });
        }
        if self.segments.len() > sparse::SEGMENTS_MAX {
            return Err(invalid_data("a sparse file has too many segments"));
        }
        Ok(())
    }
}

/// Parses octal digits, or a binary number if the first bit is set.
fn parse_number(field: &[u8]) -> io::Result<u64> {
    let wrong = || invalid_data(format!("invalid number {:?}", String::from_utf8_lossy(field)));
    if field[0] & 0x80 != 0 {
        if field[0] != 0x80 {
            return Err(wrong());
        }
        let (high, low) = field[1..].split_at(field.len().saturating_sub(9));
        if high.iter().any(|byte| *byte != 0) {
            return Err(wrong());
        }
        return Ok(low.iter().fold(0, |sum, byte| (sum << 8) | u64::from(*byte)));
    }
    let start = field.iter().position(|byte| !matches!(byte, b' ' | 0)).unwrap_or(field.len());
    let digits = &field[start..];
    let end = digits.iter().position(|byte| matches!(byte, b' ' | 0)).unwrap_or(digits.len());
    digits[..end].iter().try_fold(0u64, |sum, digit| match digit {
        b'0'..=b'7' => Ok((sum << 3) | u64::from(digit - b'0')),
        _ => Err(wrong()),
    })
}

/// Returns `true` if Go accepts a 12-byte field as a number. It is stricter than [`parse_number`].
fn is_go_time(field: &[u8]) -> bool {
    if field[0] & 0x80 != 0 {
        // A binary number must fit into 64 bits, with its sign.
        return matches!(
            field,
            [0x80, 0, 0, 0, 0..=0x7f, ..] | [0xff, 0xff, 0xff, 0xff, 0x80..=0xff, ..]
        );
    }

    let is_text = |byte: &u8| !matches!(byte, b' ' | 0);
    let start = field.iter().position(is_text).unwrap_or(0);
    let end = field.iter().rposition(is_text).map_or(0, |last| last + 1);
    until_zero(&field[start..end]).iter().all(|digit| matches!(digit, b'0'..=b'7'))
}

pub(super) fn until_zero(field: &[u8]) -> &[u8] {
    field.split(|byte| *byte == 0).next().unwrap_or_default()
}

const CHECKSUM: std::ops::Range<usize> = 148..156;

const _: () = assert!(BLOCK_BYTES == 512);
