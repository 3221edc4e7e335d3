//! Reuses data that a standby's node already has, so that only differences are sent.
//!
//! Objects are named by the primary's inode numbers, which change with each failover, move and
//! restore. Files are therefore matched by path. A wrong match is harmless, because the primary
//! compares the hashes of all objects afterwards.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags, OFlag, RenameFlags, renameat2};
use safefs::Root;

use crate::blocks::BlockFile;
use crate::frame::{CopyState, SyncHeader};
use crate::receive::ReusableData;
use crate::replica::{OBJECTS, STATE};
use crate::state_file::StateFile;
use crate::tree::fsync_all;
use crate::{FileTree, PIECE_BYTES, Replica, free_bytes};

impl Replica {
    /// `true` if the objects are named by the inodes of the directory that `head` describes.
    pub(crate) fn has_numbers_of(&self, head: &SyncHeader) -> bool {
        let own = self.head();
        match own.directory {
            0 => (own.generation, own.replaced_by) == (head.generation, head.replaced_by),
            directory => directory == head.directory,
        }
    }

    /// Gives each file of the primary's tree the best local data there is for its path.
    pub(crate) fn reuse(
        &mut self,
        tree: &FileTree,
        reusable: ReusableData<'_>,
        proceed: &mut dyn FnMut() -> io::Result<()>,
    ) -> io::Result<()> {
        let renumbered = self.renumber(tree, reusable.scratch, proceed);
        safefs::remove(reusable.scratch)?;
        renumbered?;
        let roots = reusable.directories.iter().filter_map(|path| Root::open(path).ok());
        let roots: Vec<Root> = roots.collect();
        let mut present = BTreeSet::from_iter(self.stored_objects()?);
        present.extend(self.sizes.keys());
        for (at, entry) in tree.entries.iter().enumerate() {
            if !entry.is_file() || entry.size == 0 || !present.insert(entry.object) {
                continue;
            }
            proceed()?;
            let path = tree.path(at);
            let open = |root: &Root| {
                let found = root.open_no_symlinks(&path, OFlag::O_PATH | OFlag::O_NOFOLLOW)?;
                BlockFile::new(safefs::open_regular(found, OFlag::O_NONBLOCK | OFlag::O_NOATIME)?)
            };
            let Some(mut source) = roots.iter().find_map(|root| open(root).ok()) else { continue };
            // A copy, never a link: the source must not change when the object does.
            let dest = self.path(entry.object);
            if self.copy_file(&mut source, &dest, entry.size, proceed).is_err() {
                safefs::remove(&dest)?;
                proceed()?;
            }
        }
        Ok(())
    }

    /// Keeps holes, and shares extents where the file system can.
    fn copy_file(
        &self,
        source: &mut BlockFile,
        dest: &Path,
        size: u64,
        proceed: &mut dyn FnMut() -> io::Result<()>,
    ) -> io::Result<()> {
        let size = size.min(source.metadata.len());
        let mut dest = File::create_new(dest)?;
        for offset in (0..size).step_by(PIECE_BYTES as usize) {
            let length = PIECE_BYTES.min(size - offset);
            if source.is_hole(offset..offset + length) {
                continue;
            }
            proceed()?;
            if free_bytes(&self.dir)? < 2 * PIECE_BYTES {
                return Err(io::ErrorKind::StorageFull.into());
            }
            source.file.seek(SeekFrom::Start(offset))?;
            dest.seek(SeekFrom::Start(offset))?;
            io::copy(&mut (&source.file).take(length), &mut dest)?;
        }
        dest.set_len(size)
    }

    /// Renames the objects to the numbers that their paths have in `tree`. The copy stays whole
    /// throughout, because a second directory of hard links is swapped in atomically.
    fn renumber(
        &mut self,
        tree: &FileTree,
        scratch: &Path,
        proceed: &mut dyn FnMut() -> io::Result<()>,
    ) -> io::Result<()> {
        let numbers = new_numbers(&self.state.tree, tree);
        if numbers.iter().all(|(old, new)| old == new) {
            return Ok(());
        }
        safefs::remove(scratch)?;
        let objects = create_objects_dir(scratch)?;
        for (old, new) in &numbers {
            proceed()?;
            match fs::hard_link(self.path(*old), objects.join(new.to_string())) {
                // The primary will send it again.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                linked => linked?,
            }
        }
        // Without its seed, no primary can resume with the former numbers.
        let head = SyncHeader { seed: 0, ..self.state.head.clone() };
        let mut state = CopyState { head, tree: self.state.tree.clone() };
        for entry in state.tree.entries.iter_mut().filter(|entry| entry.is_file()) {
            entry.object = numbers.get(&entry.object).copied().unwrap_or(entry.object);
        }
        let file = StateFile { damage: self.damage, ..StateFile::new(state) };
        safefs::write_atomic(&scratch.join(STATE), &file.encode())?;
        fsync_all(&[objects])?;
        match renameat2(AT_FDCWD, scratch, AT_FDCWD, &self.dir, RenameFlags::RENAME_EXCHANGE) {
            // The file system cannot swap directories, so the primary sends everything.
            Err(Errno::EINVAL) => return Ok(()),
            swapped => swapped?,
        }
        self.set_renumbered(file.state);
        fsync_all(&[self.dir.with_file_name(""), scratch.with_file_name("")])
    }
}

/// Maps every object of `old` to a distinct number: the one at the same path in `new`, if any.
fn new_numbers(old: &FileTree, new: &FileTree) -> BTreeMap<u64, u64> {
    let named = old.entries.iter().enumerate().skip(1);
    let by_name: HashMap<_, _> =
        named.map(|(at, entry)| ((entry.parent as usize, &entry.name), at)).collect();
    let mut counterparts = vec![Some(0)];
    let mut numbers = BTreeMap::new();
    let mut taken = BTreeSet::new();
    for entry in new.entries.iter().skip(1) {
        let parent = counterparts[entry.parent as usize];
        let found = parent.and_then(|parent| by_name.get(&(parent, &entry.name)).copied());
        counterparts.push(found);
        if let Some(own) = found.map(|at| &old.entries[at])
            && own.is_file()
            && entry.is_file()
            && !numbers.contains_key(&own.object)
            && taken.insert(entry.object)
        {
            numbers.insert(own.object, entry.object);
        }
    }
    let sizes = old.sizes();
    let is_free = |number: &u64| !taken.contains(number) && !sizes.contains_key(number);
    let mut spare = (0..u64::MAX).rev().filter(is_free);
    for object in sizes.keys() {
        let number = || if taken.contains(object) { spare.next().unwrap_or(0) } else { *object };
        numbers.entry(*object).or_insert_with(number);
    }
    numbers
}

/// Creates a copy in `dest` whose objects are hard links to the files of `source`.
pub(crate) fn adopt(state: CopyState, source: &Path, dest: &Path) -> io::Result<()> {
    let root = Root::open(source)?;
    let objects = create_objects_dir(dest)?;
    let mut linked = BTreeSet::new();
    let mut written = vec![objects.clone()];
    for (at, entry) in state.tree.entries.iter().enumerate() {
        if entry.is_file() && linked.insert(entry.object) {
            let path = state.tree.path(at);
            let (parent, name) = root.open_parent(&path)?;
            let object = objects.join(entry.object.to_string());
            nix::unistd::linkat(parent, name, AT_FDCWD, &object, AtFlags::empty())?;
            if !object.symlink_metadata()?.is_file() {
                return Err(io::Error::other(format!("{path:?} is no longer a regular file")));
            }
            written.push(object);
        }
    }
    fsync_all(&written)?;
    safefs::write_atomic(&dest.join(STATE), &StateFile::new(state).encode())
}

pub(crate) fn create_objects_dir(copy: &Path) -> io::Result<std::path::PathBuf> {
    let objects = copy.join(OBJECTS);
    safefs::create_private_dir(&objects).map(|()| objects)
}
