//! Reads the standby's copy back from its disk, and remembers which blocks are damaged.
//!
//! The primary normally supplies the hashes. The standby also keeps its own, so that it can check
//! the copy when the primary is down.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::Path;

use base::Millis;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};

use crate::blocks::{
    BLOCK, BlockFile, BlockReader, UNKNOWN_HASH, block_count, hash, hashes, merge_ranges, pieces,
    subtract,
};
use crate::frame::{BlockData, BlockHashes, BlockRun, CheckRequest, DamageReport, SyncHeader};
use crate::hash_log::{self, HashChange, HashFrame};
use crate::sync_pass::now;
use crate::{BLOCK_BYTES, Replica, invalid_data};

/// What a standby knows about its copy beyond the files. It outlives a [`Replica`].
#[derive(Debug, Default)]
pub struct CopyChecksums {
    /// The state of the copy that all of this describes.
    pub(crate) head: SyncHeader,
    seed: u64,
    /// The expected hashes by object, `UNKNOWN` where the standby has not seen a block yet.
    expected: BTreeMap<u64, Vec<u64>>,
    stored: usize,
    /// What the log on disk lacks, or `None` if it has to be written again.
    unsaved: Option<Vec<HashChange>>,
    /// The primary has compared every expected hash with its own.
    is_complete: bool,
    damaged: BTreeMap<u64, Vec<Range<usize>>>,
    /// Damaged blocks that a greeting reveals to the primary, so that the next sync repairs them.
    awaiting_repair: u64,
    /// The first damaged run of the last check, and how many checks in a row began with it.
    recurring: Option<(BlockRun, u32)>,
    verified_at: Option<Millis>,
    /// Where the standby's own pass continues, and when it began.
    cursor: Option<(u64, usize, Millis)>,
    /// The directory of this state has been built.
    pub(crate) is_built: bool,
}

impl CopyChecksums {
    #[must_use]
    pub fn damaged_blocks(&self) -> u64 {
        self.awaiting_repair + self.damaged.values().flatten().map(Range::len).sum::<usize>() as u64
    }

    /// The start of the last pass that found the whole copy intact, by `CLOCK_BOOTTIME`.
    #[must_use]
    pub fn verified_at(&self) -> Option<Millis> {
        self.verified_at
    }

    /// `true` if there are hashes for the whole copy.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Returns the stored hashes, if they are those of one of these syncs.
    pub(crate) fn load(dir: &Path, heads: &[&SyncHeader]) -> Option<Self> {
        let frames = hash_log::read(dir);
        let last = frames.last().filter(|frame| heads.contains(&&frame.head))?;
        let mut loaded = Self { seed: last.seed, is_complete: last.is_complete, ..Self::default() };
        loaded.head = last.head.clone();
        for HashChange { object, first, hashes } in frames.iter().flat_map(|it| &it.changes) {
            match hashes.is_empty() {
                true => loaded.note_size(*object, first * BLOCK_BYTES),
                false => loaded.expect(*object, *first as usize, hashes),
            }
        }
        Some(loaded)
    }

    /// Stores the hashes as those of this sync. A copy works without them, so a full disk only
    /// costs a restarted standby its automatic failover.
    pub(crate) fn save(&mut self, dir: &Path, head: &SyncHeader) -> io::Result<()> {
        let Self { seed, is_complete, .. } = *self;
        let frame = |changes| HashFrame { head: head.clone(), seed, is_complete, changes };
        let saved = match self.unsaved.take().filter(|_| hash_log::can_append(dir, self.stored)) {
            _ if !self.damaged.is_empty() => return hash_log::remove(dir),
            Some(changes) => hash_log::append(dir, &frame(changes)),
            None => {
                let whole = self.expected.iter().map(|(object, hashes)| HashChange {
                    object: *object,
                    first: 0,
                    hashes: hashes.clone(),
                });
                hash_log::replace(dir, &frame(whole.collect()))
            }
        };
        self.unsaved = saved.is_ok().then(Vec::new);
        saved.or_else(|_| hash_log::remove(dir))
    }

    /// Forgets the objects that the copy doesn't have, because their numbers may be used again.
    pub(crate) fn retain(&mut self, sizes: &BTreeMap<u64, u64>) {
        let strays = self.expected.keys().filter(|object| !sizes.contains_key(object)).copied();
        Vec::from_iter(strays).into_iter().for_each(|object| self.note_size(object, 0));
    }

    /// The objects that a sync has created are missing from the hashes of the sync before it.
    pub(crate) fn note_incomplete(&mut self) {
        self.is_complete = false;
    }

    fn has_all(&self, sizes: &BTreeMap<u64, u64>) -> bool {
        sizes.iter().all(|(object, size)| *size == 0 || self.expected.contains_key(object))
    }

    fn note_change(&mut self, object: u64, first: usize, hashes: &[u64]) {
        self.unsaved.take_if(|changes| changes.len() >= UNSAVED_MAX);
        if let Some(changes) = &mut self.unsaved {
            changes.push(HashChange { object, first: first as u64, hashes: hashes.to_vec() });
        }
    }

    pub(crate) fn damaged_objects(&self) -> Vec<u64> {
        self.damaged.keys().copied().collect()
    }

    pub(crate) fn use_seed(&mut self, seed: u64) {
        if self.seed != seed {
            self.seed = seed;
            self.expected.clear();
            self.stored = 0;
            self.unsaved = None;
            self.is_complete = false;
        }
    }

    pub(crate) fn note_written(&mut self, data: &BlockData) {
        let first = (data.offset / BLOCK_BYTES) as usize;
        let written = match data.zeros {
            0 => hashes(self.seed, &data.bytes).collect(),
            zeros => vec![hash(self.seed, &[0; BLOCK]); zeros as usize / BLOCK],
        };
        self.expect(data.object, first, &written);
        self.note_intact(data.object, &(first..first + written.len()));
    }

    /// Forgets everything beyond an object's new size.
    pub(crate) fn note_size(&mut self, object: u64, size: u64) {
        let blocks = block_count(size);
        if let Some(expected) = self.expected.get_mut(&object).filter(|it| it.len() > blocks) {
            self.stored -= expected.len() - blocks;
            expected.truncate(blocks);
            self.note_change(object, blocks, &[]);
        }
        if size == 0 {
            self.expected.remove(&object);
        }
        self.note_intact(object, &(block_count(size)..usize::MAX));
    }

    pub(crate) fn note_committed(&mut self, head: &SyncHeader) {
        if self.head.generation != head.generation {
            self.verified_at = None;
        }
        self.head = head.clone();
        self.awaiting_repair = 0;
        self.is_built = false;
    }

    pub(crate) fn note_awaiting_repair(&mut self, blocks: u64) {
        self.awaiting_repair = self.awaiting_repair.max(blocks);
    }

    pub(crate) fn note_damaged(&mut self, object: u64, mut found: Vec<Range<usize>>) {
        found.extend(self.damaged.remove(&object).unwrap_or_default());
        let mut found = merge_ranges(found, usize::MAX);
        if found.len() > RUNS_MAX {
            found[0].end = found[found.len() - 1].end;
            found.truncate(1);
        }
        if !found.is_empty() {
            self.damaged.insert(object, found);
        }
    }

    fn note_intact(&mut self, object: u64, blocks: &Range<usize>) {
        if let Some(ranges) = self.damaged.get_mut(&object) {
            subtract(ranges, blocks);
            if ranges.is_empty() {
                self.damaged.remove(&object);
            }
        }
    }

    fn expect(&mut self, object: u64, first: usize, hashes: &[u64]) {
        let end = first + hashes.len();
        let growth = end.saturating_sub(self.expected.get(&object).map_or(0, Vec::len));
        if self.stored + growth <= STORED_MAX && !hashes.is_empty() {
            self.stored += growth;
            self.expected
                .entry(object)
                .or_default()
                .extend(std::iter::repeat_n(UNKNOWN_HASH, growth));
        }
        let own = self.expected.get_mut(&object).into_iter().flatten().skip(first);
        let changed = own.zip(hashes).filter(|(own, hash)| **own != **hash);
        if changed.map(|(own, hash)| *own = *hash).count() > 0 {
            self.note_change(object, first, hashes);
        }
    }
}

impl Replica {
    #[must_use]
    pub fn checksums(&self) -> &CopyChecksums {
        &self.checksums
    }

    /// Reports the hashes of everything on disk. That includes the objects of a sync that did not
    /// finish, so that a first sync continues where it stopped.
    pub(crate) fn hash_all(
        &mut self,
        seed: u64,
        send: &mut dyn FnMut(BlockHashes) -> io::Result<()>,
    ) -> io::Result<()> {
        self.checksums.awaiting_repair = self.checksums.damaged_blocks();
        self.checksums.damaged.clear();
        self.checksums.use_seed(seed);
        let mut reader = BlockReader::new(seed);
        for object in self.stored_objects()? {
            let mut file = BlockFile::new(File::open(self.path(object))?)?;
            let size =
                self.sizes.get(&object).copied().unwrap_or(u64::MAX).min(file.metadata.len());
            for piece in pieces(0..block_count(size)) {
                let hashes = read_hashes(&mut reader, &mut file, &piece, size);
                self.checksums.expect(object, piece.start, &hashes);
                send(BlockHashes { object, hashes, first: 0 })?;
            }
        }
        self.checksums.is_complete = true;
        Ok(())
    }

    /// Compares blocks with the primary's hashes, and returns all damage that is known.
    pub(crate) fn check(&mut self, check: &CheckRequest) -> io::Result<DamageReport> {
        let mut reader = BlockReader::new(self.checksums.seed);
        for runs in check.runs.chunk_by(|a, b| a.object == b.object) {
            let object = runs[0].object;
            let end = self.sizes.get(&object).map(|size| block_count(*size));
            let ranges: Vec<_> = runs
                .iter()
                .map(|run| run.first as usize..run.first as usize + run.hashes.len())
                .collect();
            if end.is_none_or(|end| ranges.iter().any(|range| range.end > end)) {
                return Err(invalid_data("cannot check blocks that the copy does not have"));
            }
            let Some(mut file) = self.open_uncached(object, &ranges)? else { continue };
            for (run, range) in runs.iter().zip(ranges) {
                self.checksums.expect(object, range.start, &run.hashes);
                self.compare(&mut reader, &mut file, object, range.start, &run.hashes)?;
            }
        }
        if let Some(age) = check.pass_age_ms.filter(|_| self.checksums.damaged_blocks() == 0) {
            self.checksums.verified_at = Some(Millis(now().0.saturating_sub(age)));
            if !self.checksums.is_complete {
                self.checksums.is_complete = self.checksums.has_all(&self.sizes);
            }
        }
        let runs = self.checksums.damaged.iter().flat_map(|(object, ranges)| {
            let run = |range: &Range<usize>| (range.start as u32, range.len() as u32);
            ranges.iter().map(run).map(|(first, count)| BlockRun { object: *object, first, count })
        });
        let runs: Vec<BlockRun> = runs.take(REPORTED_RUNS_MAX).collect();
        let before = self.checksums.recurring.take().filter(|(run, _)| runs.first() == Some(run));
        let times = before.map_or(1, |(_, times)| times + 1);
        if times > REPAIRS_MAX {
            return Err(io::Error::other(
                "repaired blocks are still wrong; check this node's disk",
            ));
        }
        self.checksums.recurring = runs.first().map(|run| (*run, times));
        Ok(DamageReport { runs })
    }

    /// Finds vanished and truncated objects, which is quick, and has the next call of
    /// [`Self::scrub_locally`] begin a new pass.
    pub fn begin_scrub(&mut self) -> io::Result<()> {
        self.checksums.cursor = None;
        let is_wrong = |(object, size): &(&u64, &u64)| {
            !self.path(**object).metadata().is_ok_and(|metadata| metadata.len() == **size)
        };
        let wrong: Vec<u64> = self.sizes.iter().filter(is_wrong).map(|(id, _)| *id).collect();
        wrong.into_iter().try_for_each(|object| self.open_object(object).map(drop))
    }

    /// Compares about this many bytes with the standby's own hashes. Returns `true` when a pass
    /// over the whole copy has ended.
    pub fn scrub_locally(&mut self, bytes: u64) -> io::Result<bool> {
        let mut reader = BlockReader::new(self.checksums.seed);
        let mut left = block_count(bytes).max(1);
        let (mut from, mut start, began) = self.checksums.cursor.take().unwrap_or((0, 0, now()));
        while let Some((&object, &size)) = self.sizes.range(from..).next() {
            let first = if object == from { start.min(block_count(size)) } else { 0 };
            let range = first..block_count(size).min(first + left);
            if let Some(mut file) = self.open_uncached(object, std::slice::from_ref(&range))? {
                let known = self.checksums.expected.get(&object).map_or(&[][..], Vec::as_slice);
                let expected =
                    range.clone().map(|at| known.get(at).copied().unwrap_or(UNKNOWN_HASH));
                let expected: Vec<u64> = expected.collect();
                self.compare(&mut reader, &mut file, object, first, &expected)?;
            }
            left = left.saturating_sub(range.len() + 1);
            (from, start) = match object.checked_add(1) {
                _ if range.end < block_count(size) => (object, range.end),
                Some(next) => (next, 0),
                None => break,
            };
            if left == 0 {
                self.checksums.cursor = Some((from, start, began));
                return Ok(false);
            }
        }
        if self.checksums.is_complete
            && self.checksums.damaged_blocks() == 0
            && self.head().round > 0
        {
            self.checksums.verified_at = Some(began);
        }
        Ok(true)
    }

    /// Opens an object of the state, and notes the blocks that it is too short to have.
    pub(crate) fn open_object(&mut self, object: u64) -> io::Result<Option<BlockFile>> {
        let size = self.sizes.get(&object).copied().unwrap_or(0);
        let opened =
            File::options().read(true).write(true).create(size == 0).open(self.path(object));
        let file = match opened {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            opened => Some(BlockFile::new(opened?)?),
        };
        let length = file.as_ref().map_or(0, |file| file.metadata.len());
        if length < size {
            let lacking = (length / BLOCK_BYTES) as usize..block_count(size);
            self.note_damaged(object, std::iter::once(lacking).collect())?;
        } else if let Some(file) = file.as_ref().filter(|_| length > size) {
            file.file.set_len(size)?;
        }
        Ok(file)
    }

    /// Evicts an object from the page cache, so that reading it tests the disk.
    fn open_uncached(
        &mut self,
        object: u64,
        ranges: &[Range<usize>],
    ) -> io::Result<Option<BlockFile>> {
        let Some(file) = self.open_object(object)? else { return Ok(None) };
        // The copy is synced after each write, so all of its pages are clean.
        posix_fadvise(&file.file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?;
        // Scattered blocks are much faster to read if the disk gets all requests at once.
        for range in ranges.iter().filter(|range| (1..128).contains(&range.len())) {
            let advice = PosixFadviseAdvice::POSIX_FADV_WILLNEED;
            let bytes = |blocks: usize| (blocks * BLOCK) as i64;
            posix_fadvise(&file.file, bytes(range.start), bytes(range.len()), advice)?;
        }
        Ok(Some(file))
    }

    fn compare(
        &mut self,
        reader: &mut BlockReader,
        file: &mut BlockFile,
        object: u64,
        first: usize,
        expected: &[u64],
    ) -> io::Result<()> {
        let size = self.sizes.get(&object).copied().unwrap_or(0);
        let mut damaged = Vec::new();
        for piece in pieces(first..first + expected.len()) {
            let found = read_hashes(reader, file, &piece, size);
            for (block, found) in piece.zip(found) {
                match expected[block - first] {
                    _ if found == UNKNOWN_HASH => damaged.push(block..block + 1),
                    UNKNOWN_HASH => {}
                    wanted if wanted == found => {
                        self.checksums.note_intact(object, &(block..block + 1))
                    }
                    _ => damaged.push(block..block + 1),
                }
            }
        }
        self.note_damaged(object, damaged)
    }

    /// The next daemon might not find the damage again before a failover.
    fn note_damaged(&mut self, object: u64, found: Vec<Range<usize>>) -> io::Result<()> {
        let is_first = !found.is_empty() && self.checksums.damaged.is_empty();
        self.checksums.note_damaged(object, found);
        if is_first { hash_log::remove(&self.dir) } else { Ok(()) }
    }
}

/// Blocks that cannot be read are `UNKNOWN`, so that the primary sends them again. Writing makes a
/// disk replace a bad sector.
fn read_hashes(
    reader: &mut BlockReader,
    file: &mut BlockFile,
    piece: &Range<usize>,
    size: u64,
) -> Vec<u64> {
    let read = reader.read(file, piece, size).ok().flatten();
    read.map_or_else(|| vec![UNKNOWN_HASH; piece.len()], |read| read.hashes)
}

/// 256 MiB of hashes cover 256 GiB. Beyond that, only the primary's hashes find damage.
const STORED_MAX: usize = 32 * 1024 * 1024;

/// After more changes than this, writing all hashes again is as cheap.
const UNSAVED_MAX: usize = 100_000;

/// An object with more damaged runs counts as damaged from the first run to the last.
const RUNS_MAX: usize = 4_096;

/// These fit into one frame. The following checks report the rest.
const REPORTED_RUNS_MAX: usize = 100_000;

/// After this many repairs of the same blocks, the standby reports its disk as unusable.
const REPAIRS_MAX: u32 = 3;
