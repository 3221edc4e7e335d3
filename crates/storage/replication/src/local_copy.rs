//! Copies a directory to another place on the same host, while writers that can't be frozen are
//! still running.
//!
//! Each pass copies the blocks that have changed, so little is left once the writers have stopped.
//! The copy becomes a directory only after a pass during which nothing changed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use nix::unistd::syncfs;
use prost::Message;
use safefs::Root;

use crate::blocks::{hash, is_zero};
use crate::listing::{InodeTimes, Listing};
use crate::tree::fsync_all;
use crate::{Scanner, WrittenRanges, free_bytes, sparse};

/// A copy in progress. Its methods consume it, because an error may have lost blocks.
#[derive(Debug)]
pub struct LocalCopy {
    scanner: Scanner,
    /// The directory with a file for each inode.
    objects: PathBuf,
    lengths: BTreeMap<u64, u64>,
    /// The objects that have been written since the last flush.
    unflushed: BTreeSet<u64>,
    /// The objects of large sparse files, each with its file's times when it was last complete.
    sparse: BTreeMap<u64, Option<InodeTimes>>,
}

impl LocalCopy {
    /// Starts a copy of `source` in the directory `scratch`, which is emptied first.
    pub fn new(source: PathBuf, scratch: &Path) -> io::Result<Self> {
        safefs::remove(scratch)?;
        let objects = scratch.join("objects");
        safefs::create_private_dir(&objects)?;
        let mut scanner = Scanner::new(source);
        scanner.listing = Listing::marking_sparse_files();
        Ok(Self {
            scanner,
            objects,
            lengths: BTreeMap::new(),
            unflushed: BTreeSet::new(),
            sparse: BTreeMap::new(),
        })
    }

    /// Returns the reason why a copy of this directory would be rejected, such as its size. Other
    /// errors are left to the copy, because a running writer can cause them.
    #[must_use]
    pub fn find_obstacle(dir: &Path) -> Option<String> {
        let error = list_once(dir).err()?;
        (error.kind() == io::ErrorKind::Unsupported).then(|| error.to_string())
    }

    /// Returns a hash of a directory's names, inodes, sizes and times.
    pub fn fingerprint(dir: &Path) -> io::Result<u64> {
        Ok(hash(0, &list_once(dir)?.tree()?.encode_to_vec()))
    }

    /// Copies the changes since the last pass, while the writers run.
    pub fn catch_up(mut self) -> io::Result<Self> {
        let root = Root::open(&self.scanner.dir)?;
        self.list(&root, false)?;
        // A write through a memory map changes the file's times only if the page was clean.
        syncfs(File::open(&self.scanner.dir)?)?;
        self.read(&root)?;
        // Shrinking could cut a block that the scanner still counts as copied.
        self.resize(u64::max)?;
        self.flush()?;
        Ok(self)
    }

    /// Copies the last changes, and durably builds `dest` on the file system of the scratch
    /// directory. Returns the source's fingerprint.
    ///
    /// # Errors
    /// `ResourceBusy` if a process is still writing to the source.
    pub fn finish(mut self, dest: &Path) -> io::Result<u64> {
        let root = Root::open(&self.scanner.dir)?;
        let is_listed = self.list(&root, true)?;
        // The pages of a tmpfs never become clean, so its file times prove nothing.
        if statfs(&self.scanner.dir)?.filesystem_type() == TMPFS_MAGIC {
            self.scanner.make_all_due(&BTreeSet::new());
            self.sparse.values_mut().for_each(|copied| *copied = None);
        }
        let is_read = self.read(&root)?;
        self.scanner.update_tree()?;
        self.resize(|_, size| size)?;
        self.flush()?;

        let is_whole = is_listed && is_read && self.list(&root, true)?;
        if !is_whole || self.scanner.listing.is_modified {
            let problem = "a process is still writing to it";
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, problem));
        }

        self.scanner.tree().build(&self.objects, dest)?;
        safefs::remove(&self.objects)?;
        Ok(hash(0, &self.scanner.tree().encode_to_vec()))
    }

    fn list(&mut self, root: &Root, is_stopped: bool) -> io::Result<bool> {
        self.scanner.note_changes(&WrittenRanges::default());
        let is_whole = self.scanner.listing.refresh(root, is_stopped, &mut || Ok(()))?;
        self.scanner.plan();
        Ok(is_whole)
    }

    fn read(&mut self, root: &Root) -> io::Result<bool> {
        let is_whole = self.read_sparse_files(root)?;
        Ok(self.read_hashed_files(root)? && is_whole)
    }

    fn read_sparse_files(&mut self, root: &Root) -> io::Result<bool> {
        let Self { scanner, objects, lengths, unflushed, sparse } = self;
        let mut previous = std::mem::take(sparse);
        let mut is_whole = true;
        for inode in scanner.listing.sparse_files() {
            let object = inode.entry.object;
            lengths.remove(&object);
            let mut copied = previous.remove(&object).flatten();
            if !copied.is_some_and(|old| inode.stamp.is_unchanged_since(&old)) {
                copied = None;
                if let Some(source) = scanner.listing.open(root, object)? {
                    let copy = open_object(objects, object)?;
                    let check = |bytes| check_space(objects, bytes);
                    let is_read = sparse::mirror(&source.file, &copy, inode.entry.size, check)?;
                    copied = is_read.then_some(inode.stamp);
                    unflushed.insert(object);
                }
            }
            is_whole &= copied.is_some();
            sparse.insert(object, copied);
        }

        // If the scanner takes over a file that is no longer sparse, it expects an empty object.
        for object in previous.into_keys() {
            safefs::remove(&objects.join(object.to_string()))?;
        }
        Ok(is_whole)
    }

    fn read_hashed_files(&mut self, root: &Root) -> io::Result<bool> {
        let Self { scanner, objects, lengths, unflushed, .. } = self;
        let objects = objects.as_path();
        scanner.read_due(root, &mut |object, offset, bytes| {
            let length = lengths.get(&object).copied().unwrap_or(0);
            let is_hole = offset >= length && is_zero(bytes);
            if bytes.is_empty() || is_hole {
                return Ok(());
            }
            check_space(objects, bytes.len() as u64)?;

            lengths.insert(object, length.max(offset + bytes.len() as u64));
            unflushed.insert(object);
            open_object(objects, object)?.write_all_at(bytes, offset)
        })
    }

    /// Sets each object's length. `choose` gets the current length and the size of its file.
    fn resize(&mut self, choose: fn(u64, u64) -> u64) -> io::Result<()> {
        for (object, file) in &self.scanner.objects {
            let length = choose(self.lengths.get(object).copied().unwrap_or(0), file.size());
            if self.lengths.insert(*object, length) != Some(length) {
                open_object(&self.objects, *object)?.set_len(length)?;
                self.unflushed.insert(*object);
            }
        }
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        let objects = std::mem::take(&mut self.unflushed).into_iter();
        let paths: Vec<PathBuf> = objects.map(|it| self.objects.join(it.to_string())).collect();
        fsync_all(&paths)
    }
}

fn list_once(dir: &Path) -> io::Result<Listing> {
    let mut listing = Listing::marking_sparse_files();
    listing.refresh(&Root::open(dir)?, false, &mut || Ok(()))?;
    Ok(listing)
}

/// The running service may need the rest of the same disk.
fn check_space(objects: &Path, bytes: u64) -> io::Result<()> {
    if free_bytes(objects)? < bytes {
        return Err(Errno::ENOSPC.into());
    }
    Ok(())
}

fn open_object(objects: &Path, object: u64) -> io::Result<File> {
    let path = objects.join(object.to_string());
    File::options().read(true).write(true).create(true).truncate(false).open(path)
}
