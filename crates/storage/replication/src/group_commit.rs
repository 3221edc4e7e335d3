//! Recovers the commit of a group after a crash of the standby.
//!
//! Every member's sync is on disk before the first member is committed, so that first commit
//! decides for the whole group.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;

use crate::Replica;
use crate::replica::{JOURNAL, PREPARED};
use crate::state_file::StateFile;

/// Commits each prepared sync that another of these copies has committed. It must run before any
/// of them is opened, because opening a copy discards its prepared sync. Returns the first error,
/// after trying all copies.
pub fn finish_group_commits(copies: &[PathBuf]) -> io::Result<()> {
    let heads = copies.iter().filter_map(|dir| Replica::read_header(dir).ok()?);
    let decided: BTreeSet<u64> = heads.map(|head| head.group_sync).filter(|id| *id != 0).collect();
    let mut result = Ok(());
    for dir in copies {
        // A state that was written only in part cannot belong to a decided sync.
        let prepared = StateFile::read_header(&dir.join(PREPARED)).ok().flatten();
        if prepared.is_some_and(|head| decided.contains(&head.group_sync))
            && dir.join(JOURNAL).exists()
        {
            result = result.and(Replica::commit(dir));
        }
    }
    result
}
