//! Replicates directories while processes keep writing to them.
//!
//! The primary's [`ReplicationSender`] finds what has changed and streams it to the standby's
//! [`Replica`]. A copy is always the directory as it was at one moment, because only a whole sync
//! counts. This crate knows nothing about containers, managers or connections, and all of its calls
//! block.

mod audit;
mod blocks;
mod error;
pub mod frame;
mod group_commit;
mod hash_log;
mod journal;
mod listing;
mod local_copy;
mod patch;
mod probe;
mod receive;
mod replica;
mod reuse;
mod scan;
mod scrub;
mod sparse;
mod state_file;
mod stream;
mod sync_counter;
mod sync_pass;
mod tree;
mod verify;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;

pub use crate::error::{GroupSyncError, is_disk_error, is_other_directory, os_error};
pub use crate::group_commit::finish_group_commits;
pub use crate::local_copy::LocalCopy;
pub use crate::receive::{
    HandledRequest, ReusableData, answer_greeting, commit_sync, handle_request,
};
pub use crate::replica::{Replica, free_bytes};
pub use crate::scan::Scanner;
pub use crate::scrub::CopyChecksums;
pub use crate::stream::{ReplicationSender, sync_together};
pub use crate::sync_counter::{read_lineage, write_lineage};
pub use crate::sync_pass::{SyncStats, capture_together};
pub use crate::tree::{ExtendedAttribute, FileTree, TreeEntry};
pub use crate::verify::VerifyOutcome;

/// The processes that write to a directory, or to each member of a group of directories.
pub trait DirectoryWriters {
    /// Freezes the processes, and returns what they have written to the first member since the last
    /// call.
    fn freeze(&mut self) -> io::Result<WrittenRanges>;

    /// Returns the writes to a further member. Called once for each of them after a freeze.
    fn changes_of(&mut self, _member: usize) -> io::Result<WrittenRanges> {
        Err(io::Error::other("these writers cover a single directory"))
    }

    /// Returns the names and inodes of a member that have changed since the last call. It may be
    /// called while the programs run.
    fn touched(&mut self, _member: usize) -> MetadataChanges {
        MetadataChanges::Untracked
    }

    /// Reports progress, which extends a freeze. It is also called while the processes run. An
    /// error aborts the sync.
    fn keep_alive(&mut self) -> io::Result<()>;

    /// Resumes the processes. Returns `true` if none has run since [`Self::freeze`].
    fn thaw(&mut self) -> bool;
}

/// The writes between two freezes, by inode.
#[derive(Clone, Debug, Default)]
pub struct WrittenRanges {
    /// `None` if the ranges are unknown, so that file times have to show what has changed.
    pub ranges: Option<BTreeMap<u64, Vec<Range<u64>>>>,
    /// Files that may have been written through a memory map, which produces no events.
    pub mapped: BTreeSet<u64>,
    /// Ranges will probably be known at the next freeze.
    pub is_tracked: bool,
}

/// Changes to names and metadata. Inodes outside the directory may be included.
#[derive(Clone, Debug, Default)]
pub enum MetadataChanges {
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

/// For a directory that nothing writes to.
#[derive(Clone, Copy, Debug)]
pub struct NoWriters;

impl DirectoryWriters for NoWriters {
    fn freeze(&mut self) -> io::Result<WrittenRanges> {
        Ok(WrittenRanges::default())
    }

    fn changes_of(&mut self, _member: usize) -> io::Result<WrittenRanges> {
        Ok(WrittenRanges::default())
    }

    fn keep_alive(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn thaw(&mut self) -> bool {
        true
    }
}

/// Receives an object's number, an offset, and the bytes at that offset. They never cross a piece
/// boundary.
pub type BlockSink<'a> = dyn FnMut(u64, u64, &[u8]) -> io::Result<()> + 'a;

/// A [`BlockSink`] that first takes the index of the group's member.
pub type GroupBlockSink<'a> = dyn FnMut(usize, u64, u64, &[u8]) -> io::Result<()> + 'a;

/// Files are read in pieces of this size.
pub const PIECE_BYTES: u64 = 1024 * 1024;

/// The unit of comparison. It matches PostgreSQL's page size.
const BLOCK_BYTES: u64 = 8 * 1024;

/// The total length of all files, including holes. Their hashes take a thousandth of that in
/// memory.
const DIRECTORY_BYTES_MAX: u64 = 2 << 40;

fn invalid_data(problem: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, problem.into())
}

#[cfg(test)]
mod tests;
