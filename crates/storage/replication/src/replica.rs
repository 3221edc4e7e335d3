//! A copy on the standby's disk.
//!
//! It consists of `objects/NUMBER`, a file for each inode of the primary, `state`, which has the
//! tree, and `hashes`. A sync in progress adds its `journal`, and its state as `prepared`, then
//! `committed`. An object that the state names is written only from the journal of a committed
//! sync, and doing that twice does no harm. New objects are written at once.
//!
//! A copy whose journal or state is damaged keeps what is intact, because it may be the last one.
//! It reports damaged blocks, across restarts too, until the primary has repaired it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use prost::Message;

use crate::error::OtherDirectory;
use crate::frame::{BlockData, CopyState, FRAME_BYTES_MAX, SyncHeader};
use crate::journal::{self, JournalWriter};
use crate::probe::PromotionProbe;
use crate::reuse::create_objects_dir;
use crate::state_file::{StateFile, StoredDamage};
use crate::tree::fsync_all;
use crate::{BLOCK_BYTES, CopyChecksums, DIRECTORY_BYTES_MAX, FileTree, PIECE_BYTES, invalid_data};

/// The copy in one directory, which has one user at a time.
#[derive(Debug)]
pub struct Replica {
    pub(crate) dir: PathBuf,
    pub(crate) state: CopyState,
    /// The sizes of the objects that the state lists.
    pub(crate) sizes: BTreeMap<u64, u64>,
    pub(crate) checksums: CopyChecksums,
    pub(crate) damage: StoredDamage,
    probe: PromotionProbe,
    prepared: Option<StateFile>,
    journal: Option<JournalWriter>,
    journal_bytes: u64,
    /// The objects that the sync in progress has in its journal, and those it has written directly.
    journaled: BTreeSet<u64>,
    created: BTreeSet<u64>,
    /// The disk may have objects that neither the state nor `created` names.
    has_unknown_strays: bool,
    /// The object that was written last.
    current: Option<(u64, File)>,
    /// The number of bytes that may be written before the free disk space is checked again.
    free_budget: u64,
}

impl Replica {
    /// Returns the header of the copy in `dir`, unless there is no copy or its state is unusable.
    /// The copy is complete if its sync number is not zero.
    pub fn read_header(dir: &Path) -> io::Result<Option<SyncHeader>> {
        let head = match StateFile::read_header(&dir.join(COMMITTED)) {
            Ok(None) => StateFile::read_header(&dir.join(STATE)),
            committed => committed,
        };
        head.or_else(|error| if is_damage(&error) { Ok(None) } else { Err(error) })
    }

    /// `false` if somebody has deleted the state or all objects.
    #[must_use]
    pub fn is_present(dir: &Path) -> bool {
        dir.join(STATE).exists() && dir.join(OBJECTS).exists()
    }

    /// Like [`Self::open`], but a copy whose state or journal is unusable starts over as an
    /// incomplete one. Its objects stay, so that the primary sends only what differs.
    pub fn open_for_sync(
        dir: &Path,
        volume: &SyncHeader,
        checksums: CopyChecksums,
    ) -> io::Result<Self> {
        match Self::open(dir, volume, checksums) {
            Err(error) if is_damage(&error) => {
                for name in [STATE, COMMITTED] {
                    remove_file(&dir.join(name))?;
                }
                Self::open(dir, volume, CopyChecksums::default())
            }
            opened => opened,
        }
    }

    /// Opens the copy in `dir` and finishes its last sync. If there is no copy, starts an empty one
    /// of `volume`. `checksums` is the result of the last [`Self::close`], and is ignored if it is
    /// out of date.
    pub fn open(dir: &Path, volume: &SyncHeader, checksums: CopyChecksums) -> io::Result<Self> {
        create_objects_dir(dir)?;
        let StateFile { mut state, damage, .. } = match read_applied_state(dir)? {
            Some(file) => file,
            None => {
                let file = StateFile::new(CopyState {
                    head: SyncHeader { round: 0, ..volume.clone() },
                    tree: FileTree::default(),
                });
                safefs::write_atomic(&dir.join(STATE), &file.encode())?;
                fsync_all(
                    &dir.ancestors().skip(1).take(3).map(Path::to_owned).collect::<Vec<_>>(),
                )?;
                file
            }
        };
        if state.head.round > 0 {
            state.tree.validate()?;
        }
        if damage.is_tree_suspect {
            take_sizes_from_objects(&mut state.tree, dir);
        }

        let latest = Self::read_header(dir)?.unwrap_or_default();
        let known = Some(checksums).filter(|checksums| checksums.head == state.head);
        let is_loaded = known.is_none();
        let known = known.or_else(|| CopyChecksums::load(dir, &[&state.head, &latest]));
        let mut checksums = known.unwrap_or_default();
        if is_loaded && checksums.head == state.head && latest != state.head {
            checksums.retain(&state.tree.sizes());
            checksums.note_incomplete();
        }
        checksums.head = state.head.clone();
        checksums.note_awaiting_repair(damage.blocks());
        checksums.use_seed(latest.seed);
        let mut copy = Self {
            dir: dir.to_owned(),
            sizes: state.tree.sizes(),
            state,
            checksums,
            damage,
            probe: PromotionProbe::default(),
            prepared: None,
            journal: None,
            journal_bytes: 0,
            journaled: BTreeSet::new(),
            created: BTreeSet::new(),
            has_unknown_strays: true,
            current: None,
            free_budget: 0,
        };
        copy.apply()?;
        if is_loaded {
            copy.checksums.retain(&copy.sizes);
        }
        Ok(copy)
    }

    #[must_use]
    pub fn close(self) -> CopyChecksums {
        self.checksums
    }

    #[must_use]
    pub fn head(&self) -> &SyncHeader {
        &self.state.head
    }

    /// Durably commits the prepared sync of the copy in `dir`.
    pub fn commit(dir: &Path) -> io::Result<()> {
        rename(dir, PREPARED, COMMITTED)
    }

    /// Builds the directory of the last complete sync, unless it exists already. The directory
    /// shares its files with the copy, so the copy must not accept syncs once the directory is in
    /// use.
    pub fn build(&mut self, dest: &Path) -> io::Result<()> {
        if !self.checksums.is_built || !dest.exists() {
            self.discard_directory(dest)?;
            self.state.tree.build(&self.dir.join(OBJECTS), dest)?;
            self.checksums.is_built = true;
        }
        Ok(())
    }

    /// `true` if [`Self::build`] has nothing left to do.
    #[must_use]
    pub fn is_built(&self) -> bool {
        self.checksums.is_built
    }

    /// Fills vanished and truncated objects with zeros, so that the rest of a damaged copy can be
    /// built.
    pub fn fill_gaps(&mut self) -> io::Result<()> {
        self.begin_scrub()?;
        for object in self.checksums.damaged_objects() {
            let size = self.sizes.get(&object).copied().unwrap_or(0);
            if self.open_object(object)?.is_none_or(|file| file.metadata.len() < size) {
                self.resize(object, size)?;
                fsync_all(&[self.path(object)])?;
            }
        }
        Ok(())
    }

    /// Removes a directory that was built for a move which then did not happen.
    pub(crate) fn discard_directory(&mut self, dest: &Path) -> io::Result<()> {
        self.checksums.is_built = false;
        safefs::remove(dest)
    }

    /// Frees the disk space of a sync that did not finish.
    pub fn abandon(&mut self) -> io::Result<()> {
        self.apply()?;
        self.has_unknown_strays = true;
        self.remove_strays(&BTreeMap::new())
    }

    /// Fails if the primary's directory is no longer the one that this copy was made of, although
    /// no failover, move or restore explains it. Its disk is probably not mounted, or has been
    /// rolled back to a snapshot.
    pub fn check_same_directory(
        &self,
        head: &SyncHeader,
        tree: Option<&FileTree>,
    ) -> io::Result<()> {
        let own = self.head();
        let is_explained = (own.generation, own.replaced_by) != (head.generation, head.replaced_by);
        let differs = match (own.directory, head.directory) {
            (0, _) | (_, 0) => tree.is_some_and(|tree| tree.root() != self.state.tree.root()),
            (own, theirs) => own != theirs,
        };
        let is_older = head.is_extended && head.progress < own.progress;
        if own.round > 0 && (differs || is_older) && !is_explained {
            return Err(io::Error::other(OtherDirectory));
        }
        Ok(())
    }

    pub(crate) fn set_renumbered(&mut self, state: CopyState) {
        self.sizes = state.tree.sizes();
        self.checksums.head = state.head.clone();
        self.checksums.is_built = false;
        self.state = state;
        self.current = None;
    }

    pub(crate) fn add(&mut self, data: BlockData) -> io::Result<()> {
        let length = data.bytes.len() as u64;
        if data.offset > DIRECTORY_BYTES_MAX || length + u64::from(data.zeros) > PIECE_BYTES {
            return Err(invalid_data("received data beyond the maximum file size"));
        }
        if self.free_budget < length + BLOCK_BYTES {
            // Applying the journal may take as much again.
            let free = free_bytes(&self.dir)?.saturating_sub(self.journal_bytes);
            self.free_budget = (free / 2).min(16 * PIECE_BYTES);
        }
        self.free_budget =
            self.free_budget.checked_sub(length + BLOCK_BYTES).ok_or(Errno::ENOSPC)?;
        if !self.sizes.contains_key(&data.object) {
            self.created.insert(data.object);
            return self.write(&data);
        }
        self.journaled.insert(data.object);
        self.journal_bytes += length;
        let journal = self.take_journal()?;
        self.journal.insert(journal).append(data)
    }

    /// Writes everything of a sync to disk, so that a rename can commit it.
    pub(crate) fn prepare(&mut self, state: CopyState) -> io::Result<()> {
        state.tree.validate()?;
        let tree_bytes = state.encoded_len();
        if tree_bytes > FRAME_BYTES_MAX {
            return Err(invalid_data(format!("invalid tree of {tree_bytes} bytes")));
        }
        // A sync that cannot be promoted must not replace one that can.
        self.probe.try_tree(&state.tree, &self.dir)?;
        let mut written = [JOURNAL, PREPARED].map(|name| self.dir.join(name)).to_vec();
        for (object, size) in state.tree.sizes() {
            if size > DIRECTORY_BYTES_MAX {
                return Err(invalid_data(format!("invalid file of {size} bytes")));
            }
            match self.sizes.get(&object) {
                None => {
                    self.resize(object, size)?;
                    written.push(self.path(object));
                }
                // Applying would fill a vanished or truncated object with holes, unnoticed.
                Some(old) if *old != size || self.journaled.contains(&object) => {
                    self.open_object(object)?;
                }
                Some(_) => {}
            }
        }

        let journal = Some(self.take_journal()?.finish()?);
        let file = StateFile { journal, ..StateFile::new(state) };
        fs::write(self.dir.join(PREPARED), file.encode())?;
        written.extend([self.dir.join(OBJECTS), self.dir.clone()]);
        self.prepared = Some(file);
        fsync_all(&written)
    }

    /// Applies the journal if its sync is committed, and then removes it.
    pub(crate) fn apply(&mut self) -> io::Result<()> {
        self.journal = None;
        self.journal_bytes = 0;
        self.journaled.clear();
        // The file may have been deleted or replaced since it was opened.
        self.current = None;
        let committed = self.dir.join(COMMITTED);
        let file = match self.prepared.take() {
            Some(file) if committed.try_exists()? => Some(file),
            _ => StateFile::read(&committed)?,
        };
        if let Some(file) = file {
            self.apply_committed(file)?;
        }

        // In this order, so that no prepared state is ever committed without its journal.
        remove_file(&self.dir.join(PREPARED))?;
        remove_file(&self.dir.join(JOURNAL))
    }

    /// An earlier attempt may have applied a part, so there is no way back to the previous sync,
    /// even if the journal is damaged.
    fn apply_committed(&mut self, mut file: StateFile) -> io::Result<()> {
        let mut touched = BTreeSet::new();
        let path = self.dir.join(JOURNAL);
        let skipped_blocks = journal::replay(&path, file.journal.as_ref(), &mut |data| {
            touched.insert(data.object);
            self.write(&data)
        })?;
        if skipped_blocks > file.damage.skipped_blocks {
            file.damage.skipped_blocks = skipped_blocks;
            safefs::write_atomic(&self.dir.join(COMMITTED), &file.encode())?;
        }

        let StateFile { mut state, damage, .. } = file;
        if damage.is_tree_suspect {
            take_sizes_from_objects(&mut state.tree, &self.dir);
        }
        let sizes = state.tree.sizes();
        for (object, size) in &sizes {
            if touched.contains(object) || self.sizes.get(object).is_some_and(|old| old != size) {
                self.resize(*object, *size)?;
                touched.insert(*object);
            }
        }
        fsync_all(&Vec::from_iter(touched.into_iter().map(|object| self.path(object))))?;
        self.checksums.save(&self.dir, &state.head)?;
        rename(&self.dir, COMMITTED, STATE)?;

        self.checksums.note_committed(&state.head);
        self.checksums.note_awaiting_repair(damage.blocks());
        self.state = state;
        self.damage = damage;
        let former = std::mem::replace(&mut self.sizes, sizes);
        self.remove_strays(&former)
    }

    fn resize(&mut self, object: u64, size: u64) -> io::Result<()> {
        self.checksums.note_size(object, size);
        self.file(object)?.set_len(size)
    }

    fn remove_strays(&mut self, former: &BTreeMap<u64, u64>) -> io::Result<()> {
        self.current = None;
        if self.damage.is_tree_suspect {
            self.has_unknown_strays = true;
            return Ok(());
        }

        let mut candidates = Vec::from_iter(std::mem::take(&mut self.created));
        candidates.extend(former.keys());
        if std::mem::take(&mut self.has_unknown_strays) {
            candidates.extend(self.stored_objects()?);
        }
        for object in candidates.into_iter().filter(|object| !self.sizes.contains_key(object)) {
            self.checksums.note_size(object, 0);
            remove_file(&self.path(object))?;
        }
        Ok(())
    }

    pub(crate) fn stored_objects(&self) -> io::Result<Vec<u64>> {
        let number = |file: fs::DirEntry| file.file_name().to_str()?.parse().ok();
        fs::read_dir(self.dir.join(OBJECTS))?
            .filter_map(|file| file.map(number).transpose())
            .collect()
    }

    fn write(&mut self, data: &BlockData) -> io::Result<()> {
        self.checksums.note_written(data);
        let file = self.file(data.object)?;
        if data.zeros == 0 {
            return file.write_all_at(&data.bytes, data.offset);
        }
        let hole = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        match fallocate(file, hole, data.offset.cast_signed(), data.zeros.into()) {
            Err(Errno::EOPNOTSUPP) => file.write_all_at(&vec![0; data.zeros as usize], data.offset),
            punched => Ok(punched?),
        }
    }

    fn file(&mut self, object: u64) -> io::Result<&File> {
        let file = match self.current.take() {
            Some((last, file)) if last == object => file,
            _ => {
                File::options().write(true).create(true).truncate(false).open(self.path(object))?
            }
        };
        Ok(&self.current.insert((object, file)).1)
    }

    fn take_journal(&mut self) -> io::Result<JournalWriter> {
        self.journal.take().map_or_else(|| JournalWriter::create(&self.dir.join(JOURNAL)), Ok)
    }

    pub(crate) fn path(&self, object: u64) -> PathBuf {
        object_path(&self.dir, object)
    }
}

/// The disk space that copies may use. The last 5 % of the disk, up to 256 MiB, is reserved for the
/// node's own records.
pub fn free_bytes(dir: &Path) -> io::Result<u64> {
    let disk = nix::sys::statvfs::statvfs(dir)?;
    let bytes = |blocks: u64| blocks.saturating_mul(disk.fragment_size());
    Ok(bytes(disk.blocks_available()).saturating_sub(bytes(disk.blocks() / 20).min(256 << 20)))
}

/// If `state` is unusable, a committed sync stands in for it, because that is about to replace it.
fn read_applied_state(dir: &Path) -> io::Result<Option<StateFile>> {
    match StateFile::read(&dir.join(STATE)) {
        Err(error) if is_damage(&error) => {
            let mut file = StateFile::read(&dir.join(COMMITTED))?.ok_or(error)?;
            file.damage.is_tree_suspect = true;
            Ok(Some(file))
        }
        found => found,
    }
}

/// A damaged size would otherwise cut off the end of a good object.
fn take_sizes_from_objects(tree: &mut FileTree, dir: &Path) {
    for entry in tree.entries.iter_mut().filter(|entry| entry.is_file()) {
        let found = object_path(dir, entry.object).metadata();
        entry.size = found.map_or(entry.size, |metadata| metadata.len());
    }
}

fn object_path(dir: &Path, object: u64) -> PathBuf {
    dir.join(OBJECTS).join(object.to_string())
}

fn is_damage(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
}

fn remove_file(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

fn rename(dir: &Path, from: &str, to: &str) -> io::Result<()> {
    fs::rename(dir.join(from), dir.join(to))?;
    File::open(dir)?.sync_all()
}

pub(crate) const OBJECTS: &str = "objects";
pub(crate) const STATE: &str = "state";
pub(crate) const JOURNAL: &str = "journal";
pub(crate) const PREPARED: &str = "prepared";
const COMMITTED: &str = "committed";
