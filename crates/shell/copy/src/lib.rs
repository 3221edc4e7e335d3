//! Copies of a folder that programs go on writing to.
//!
//! Owns: rounds, their frames, and the copy on the holder's disk.
//! Does not know: containers, managers, connections, and who may open a copy. Everything blocks.
//! Invariant: a copy is the folder as it was at one moment: only a whole round counts.

pub mod frame;
mod replica;
mod round;
mod scan;
mod stream;
mod tree;
mod walk;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;

pub use crate::replica::{Replica, free_bytes};
pub use crate::round::Round;
pub use crate::scan::Scanner;
pub use crate::stream::{Sender, receive_round, welcome};
pub use crate::tree::{Attribute, Entry, Tree};

/// The programs that write to a folder.
pub trait Writers {
    /// Stops them, and tells what they have written since the last call.
    fn freeze(&mut self) -> io::Result<Changes>;

    /// A sign of progress, also while they run. An error ends the round.
    fn proceed(&mut self) -> io::Result<()>;

    /// Lets them go on; `true` if none has run since [`Self::freeze`].
    fn thaw(&mut self) -> bool;
}

/// Writes between two freezes, by inode.
#[derive(Clone, Debug, Default)]
pub struct Changes {
    /// `None`: not known, so that the times of files have to tell.
    pub ranges: Option<BTreeMap<u64, Vec<Range<u64>>>>,
    /// Files that could be written through memory, which leaves no trace.
    pub mapped: BTreeSet<u64>,
    /// Ranges will probably be known at the next freeze.
    pub is_tracked: bool,
}

/// The writers of a folder that has none.
#[derive(Clone, Copy, Debug)]
pub struct NoWriters;

impl Writers for NoWriters {
    fn freeze(&mut self) -> io::Result<Changes> {
        Ok(Changes::default())
    }

    fn proceed(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn thaw(&mut self) -> bool {
        true
    }
}

/// Takes an object's number, an offset, and the bytes there, which lie within one piece.
pub type Sink<'a> = dyn FnMut(u64, u64, &[u8]) -> io::Result<()> + 'a;

/// Files are read in pieces of this size.
pub const PIECE_BYTES: u64 = 1024 * 1024;

/// The unit of comparison: a page of PostgreSQL.
const BLOCK_BYTES: u64 = 8 * 1024;

/// Length of all files together, holes included. Their hashes take a thousandth of it in memory.
const FOLDER_BYTES_MAX: u64 = 2 << 40;

fn bad(problem: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, problem.into())
}

#[cfg(test)]
mod tests;
