//! Finds the blocks that a receiver lacks.
//!
//! The scanner remembers the hash of each block that it has sent, so its hashes describe what the
//! receiver has. A block that may differ from its hash is *due*, which means that it has to be read
//! again.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use safefs::Root;

use crate::audit::Audit;
use crate::blocks::{BLOCK, BlockReader, UNKNOWN_HASH, block_count, blocks, merge_ranges, pieces};
use crate::listing::{Inode, InodeTimes, Listing};
use crate::sync_pass::PAUSE_NAMES;
use crate::tree::FileTree;
use crate::{
    BLOCK_BYTES, BlockSink, DIRECTORY_BYTES_MAX, DirectoryWriters, MetadataChanges, WrittenRanges,
    invalid_data,
};

/// Tracks how one directory differs from one receiver's copy.
#[derive(Debug)]
pub struct Scanner {
    pub(crate) dir: PathBuf,
    /// Containers must not learn this, or they could write a block that has the same hash as the
    /// old one.
    pub(crate) seed: u64,
    pub(crate) listing: Listing,
    pub(crate) tree: Arc<FileTree>,
    pub(crate) objects: BTreeMap<u64, TrackedFile>,
    pub(crate) audit: Audit,
    /// Objects with blocks to read.
    due: BTreeSet<u64>,
    /// Objects with blocks that the receiver has not confirmed.
    unconfirmed: BTreeSet<u64>,
    /// Some writes since the last plan were not reported, so file times have to show what has
    /// changed.
    has_unknown_writes: bool,
    /// The writers report ranges.
    is_tracked: bool,
    /// The writers report names.
    has_names: bool,
    /// The directory has been too large to list in a pause. Smaller ones don't ask for names,
    /// because reporting them slows down the whole file system a little.
    pub(crate) wants_names: bool,
}

/// The state of one regular file. Its ranges are in blocks.
#[derive(Debug, Default)]
pub(crate) struct TrackedFile {
    pub(crate) hashes: Vec<u64>,
    pub(crate) due: Vec<Range<usize>>,
    /// Blocks that were sent since the receiver last confirmed a sync.
    unconfirmed: Vec<Range<usize>>,
    /// The file at the last plan.
    seen: Option<PlannedMetadata>,
    /// The file's times when all of it was last known to match `hashes`.
    pub(crate) matched: Option<InodeTimes>,
    was_written: bool,
    was_mapped: bool,
    /// The whole file will be due next time too.
    is_always_due: bool,
}

#[derive(Clone, Copy, Debug)]
struct PlannedMetadata {
    size: u64,
    modified: (i64, i64),
    stamp: InodeTimes,
}

/// Opening a file takes about as long as reading this much.
const FILE_COST_BYTES: u64 = 32 * 1024;

/// Bytes that are due.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DueBytes {
    pub(crate) once: u64,
    /// Of files that will be due as a whole next time too: reading ahead gains nothing.
    pub(crate) always: u64,
}

impl Scanner {
    /// Creates a scanner for a receiver that has nothing.
    #[must_use]
    pub fn new(dir: PathBuf) -> Self {
        Self {
            seed: RandomState::new().hash_one(&dir),
            dir,
            listing: Listing::default(),
            tree: Arc::default(),
            objects: BTreeMap::new(),
            audit: Audit::default(),
            due: BTreeSet::new(),
            unconfirmed: BTreeSet::new(),
            has_unknown_writes: false,
            is_tracked: false,
            has_names: false,
            wants_names: false,
        }
    }

    /// Returns the tree of the last sync.
    #[must_use]
    pub fn tree(&self) -> &FileTree {
        &self.tree
    }

    /// The total size of the files.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.listing.bytes
    }

    /// Starts over, for a receiver that will report what it has.
    pub(crate) fn reset(&mut self) {
        let missed = self.audit.missed.take();
        *self = Self { wants_names: self.wants_names, ..Self::new(self.dir.clone()) };
        self.audit.missed = missed;
    }

    /// Records the receiver's next hashes of an object. `total` counts all hashes so far, to bound
    /// the memory.
    pub(crate) fn add_receiver_hashes(
        &mut self,
        object: u64,
        hashes: &[u64],
        total: &mut u64,
    ) -> io::Result<()> {
        *total += hashes.len() as u64 + 16;
        if *total > 2 * DIRECTORY_BYTES_MAX / BLOCK_BYTES {
            return Err(invalid_data("more hashes than a copy can contain"));
        }
        self.objects.entry(object).or_default().hashes.extend(hashes);
        self.listing.changed.insert(object);
        Ok(())
    }

    /// Returns the blocks that were sent since the last call.
    pub(crate) fn confirm(&mut self) -> Vec<(u64, Vec<Range<usize>>)> {
        let take = |id| {
            let object = self.objects.get_mut(&id)?;
            Some((id, merge_ranges(std::mem::take(&mut object.unconfirmed), object.hashes.len())))
        };
        std::mem::take(&mut self.unconfirmed).into_iter().filter_map(take).collect()
    }

    /// Marks unconfirmed blocks to be sent again, because the receiver may or may not have them.
    pub(crate) fn resend_unconfirmed(&mut self) {
        for (id, ranges) in self.confirm() {
            ranges.into_iter().for_each(|range| self.send_again(id, range));
        }
    }

    /// Makes the next sync send these blocks, whether or not they have changed.
    pub(crate) fn send_again(&mut self, id: u64, range: Range<usize>) {
        let Some(object) = self.objects.get_mut(&id) else { return };
        let end = range.end.min(object.hashes.len());
        let range = range.start.min(end)..end;
        object.hashes[range.clone()].fill(UNKNOWN_HASH);
        object.due.push(range);
        self.due.insert(id);
    }

    /// `true` if the listing can be kept up to date while the writers run.
    pub(crate) fn can_list_ahead(&self) -> bool {
        self.has_names && self.can_read_ahead()
    }

    /// `true` if a later pass has to read only what is written after this one.
    pub(crate) fn can_read_ahead(&self) -> bool {
        self.is_tracked && self.audit.missed.is_none()
    }

    /// The number of objects that [`Self::plan`] has to look at, even if no more are listed.
    pub(crate) fn unplanned(&self) -> usize {
        self.listing.changed.len() + self.due.len()
    }

    /// Marks what has to be listed again. Returns `false` if the writers never report names.
    pub(crate) fn note_touched(
        &mut self,
        writers: &mut dyn DirectoryWriters,
        member: usize,
    ) -> bool {
        self.wants_names |= self.listing.names > PAUSE_NAMES;
        let touched =
            if self.wants_names { writers.touched(member) } else { MetadataChanges::Untracked };
        self.has_names = !matches!(touched, MetadataChanges::Untracked);
        match touched {
            MetadataChanges::Known { inodes, names } => {
                inodes.into_iter().for_each(|inode| self.listing.mark_inode(inode));
                names.iter().for_each(|(dir, name)| self.listing.mark_name(*dir, name));
            }
            MetadataChanges::Lost | MetadataChanges::Untracked => self.listing.mark_all(),
        }
        self.has_names
    }

    /// Records the writes up to a freeze. They stay recorded even if the pass then fails.
    pub(crate) fn note_changes(&mut self, changes: &WrittenRanges) {
        self.is_tracked = changes.is_tracked;
        if changes.ranges.is_none() || self.audit.missed.is_some() {
            self.has_unknown_writes = true;
            self.listing.mark_all();
        }
        let written = changes.ranges.iter().flatten().map(|(id, ranges)| (*id, Some(ranges)));
        for (id, ranges) in written.chain(changes.mapped.iter().map(|id| (*id, None))) {
            // Writes through a map, and some asynchronous ones, are not reported as touched.
            self.listing.mark_inode(id);
            let Some(object) = self.objects.get_mut(&id) else { continue };
            self.listing.changed.insert(id);
            object.was_written |= ranges.is_some();
            object.was_mapped |= ranges.is_none();
            object.due.extend(ranges.into_iter().flatten().map(blocks));
            object.due = merge_ranges(std::mem::take(&mut object.due), usize::MAX);
        }
    }

    /// Decides what to read of the files that have changed since the last plan.
    pub(crate) fn plan(&mut self) -> DueBytes {
        let has_unknown_writes = std::mem::take(&mut self.has_unknown_writes);
        let is_untracked = self.audit.missed.is_some() || !self.is_tracked;
        for id in std::mem::take(&mut self.listing.changed) {
            match self.listing.find(id).filter(|inode| inode.entry.is_file() && !inode.is_sparse) {
                Some(inode) => {
                    self.objects.entry(id).or_default().plan(
                        inode,
                        has_unknown_writes,
                        is_untracked,
                    );
                    self.due.insert(id);
                }
                None => drop(self.objects.remove(&id)),
            }
        }
        self.classify_suspects();
        let mut due = DueBytes::default();
        self.due.retain(|id| {
            let Some(object) = self.objects.get_mut(id) else { return false };
            object.due = merge_ranges(std::mem::take(&mut object.due), object.hashes.len());
            let bytes = object.due.iter().map(Range::len).sum::<usize>() as u64 * BLOCK_BYTES;
            let recurs = std::mem::take(&mut object.is_always_due);
            match bytes {
                0 => {}
                _ if recurs => due.always += bytes,
                _ => due.once += bytes.max(FILE_COST_BYTES),
            }
            bytes > 0
        });
        due
    }

    pub(crate) fn make_all_due(&mut self, except: &BTreeSet<u64>) {
        for (id, object) in self.objects.iter_mut().filter(|(id, _)| !except.contains(id)) {
            object.due.clear();
            object.due.push(0..object.hashes.len());
            self.due.insert(*id);
        }
    }

    /// Reads the blocks that are due, and sends those that differ. After each piece, `sink` gets an
    /// empty slice as a sign of progress. Returns `false` if files have moved or shrunk since the
    /// listing; they stay due.
    pub(crate) fn read_due(&mut self, root: &Root, sink: &mut BlockSink<'_>) -> io::Result<bool> {
        let mut reader = BlockReader::new(self.seed);
        for id in self.due.clone() {
            let object = self.objects.get_mut(&id).filter(|object| !object.hashes.is_empty());
            let Some(object) = object else {
                self.due.remove(&id);
                continue;
            };
            let now = SystemTime::now();
            let Some(mut file) = self.listing.open(root, id)? else {
                self.listing.mark_inode(id);
                continue;
            };
            self.unconfirmed.insert(id);
            let mut rest = Vec::new();
            for piece in object.due.clone().into_iter().flat_map(pieces) {
                let Some(read) = reader.read(&mut file, &piece, object.size())? else {
                    rest.push(piece);
                    continue;
                };
                for run in object.update(piece.start, &read.hashes) {
                    let at = |block: usize| ((block - piece.start) * BLOCK).min(read.bytes.len());
                    sink(id, (run.start * BLOCK) as u64, &read.bytes[at(run.start)..at(run.end)])?;
                }
                sink(id, 0, &[])?;
            }
            if rest.is_empty() {
                self.due.remove(&id);
                if object.due.first() == Some(&(0..object.hashes.len())) {
                    object.matched = Some(InodeTimes::new(&file.metadata, now));
                }
            } else {
                self.listing.mark_inode(id);
            }
            object.due = rest;
        }
        Ok(self.due.is_empty())
    }

    /// Brings [`Self::tree`] up to date with the listing.
    pub(crate) fn update_tree(&mut self) -> io::Result<()> {
        if self.listing.is_modified {
            self.tree = Arc::new(self.listing.tree()?);
            self.listing.is_modified = false;
        }
        Ok(())
    }

    /// Reads every name and byte. Returns `true` if the receiver has confirmed exactly these.
    pub(crate) fn is_all_confirmed(
        &mut self,
        proceed: &dyn Fn() -> io::Result<()>,
    ) -> io::Result<bool> {
        let root = Root::open(&self.dir)?;
        let mut listing = Listing::default();
        let is_listed = listing.refresh(&root, true, &mut || proceed())?;
        let mut is_same = is_listed && listing.tree()? == *self.tree;
        self.resend_unconfirmed();
        self.make_all_due(&BTreeSet::new());
        let is_whole = self.read_due(&root, &mut |_, _, bytes| {
            is_same &= bytes.is_empty();
            proceed()
        })?;
        Ok(is_whole && is_same)
    }
}

impl TrackedFile {
    pub(crate) fn size(&self) -> u64 {
        self.seen.map_or(0, |seen| seen.size)
    }

    fn plan(&mut self, inode: &Inode, has_unknown_writes: bool, is_untracked: bool) {
        let size = inode.entry.size;
        let modified = (inode.entry.modified_s, inode.entry.modified_ns);
        let old = self.seen.replace(PlannedMetadata { size, modified, stamp: inode.stamp });
        let was_written = std::mem::take(&mut self.was_written);
        let was_mapped = std::mem::take(&mut self.was_mapped);
        let is_known = |old: &PlannedMetadata| {
            let is_alike = (old.size, old.modified) == (size, modified);
            if !has_unknown_writes && inode.stamp.is_same_file(&old.stamp) {
                // Extending a file writes nothing.
                is_alike || was_written || size > old.size
            } else {
                is_alike && inode.stamp.is_unchanged_since(&old.stamp)
            }
        };
        match old.filter(|old| is_known(old) && !was_mapped) {
            Some(old) if old.size == size => {}
            Some(old) => self.due.push(blocks(&(old.size.min(size)..size))),
            None => self.due.push(0..block_count(size)),
        }
        self.hashes.resize(block_count(size), UNKNOWN_HASH);
        self.is_always_due = old.is_some() && (was_mapped || is_untracked);
    }

    /// Stores the hashes of the blocks from `first` on, and returns the runs of blocks that differ.
    fn update(&mut self, first: usize, hashes: &[u64]) -> Vec<Range<usize>> {
        let mut runs = Vec::new();
        for (block, hash) in (first..).zip(hashes) {
            if std::mem::replace(&mut self.hashes[block], *hash) != *hash {
                runs.push(block..block + 1);
            }
        }
        let runs = merge_ranges(runs, usize::MAX);
        self.unconfirmed.extend(runs.iter().cloned());
        runs
    }
}
