//! Making a snapshot of a folder that is in use.
//!
//! Owns: chunks of 1 MiB at fixed places, and the blocks that change while they are sent.
//! Does not know: how changes are found.
//! Invariant: a snapshot is one moment, as a round of a copy is. Later passes only put blocks
//! aside, so that they catch up with a database that writes all over its files.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use copy::{PIECE_BYTES, Scanner, Tree, Writers};

use crate::blobs::{Blobs, Kind};
use crate::crypto::Id;
use crate::lock::Lock;
use crate::node::{Node, write_directory};
use crate::{Repository, Snapshot};

struct Saver<'a> {
    lock: Lock<'a>,
    blobs: Blobs<'a>,
    /// By object and number.
    chunks: BTreeMap<(u64, u64), Chunk>,
    /// The bytes of patches, in a file without a name.
    spool: File,
    spooled: u64,
    scratch: &'a Path,
}

#[derive(Default)]
struct Chunk {
    /// A blob, and its length.
    base: Option<(Id, usize)>,
    /// Start in the chunk, length, and place in the spool; the oldest first.
    patches: Vec<(usize, usize, u64)>,
}

impl Repository {
    /// Saves `folder` as `/VOLUME`. Blocks that change meanwhile need room in `scratch`.
    pub fn save(
        &self,
        volume: &str,
        folder: &Path,
        scratch: &Path,
        writers: &mut dyn Writers,
    ) -> io::Result<Snapshot> {
        let lock = insist(LOCK_LIMIT, || writers.proceed().and_then(|()| Lock::shared(self)))?;
        let (blobs, spool) = (Blobs::load(self)?.0, tempfile::tempfile_in(scratch)?);
        let mut saver = Saver { lock, blobs, chunks: BTreeMap::new(), spool, spooled: 0, scratch };
        let mut scanner = Scanner::new(folder.to_owned());
        let round = insist(ROUND_LIMIT, || {
            scanner.round(writers, &mut |object, at, bytes| saver.take(object, at, bytes))
        })?;
        let (sizes, mut contents) = (scanner.tree().sizes(), BTreeMap::new());
        for (object, size) in &sizes {
            let chunk =
                |number| writers.proceed().and_then(|()| saver.finish(*object, number, *size));
            let chunks = (0..size.div_ceil(PIECE_BYTES)).map(chunk);
            contents.insert(*object, chunks.collect::<io::Result<Vec<Id>>>()?);
        }
        let tree = saver.put_tree(volume, scanner.tree(), &contents)?;
        saver.blobs.flush()?;
        saver.lock.keep()?;
        let (size_bytes, added_bytes) = (sizes.values().sum(), saver.blobs.added_bytes);
        self.add_snapshot(
            volume,
            Snapshot { id: tree, time_ms: round.moment.0, size_bytes, added_bytes, tree },
        )
    }
}

/// Tries again while something is busy, up to `limit` after the first failure.
fn insist<T>(limit: Duration, mut attempt: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let mut since = None;
    loop {
        match attempt() {
            Err(error)
                if error.kind() == io::ErrorKind::ResourceBusy
                    && since.get_or_insert_with(Instant::now).elapsed() < limit => {}
            result => return result,
        }
        std::thread::sleep(Duration::from_secs(2));
    }
}

impl Saver<'_> {
    fn take(&mut self, object: u64, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.lock.keep()?;
        let chunk = self.chunks.entry((object, offset / PIECE_BYTES)).or_default();
        let start = (offset % PIECE_BYTES) as usize;
        if start == 0 && chunk.base.is_none() && chunk.patches.is_empty() {
            chunk.base = Some((self.blobs.put(Kind::Data, bytes)?, bytes.len()));
            return Ok(());
        }
        if copy::free_bytes(self.scratch)? < bytes.len() as u64 {
            return Err(io::Error::other(
                "the node has no room for what changes during the backup",
            ));
        }
        self.spool.write_all_at(bytes, self.spooled)?;
        chunk.patches.push((start, bytes.len(), self.spooled));
        self.spooled += bytes.len() as u64;
        Ok(())
    }

    fn finish(&mut self, object: u64, number: u64, size: u64) -> io::Result<Id> {
        self.lock.keep()?;
        let length = (size - number * PIECE_BYTES).min(PIECE_BYTES) as usize;
        let Chunk { base, patches } = self.chunks.remove(&(object, number)).unwrap_or_default();
        let mut bytes = match base {
            Some((id, own)) if own == length && patches.is_empty() => return Ok(id),
            Some((id, _)) => self.blobs.get(Kind::Data, id)?,
            None => Vec::new(),
        };
        bytes.resize(PIECE_BYTES as usize, 0);
        for (start, length, place) in patches {
            self.spool.read_exact_at(&mut bytes[start..start + length], place)?;
        }
        self.blobs.put(Kind::Data, &bytes[..length])
    }

    /// From the last entry to the first, so that a directory comes after all that it holds.
    fn put_tree(
        &mut self,
        volume: &str,
        tree: &Tree,
        contents: &BTreeMap<u64, Vec<Id>>,
    ) -> io::Result<Id> {
        let mut links = BTreeMap::<u64, u64>::new();
        tree.entries.iter().for_each(|entry| *links.entry(entry.object).or_default() += 1);
        let mut inside = BTreeMap::<Option<usize>, Vec<Node>>::new();
        for (at, entry) in tree.entries.iter().enumerate().rev() {
            let mut node = Node::of(entry, if at == 0 { volume.as_bytes() } else { &entry.name });
            (node.links, node.content) =
                (links[&entry.object], contents.get(&entry.object).cloned());
            if entry.is_dir() {
                node.subtree = Some(self.put_directory(inside.remove(&Some(at)))?);
            }
            inside.entry((at > 0).then_some(entry.parent as usize)).or_default().push(node);
        }
        self.put_directory(inside.remove(&None))
    }

    fn put_directory(&mut self, backwards: Option<Vec<Node>>) -> io::Result<Id> {
        self.lock.keep()?;
        let nodes = backwards.into_iter().flatten().rev().collect();
        self.blobs.put(Kind::Tree, &write_directory(nodes)?)
    }
}

/// For a prune to end, or the lock of one that was killed to become stale.
const LOCK_LIMIT: Duration = Duration::from_secs(31 * 60);

/// For containers that are starting or ending, and for a burst of writes.
const ROUND_LIMIT: Duration = Duration::from_secs(30);
