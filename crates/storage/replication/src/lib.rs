//! Replication of directories that programs keep writing to.
//!
//! The primary's [`Sender`] finds what has changed and streams it to the standby's [`Replica`].
//! A copy is always the directory as it was at one moment, because only a whole sync counts. This
//! crate knows nothing about containers, managers or connections, and all of its calls block.

mod audit;
mod blocks;
mod error;
pub mod frame;
mod group;
mod patch;
mod probe;
mod progress;
mod receive;
mod replica;
mod round;
mod scan;
mod scrub;
mod seed;
mod stream;
mod tree;
mod verify;
mod walk;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;

pub use crate::error::{GroupError, is_disk_error, is_other_directory, os_error};
pub use crate::group::finish_group_commits;
pub use crate::receive::{Received, Reusable, commit_round, receive, welcome};
pub use crate::replica::{Replica, free_bytes};
pub use crate::round::{Round, round_together};
pub use crate::scan::Scanner;
pub use crate::scrub::Checksums;
pub use crate::stream::{Sender, sync_together};
pub use crate::tree::{Attribute, Entry, Tree};
pub use crate::verify::Verdict;

/// The programs that write to a directory, or to each member of a group of directories.
pub trait Writers {
    /// Stops them, and returns what they have written to the first member since the last call.
    fn freeze(&mut self) -> io::Result<Changes>;

    /// Returns the writes to a further member. Called once for each of them after a freeze.
    fn changes_of(&mut self, _member: usize) -> io::Result<Changes> {
        Err(io::Error::other("these writers cover a single directory"))
    }

    /// Returns the names and inodes of a member that have changed since the last call. It may be
    /// called while the programs run.
    fn touched(&mut self, _member: usize) -> Touched {
        Touched::Untracked
    }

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

/// Changes to names and metadata. Inodes outside the directory may be included.
#[derive(Clone, Debug, Default)]
pub enum Touched {
    /// They are never known, so the whole directory has to be listed in each pause.
    #[default]
    Untracked,
    /// They are unknown this time, but will probably be known at the next call.
    Lost,
    Known {
        inodes: BTreeSet<u64>,
        /// Names that were created, removed or renamed, each with the inode of its directory.
        names: BTreeSet<(u64, Vec<u8>)>,
    },
}

/// The writers of a folder that has none.
#[derive(Clone, Copy, Debug)]
pub struct NoWriters;

impl Writers for NoWriters {
    fn freeze(&mut self) -> io::Result<Changes> {
        Ok(Changes::default())
    }

    fn changes_of(&mut self, _member: usize) -> io::Result<Changes> {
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

/// A [`Sink`] that first takes the index of the group's member.
pub type GroupSink<'a> = dyn FnMut(usize, u64, u64, &[u8]) -> io::Result<()> + 'a;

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
