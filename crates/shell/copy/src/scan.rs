//! Finding the blocks that a receiver lacks.
//!
//! Owns: the hash of each block that was handed on, and which blocks are to be read again.
//! Does not know: when writers stand still; where blocks go.
//! Invariant: the receiver has each block as its hash here says, and a block that may differ from
//! its hash is due.

use std::collections::BTreeMap;
use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use safefs::Root;
use twox_hash::XxHash3_64;

use crate::tree::Tree;
use crate::walk::Listing;
use crate::{BLOCK_BYTES, Changes, FOLDER_BYTES_MAX, NoWriters, PIECE_BYTES, Sink, bad};

/// One folder, as one receiver has it.
#[derive(Debug)]
pub struct Scanner {
    pub(crate) folder: PathBuf,
    /// Secret from programs, which could else write a block with the hash of the last.
    pub(crate) seed: u64,
    pub(crate) listing: Listing,
    objects: BTreeMap<u64, Object>,
    /// Object and block at which the next check begins.
    cursor: (u64, usize),
    /// Blocks that the last check found changed: the next changes have to name them.
    suspects: Vec<(u64, usize)>,
    missed: Option<PathBuf>,
    /// Changes were taken, and not worked in.
    pub(crate) has_lost_changes: bool,
}

/// Ranges count blocks.
#[derive(Debug, Default)]
struct Object {
    hashes: Vec<u64>,
    due: Vec<Range<usize>>,
    /// Handed on since the receiver last confirmed.
    unconfirmed: Vec<Range<usize>>,
}

/// Bytes that are due.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Due {
    pub(crate) once: u64,
    /// Of files that will be due as a whole next time too: reading ahead gains nothing.
    pub(crate) always: u64,
}

impl Scanner {
    /// For a receiver that has nothing.
    #[must_use]
    pub fn new(folder: PathBuf) -> Self {
        Self {
            seed: RandomState::new().hash_one(&folder),
            folder,
            listing: Listing::default(),
            objects: BTreeMap::new(),
            cursor: (0, 0),
            suspects: Vec::new(),
            missed: None,
            has_lost_changes: false,
        }
    }

    /// The tree of the last round.
    #[must_use]
    pub fn tree(&self) -> &Tree {
        &self.listing.tree
    }

    /// A file that changed where the writers' ranges did not say so. They do not count since.
    #[must_use]
    pub fn missed(&self) -> Option<&PathBuf> {
        self.missed.as_ref()
    }

    /// Begins again, with a receiver that tells what it has.
    pub(crate) fn reset(&mut self) {
        *self = Self { missed: self.missed.take(), ..Self::new(self.folder.clone()) };
    }

    /// Takes the receiver's next hashes of an object; `told` counts all so far.
    pub(crate) fn learn(&mut self, object: u64, hashes: &[u64], told: &mut u64) -> io::Result<()> {
        *told += hashes.len() as u64 + 16;
        if *told > 2 * FOLDER_BYTES_MAX / BLOCK_BYTES {
            return Err(bad("more hashes than a copy can have"));
        }
        self.objects.entry(object).or_default().hashes.extend(hashes);
        Ok(())
    }

    pub(crate) fn confirm(&mut self) {
        self.objects.values_mut().for_each(|object| object.unconfirmed = Vec::new());
    }

    /// Hands on again what was not confirmed: the receiver may have it or not.
    pub(crate) fn take_back(&mut self) {
        for object in self.objects.values_mut() {
            for range in merged(std::mem::take(&mut object.unconfirmed), object.hashes.len()) {
                object.hashes[range.clone()].fill(UNKNOWN);
                object.due.push(range);
            }
        }
    }

    /// Works in a new listing, and the changes since the last.
    pub(crate) fn plan(&mut self, listing: Listing, changes: &Changes) -> Due {
        let last = std::mem::replace(&mut self.listing, listing);
        let is_trusted = self.missed.is_none();
        let ranges = changes.ranges.as_ref().filter(|_| is_trusted);
        self.objects.retain(|id, _| self.listing.find(*id).is_some_and(|(_, one)| one.is_file()));
        let mut due = Due::default();
        for (id, inode) in &self.listing.inodes {
            let entry = &self.listing.tree.entries[inode.at];
            if !entry.is_file() {
                continue;
            }
            let (object, count) =
                (self.objects.entry(*id).or_default(), blocks(&(0..entry.size)).end);
            let old = last.find(*id).filter(|(_, was)| was.is_file() && !self.has_lost_changes);
            let (is_mapped, written) =
                (changes.mapped.contains(id), ranges.and_then(|all| all.get(id)));
            let is_known = old.is_some_and(|(old, was)| {
                let is_alike = (was.size, was.modified_s, was.modified_ns)
                    == (entry.size, entry.modified_s, entry.modified_ns);
                match ranges {
                    Some(_) if inode.is_same_file(old) => is_alike || written.is_some(),
                    _ => is_alike && inode.is_unchanged_since(old),
                }
            });
            object.due.extend(written.into_iter().flatten().map(blocks));
            match old.map(|(_, was)| was.size).filter(|_| is_known && !is_mapped) {
                Some(size) if size == entry.size => {}
                Some(size) => object.due.push(blocks(&(size.min(entry.size)..entry.size))),
                None => object.due.push(0..count),
            }
            object.hashes.resize(count, UNKNOWN);
            object.due = merged(std::mem::take(&mut object.due), count);
            let bytes = object.due.iter().map(Range::len).sum::<usize>() as u64 * BLOCK_BYTES;
            let recurs = old.is_some() && (is_mapped || !is_trusted || !changes.is_tracked);
            *(if recurs { &mut due.always } else { &mut due.once }) += bytes;
        }
        self.has_lost_changes = false;
        due.once += self.judge_suspects();
        due
    }

    /// After a change that nobody told of, everything is due; returns its bytes.
    fn judge_suspects(&mut self) -> u64 {
        let is_untold = |(id, block): &(u64, usize)| {
            self.objects.get(id).is_some_and(|object| {
                *block < object.hashes.len() && !object.due.iter().any(|due| due.contains(block))
            })
        };
        let Some((id, _)) = std::mem::take(&mut self.suspects).into_iter().find(is_untold) else {
            return 0;
        };
        self.missed = self.listing.inodes.get(&id).map(|inode| self.listing.tree.path(inode.at));
        self.make_all_due();
        self.tree().sizes().values().sum()
    }

    fn make_all_due(&mut self) {
        for object in self.objects.values_mut() {
            object.due.clear();
            object.due.push(0..object.hashes.len());
        }
    }

    /// Reads what is due, and hands on what differs; after each piece `sink` gets no bytes, as a
    /// sign of progress. `false` if files have moved or shrunk since the listing; they stay due.
    pub(crate) fn read_due(&mut self, root: &Root, sink: &mut Sink<'_>) -> io::Result<bool> {
        let (mut is_whole, mut buffer) = (true, vec![0; PIECE_BYTES as usize]);
        for (id, object) in self.objects.iter_mut().filter(|(_, object)| !object.due.is_empty()) {
            let size = self.listing.find(*id).map_or(0, |(_, entry)| entry.size);
            let Some(file) = self.listing.open(root, *id)? else {
                is_whole = false;
                continue;
            };
            let mut rest = Vec::new();
            for piece in object.due.clone().into_iter().flat_map(pieces) {
                let Some(bytes) = read(&file, &piece, size, &mut buffer)? else {
                    rest.push(piece);
                    continue;
                };
                for run in object.update(piece.start, hashes(self.seed, bytes)) {
                    let at = |block: usize| ((block - piece.start) * BLOCK).min(bytes.len());
                    sink(*id, (run.start * BLOCK) as u64, &bytes[at(run.start)..at(run.end)])?;
                }
                sink(*id, 0, &[])?;
            }
            is_whole &= rest.is_empty();
            object.due = rest;
        }
        Ok(is_whole)
    }

    /// Compares the next 8 MiB with their hashes, while the writers run. The next round finds out
    /// whether it is told of the differences.
    pub fn check_some(&mut self) -> io::Result<()> {
        let (root, mut buffer) = (Root::open(&self.folder)?, vec![0; PIECE_BYTES as usize]);
        let ((first, start), mut left) = (std::mem::take(&mut self.cursor), CHECKED_BLOCKS);
        for (id, object) in self.objects.range(first..).filter(|(_, one)| !one.hashes.is_empty()) {
            let size = self.listing.find(*id).map_or(0, |(_, entry)| entry.size);
            let Some(file) = self.listing.open(&root, *id)? else { continue };
            for piece in pieces(if *id == first { start } else { 0 }..object.hashes.len()) {
                if left == 0 {
                    self.cursor = (*id, piece.start);
                    return Ok(());
                }
                left = left.saturating_sub(piece.len());
                let bytes = read(&file, &piece, size, &mut buffer)?.unwrap_or_default();
                let found = piece.zip(hashes(self.seed, bytes));
                let changed = found.filter(|(block, hash)| object.hashes[*block] != *hash);
                self.suspects.extend(changed.map(|(block, _)| (*id, block)));
            }
        }
        Ok(())
    }

    /// Reads every name and byte; `true` if the receiver has confirmed just these.
    pub(crate) fn is_all_confirmed(
        &mut self,
        proceed: &dyn Fn() -> io::Result<()>,
    ) -> io::Result<bool> {
        let root = Root::open(&self.folder)?;
        let mut is_same =
            Listing::read(&root, &Listing::default(), &mut NoWriters)?.tree == *self.tree();
        self.take_back();
        self.make_all_due();
        let is_whole = self.read_due(&root, &mut |_, _, bytes| {
            is_same &= bytes.is_empty();
            proceed()
        })?;
        Ok(is_whole && is_same)
    }
}

impl Object {
    /// Takes the hashes of the blocks from `first` on; returns the runs of those that differ.
    fn update(&mut self, first: usize, hashes: impl Iterator<Item = u64>) -> Vec<Range<usize>> {
        let mut runs = Vec::new();
        for (block, hash) in (first..).zip(hashes) {
            if std::mem::replace(&mut self.hashes[block], hash) != hash {
                runs.push(block..block + 1);
            }
        }
        let runs = merged(runs, usize::MAX);
        self.unconfirmed.extend(runs.iter().cloned());
        runs
    }
}

pub(crate) fn hashes(seed: u64, bytes: &[u8]) -> impl Iterator<Item = u64> {
    bytes
        .chunks(BLOCK)
        .map(move |block| XxHash3_64::oneshot_with_seed(seed, block).max(UNKNOWN + 1))
}

/// `None` if the file is shorter than `size` by now.
fn read<'a>(
    file: &File,
    piece: &Range<usize>,
    size: u64,
    buffer: &'a mut [u8],
) -> io::Result<Option<&'a [u8]>> {
    let offset = (piece.start * BLOCK) as u64;
    let bytes = &mut buffer[..(piece.len() * BLOCK).min(size.saturating_sub(offset) as usize)];
    match file.read_exact_at(bytes, offset) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
        read => read.map(|()| Some(&*bytes)),
    }
}

fn blocks(bytes: &Range<u64>) -> Range<usize> {
    (bytes.start / BLOCK_BYTES) as usize..bytes.end.div_ceil(BLOCK_BYTES) as usize
}

/// Cuts at the borders of pieces.
fn pieces(range: Range<usize>) -> impl Iterator<Item = Range<usize>> {
    let step = PIECE_BYTES as usize / BLOCK;
    (range.start / step..range.end.div_ceil(step))
        .map(move |piece| range.start.max(piece * step)..range.end.min((piece + 1) * step))
}

/// In order, apart from each other, and below `end`.
fn merged(mut ranges: Vec<Range<usize>>, end: usize) -> Vec<Range<usize>> {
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

const BLOCK: usize = BLOCK_BYTES as usize;

/// The hash of a block of which the receiver may have anything.
const UNKNOWN: u64 = 0;

const CHECKED_BLOCKS: usize = 1024;
