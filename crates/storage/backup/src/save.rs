//! Creates snapshots of directories that are in use, all at the same point in time.
//!
//! Files are cut into chunks of 1 MiB at fixed offsets. Blocks that change during the upload are
//! only put aside, so that later passes catch up with a database that writes all over its files.
//!
//! A snapshot is written only after its packs, or a sample of them, have been read back. If one is
//! damaged, the directories are read once more, and the lost blobs are uploaded again.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use replication::{DirectoryWriters, FileTree, PIECE_BYTES, Scanner};

use crate::blobs::BlobWriter;
use crate::crypto::ContentId;
use crate::index::{BlobKey, BlobKind, INDEX, Index, pack_path};
use crate::lock::{RepositoryLock, retry_while_busy};
use crate::spool::{Spool, Spooled};
use crate::tree_node::{TreeNode, encode_directory};
use crate::{BackupSnapshot, CancelCheck, Repository, check, invalid_data};

/// One directory to back up.
pub struct BackupSource<'a> {
    pub repository: &'a Repository,
    /// The snapshot has the path `/VOLUME`, followed by any qualifier of the repository's owner.
    pub volume: &'a str,
    pub directory: PathBuf,
    /// The other volumes that belong to this moment, even if they cannot be backed up now.
    pub group: Vec<String>,
    pub created_ms: u64,
    pub is_after_empty_start: bool,
    pub is_initial: bool,
    /// Read back all of the backup, however large it is.
    pub reads_all: bool,
}

#[derive(Debug)]
pub struct SavedBackup {
    pub snapshot: BackupSnapshot,
    /// Every pack of the backup was read back from the target.
    pub is_read_back: bool,
    /// Paths of damaged or missing files. This backup does not depend on them, but older ones may.
    pub damaged: Vec<String>,
}

struct Saver<'a> {
    source: &'a BackupSource<'a>,
    lock: RepositoryLock,
    blobs: BlobWriter<'a>,
    /// Keyed by object and chunk number.
    chunks: BTreeMap<(u64, u64), Chunk>,
    spool: Spool<'a>,
    /// The blobs of the snapshot.
    used: BTreeSet<BlobKey>,
    /// Packs that were read back and found intact.
    intact: BTreeSet<ContentId>,
}

#[derive(Default)]
struct Chunk {
    /// A blob, and its length.
    base: Option<(ContentId, usize)>,
    /// Blocks that have changed since, each run with its offset in the chunk, the oldest first.
    patches: Vec<(usize, Spooled)>,
}

/// Backs up the sources in one freeze of `writers`, and returns a result for each. Blocks that
/// change meanwhile are kept in `scratch`, or in memory if that has no space or does not exist.
///
/// # Errors
/// The directories could not be captured. A target that fails affects only its own result.
pub fn save(
    sources: &[BackupSource<'_>],
    scratch: &Path,
    writers: &mut dyn DirectoryWriters,
    proceed: CancelCheck<'_>,
) -> io::Result<Vec<io::Result<SavedBackup>>> {
    let mut savers: Vec<io::Result<Saver<'_>>> =
        sources.iter().map(|source| Saver::new(source, scratch, proceed)).collect();
    let mut drafts = Vec::new();
    for _ in 0..ATTEMPTS_MAX {
        if savers.iter().all(Result::is_err) {
            break;
        }
        let (scanners, time_ms) = capture(sources, &mut savers, writers)?;
        drafts.clear();
        for (saver, scanner) in savers.iter_mut().zip(&scanners) {
            drafts.push(advance(saver, |saver| saver.draft(scanner.tree(), time_ms, proceed)));
        }
        if !drafts.iter().any(|draft| matches!(draft, Some(None))) {
            break;
        }
    }
    proceed()?;
    let mut drafts = drafts.into_iter().map(Option::flatten);
    let commit = |saver: io::Result<Saver<'_>>| {
        let draft = drafts.next().flatten();
        saver?.commit(draft)
    };
    Ok(savers.into_iter().map(commit).collect())
}

/// Takes a step with a saver that has not failed yet. An error replaces the saver.
fn advance<'a, T>(
    saver: &mut io::Result<Saver<'a>>,
    step: impl FnOnce(&mut Saver<'a>) -> io::Result<T>,
) -> Option<T> {
    step(saver.as_mut().ok()?).map_err(|error| *saver = Err(error)).ok()
}

/// Hands the contents of all directories to their savers, and returns their common moment.
fn capture(
    sources: &[BackupSource<'_>],
    savers: &mut [io::Result<Saver<'_>>],
    writers: &mut dyn DirectoryWriters,
) -> io::Result<(Vec<Scanner>, u64)> {
    let mut scanners: Vec<Scanner> =
        sources.iter().map(|source| Scanner::new(source.directory.clone())).collect();
    let mut sink = |member: usize, object: u64, offset: u64, bytes: &[u8]| {
        advance(&mut savers[member], |saver| saver.add_blocks(object, offset, bytes));
        match &savers[member] {
            Err(error) if savers.iter().all(Result::is_err) => {
                Err(io::Error::other(error.to_string()))
            }
            _ => Ok(()),
        }
    };
    let stats = retry_while_busy(CAPTURE_TIMEOUT, || {
        let mut scanners: Vec<&mut Scanner> = scanners.iter_mut().collect();
        Ok(replication::capture_together(&mut scanners, writers, &mut sink)?)
    })?;
    Ok((scanners, stats.first().map_or(0, |round| round.moment.0)))
}

impl<'a> Saver<'a> {
    fn new(
        source: &'a BackupSource<'a>,
        scratch: &'a Path,
        proceed: CancelCheck<'_>,
    ) -> io::Result<Self> {
        let repository = source.repository;
        let lock = retry_while_busy(LOCK_TIMEOUT, || {
            proceed().and_then(|()| RepositoryLock::shared(repository))
        })?;
        Ok(Self {
            source,
            lock,
            blobs: BlobWriter::new(repository, Index::load(repository)?),
            chunks: BTreeMap::new(),
            spool: Spool::new(scratch),
            used: BTreeSet::new(),
            intact: BTreeSet::new(),
        })
    }

    /// Uploads the rest of the captured data and checks it. Returns `None` if it found damage.
    fn draft(
        &mut self,
        tree: &FileTree,
        time_ms: u64,
        proceed: CancelCheck<'_>,
    ) -> io::Result<Option<BackupSnapshot>> {
        self.used.clear();
        let known_damage = self.blobs.index.damaged.len();
        let root = self.put_files(tree, proceed);
        self.chunks.clear();
        self.spool.clear();
        if self.blobs.index.damaged.len() > known_damage {
            return Ok(None);
        }
        let root = root?;
        self.blobs.flush()?;
        let unread = self.packs().difference(&self.intact).copied().collect();
        // After damage in a sample, the other packs cannot be trusted either.
        let is_suspect = known_damage > 0;
        let picked = match self.source.reads_all || is_suspect {
            true => unread,
            false => check::sample(&self.blobs.index, &unread)?,
        };
        let damaged = check::find_damaged(self.source.repository, &picked, proceed)?;
        self.intact.extend(picked.into_iter().filter(|pack| !damaged.contains(pack)));
        self.blobs.index.damaged.extend(&damaged);
        Ok(damaged.is_empty().then(|| BackupSnapshot {
            id: root,
            time_ms,
            size_bytes: tree.sizes().values().sum(),
            added_bytes: self.blobs.added_bytes,
            is_after_empty_start: self.source.is_after_empty_start,
            is_initial: self.source.is_initial,
            group: self.source.group.clone(),
            created_ms: Some(self.source.created_ms),
            is_foreign: false,
            is_unrelated: false,
            is_own: true,
            cluster: self.source.repository.lineage.cluster.clone(),
            record: self.source.repository.owner.id.clone(),
            incarnation: self.source.repository.lineage.own(),
            tree: root,
        }))
    }

    /// The packs that the snapshot depends on.
    fn packs(&self) -> BTreeSet<ContentId> {
        let first_place = |key: &BlobKey| self.blobs.index.places(*key).next();
        self.used.iter().filter_map(first_place).map(|(pack, _)| pack).collect()
    }

    fn commit(self, draft: Option<BackupSnapshot>) -> io::Result<SavedBackup> {
        let index = &self.blobs.index;
        let packs = index.damaged.iter().chain(&index.missing).map(|id| pack_path(*id));
        let damaged: Vec<String> =
            packs.chain(index.unreadable.iter().map(|id| format!("{INDEX}/{id}"))).collect();
        let Some(draft) = draft else {
            let target = self.source.repository.target.name();
            let names = crate::summarize_names(&damaged);
            return Err(invalid_data(format!("{target} keeps returning damaged data: {names}")));
        };
        self.lock.check()?;
        let snapshot = self.source.repository.add_snapshot(self.source.volume, draft)?;
        Ok(SavedBackup { snapshot, is_read_back: self.packs().is_subset(&self.intact), damaged })
    }

    fn put_files(&mut self, tree: &FileTree, proceed: CancelCheck<'_>) -> io::Result<ContentId> {
        let mut contents = BTreeMap::new();
        for (object, size) in tree.sizes() {
            let chunk = |number| proceed().and_then(|()| self.finish_chunk(object, number, size));
            let chunks = (0..size.div_ceil(PIECE_BYTES)).map(chunk);
            contents.insert(object, chunks.collect::<io::Result<Vec<ContentId>>>()?);
        }
        self.used.extend(contents.values().flatten().map(|id| (BlobKind::Data, *id)));
        let directory = self.source.repository.owner.directory(self.source.volume);
        self.put_tree(&directory, tree, &contents)
    }

    fn add_blocks(&mut self, object: u64, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.lock.check()?;
        let chunk = self.chunks.entry((object, offset / PIECE_BYTES)).or_default();
        let start = (offset % PIECE_BYTES) as usize;
        if start == 0 && chunk.base.is_none() && chunk.patches.is_empty() {
            chunk.base = Some((self.blobs.put(BlobKind::Data, bytes)?, bytes.len()));
            return Ok(());
        }
        chunk.patches.push((start, self.spool.add(bytes)?));
        Ok(())
    }

    fn finish_chunk(&mut self, object: u64, number: u64, size: u64) -> io::Result<ContentId> {
        self.lock.check()?;
        let length = (size - number * PIECE_BYTES).min(PIECE_BYTES) as usize;
        let Chunk { base, patches } = self.chunks.remove(&(object, number)).unwrap_or_default();
        let mut bytes = match base {
            Some((id, own)) if own == length && patches.is_empty() => return Ok(id),
            Some((id, _)) => self.blobs.get((BlobKind::Data, id))?,
            None => Vec::new(),
        };
        bytes.resize(PIECE_BYTES as usize, 0);
        for (start, spooled) in patches {
            self.spool.read(&spooled, &mut bytes[start..])?;
        }
        self.blobs.put(BlobKind::Data, &bytes[..length])
    }

    /// Goes from the last entry to the first, so that each directory is written after its contents.
    fn put_tree(
        &mut self,
        volume: &str,
        tree: &FileTree,
        contents: &BTreeMap<u64, Vec<ContentId>>,
    ) -> io::Result<ContentId> {
        let mut links = BTreeMap::<u64, u64>::new();
        tree.entries.iter().for_each(|entry| *links.entry(entry.object).or_default() += 1);
        let mut inside = BTreeMap::<Option<usize>, Vec<TreeNode>>::new();
        for (at, entry) in tree.entries.iter().enumerate().rev() {
            let mut node =
                TreeNode::from_entry(entry, if at == 0 { volume.as_bytes() } else { &entry.name });
            node.links = links[&entry.object];
            node.content = contents.get(&entry.object).cloned();
            if entry.is_dir() {
                node.subtree = Some(self.put_directory(inside.remove(&Some(at)))?);
            }
            inside.entry((at > 0).then_some(entry.parent as usize)).or_default().push(node);
        }
        self.put_directory(inside.remove(&None))
    }

    fn put_directory(&mut self, backwards: Option<Vec<TreeNode>>) -> io::Result<ContentId> {
        self.lock.check()?;
        let nodes = backwards.into_iter().flatten().rev().collect();
        let id = self.blobs.put(BlobKind::Tree, &encode_directory(nodes)?)?;
        self.used.insert((BlobKind::Tree, id));
        Ok(id)
    }
}

/// One to find damage in a sample, one to find all of it, and one to replace it.
const ATTEMPTS_MAX: usize = 3;

/// Long enough for a prune to finish, or for the lock of a killed one to become stale.
const LOCK_TIMEOUT: Duration = Duration::from_secs(31 * 60);

/// Allows for containers that are starting or stopping, and for a burst of writes.
const CAPTURE_TIMEOUT: Duration = Duration::from_secs(30);
