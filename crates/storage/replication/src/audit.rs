//! Checks the primary's own files, a little after each sync.
//!
//! A block that differs from its hash without a reported write has one of two causes. If the file's
//! change time has moved since the file last matched, the tracker may have missed a write, and the
//! block is sent. If it has not, no program wrote the block: the primary's disk damaged it, and the
//! standby keeps its good version.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::time::SystemTime;

use safefs::Root;

use crate::Scanner;
use crate::blocks::{BlockReader, pieces};
use crate::listing::InodeTimes;

#[derive(Debug, Default)]
pub(crate) struct Audit {
    /// The object and block at which the next check begins.
    cursor: (u64, usize),
    /// The times of that object at its first block, as long as all of its blocks have matched.
    candidate: Option<InodeTimes>,
    /// The tree entry at which the next check of the listing begins.
    entry: usize,
    /// Blocks that the last check found changed. The next freeze must report them as written.
    suspects: Vec<Suspect>,
    pub(crate) missed: Option<PathBuf>,
    damaged: BTreeSet<u64>,
}

#[derive(Debug)]
struct Suspect {
    object: u64,
    block: usize,
    is_file_unchanged: bool,
}

impl Scanner {
    /// A file that changed outside the reported ranges. Once there is one, reported ranges are no
    /// longer trusted.
    #[must_use]
    pub fn missed_write(&self) -> Option<&PathBuf> {
        self.audit.missed.as_ref()
    }

    /// A file whose content has changed although nothing wrote to it.
    #[must_use]
    pub fn damaged_file(&self) -> Option<PathBuf> {
        self.audit.damaged.iter().find_map(|object| self.listing.path(*object))
    }

    /// Compares the next 8 MiB with their hashes while the writers run. The next sync checks
    /// whether any differences were reported as writes.
    pub fn audit_next_blocks(&mut self) -> io::Result<()> {
        self.audit_next_names();
        let root = Root::open(&self.dir)?;
        let mut reader = BlockReader::new(self.seed);
        let audit = &mut self.audit;
        let (first, start) = std::mem::take(&mut audit.cursor);
        let mut left = CHECKED_BLOCKS;
        for (id, object) in self.objects.range_mut(first..) {
            if object.hashes.is_empty() || !object.due.is_empty() {
                continue;
            }
            let now = SystemTime::now();
            let Some(mut file) = self.listing.open(&root, *id)? else { continue };
            let start = if *id == first { start } else { 0 };
            if start == 0 {
                audit.candidate = Some(InodeTimes::new(&file.metadata, now));
            }
            for piece in pieces(start..object.hashes.len()) {
                if left == 0 {
                    audit.cursor = (*id, piece.start);
                    return Ok(());
                }
                left = left.saturating_sub(piece.len());
                let found = reader.read(&mut file, &piece, object.size())?;
                let found = piece.zip(found.map(|read| read.hashes).unwrap_or_default());
                for (block, _) in found.filter(|(block, hash)| object.hashes[*block] != *hash) {
                    let stamp = InodeTimes::new(&file.file.metadata()?, now);
                    let is_file_unchanged =
                        object.matched.is_some_and(|matched| stamp.is_unchanged_since(&matched));
                    audit.suspects.push(Suspect { object: *id, block, is_file_unchanged });
                    audit.candidate = None;
                }
            }
            if let Some(stamp) = audit.candidate.take() {
                object.matched = Some(stamp);
                audit.damaged.remove(id);
            }
        }
        Ok(())
    }

    /// Makes the next sync list some more names, in case a change was never reported.
    fn audit_next_names(&mut self) {
        let start = Some(self.audit.entry).filter(|at| *at < self.tree.entries.len()).unwrap_or(0);
        self.audit.entry = start + CHECKED_NAMES;
        for entry in self.tree.entries.iter().skip(start).take(CHECKED_NAMES) {
            self.listing.mark_inode(entry.object);
            self.listing.mark_directory(entry.object);
        }
    }

    /// After an unreported write, marks everything as due except the damaged files.
    pub(crate) fn classify_suspects(&mut self) {
        self.audit.damaged.retain(|object| self.objects.contains_key(object));
        for Suspect { object, block, is_file_unchanged } in std::mem::take(&mut self.audit.suspects)
        {
            let is_unexplained = self.objects.get(&object).is_some_and(|object| {
                block < object.hashes.len() && !object.due.iter().any(|due| due.contains(&block))
            });
            if !is_unexplained {
                continue;
            }
            if is_file_unchanged || self.audit.damaged.contains(&object) {
                self.audit.damaged.insert(object);
            } else {
                self.audit.missed = self.listing.path(object);
                return self.make_all_due(&self.audit.damaged.clone());
            }
        }
    }
}

const CHECKED_BLOCKS: usize = 1024;
const CHECKED_NAMES: usize = 1024;
