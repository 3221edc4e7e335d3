//! Copies a large file that consists mostly of holes, for [`crate::LocalCopy`].
//!
//! The scanner keeps a hash for every block, even in a hole, which takes a gigabyte of memory for
//! each terabyte. A copy on the same host needs no hashes, because it can be read instead.

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};

use nix::errno::Errno;
use nix::unistd::{Whence, lseek};

use crate::PIECE_BYTES;
use crate::blocks::BLOCK;

pub(crate) fn is_mostly_holes(metadata: &Metadata) -> bool {
    let size = metadata.len();
    metadata.is_file() && size > HASHED_BYTES_MAX && metadata.blocks() < size / 512 / 2
}

/// Makes `copy` equal to the first `size` bytes of `source`, and skips the holes that both have.
/// Returns `false` if the source is shorter by now.
pub(crate) fn mirror(
    source: &File,
    copy: &File,
    size: u64,
    check_space: impl Fn(u64) -> io::Result<()>,
) -> io::Result<bool> {
    copy.set_len(size)?;
    let mut wanted = vec![0; PIECE_BYTES as usize];
    let mut present = wanted.clone();
    let mut offset = 0;
    loop {
        // The copy may have data where the source has since got a hole.
        offset = next_data(source, offset).min(next_data(copy, offset));
        if offset >= size {
            return Ok(true);
        }

        let length = PIECE_BYTES.min(size - offset);
        let wanted = &mut wanted[..length as usize];
        let present = &mut present[..length as usize];
        match source.read_exact_at(wanted, offset) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(false),
            read => read?,
        }
        copy.read_exact_at(present, offset)?;

        if wanted != present {
            check_space(length)?;
        }
        for (new, old) in wanted.chunks(BLOCK).zip(present.chunks(BLOCK)) {
            if new != old {
                copy.write_all_at(new, offset)?;
            }
            offset += new.len() as u64;
        }
    }
}

/// Returns `u64::MAX` if only a hole follows. If the file system can't tell, all of it is data.
fn next_data(file: &File, offset: u64) -> u64 {
    match lseek(file, offset.cast_signed(), Whence::SeekData) {
        Ok(data) => data.cast_unsigned(),
        Err(Errno::ENXIO) => u64::MAX,
        Err(_) => offset,
    }
}

/// The hashes of a smaller file take little memory, and save reading its copy in each pass.
const HASHED_BYTES_MAX: u64 = 1 << 30;
