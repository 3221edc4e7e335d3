//! Finds out early whether the standby could build a tree's directory.
//!
//! A copy stores only the contents of files, so a file system that rejects a large attribute or a
//! long symlink would otherwise show that at the failover. One entry of each shape is created on
//! trial.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::{fs, io};

use nix::sys::statvfs::{Statvfs, statvfs};

use crate::error::{unsupported, with_path};
use crate::{FileTree, TreeEntry};

/// The shapes of entries that have been created successfully.
#[derive(Debug, Default)]
pub(crate) struct PromotionProbe(HashSet<u64>);

impl PromotionProbe {
    /// `copy` is the copy's directory. `tree` must have been checked.
    pub(crate) fn try_tree(&mut self, tree: &FileTree, copy: &Path) -> io::Result<()> {
        let refuse = |error| unsupported(format!("this node could not promote it: {error}"));
        check_space(tree, &statvfs(copy)?).map_err(refuse)?;
        if self.0.len() > SHAPES_MAX {
            self.0.clear();
        }
        let place = copy.join("probe");
        let mut left = TRIALS_MAX;
        for (at, entry) in tree.entries.iter().enumerate() {
            let shape = shape(entry);
            if left > 0 && !self.0.contains(&shape) {
                left -= 1;
                safefs::remove(&place)?;
                fs::create_dir(&place)?;
                let tried = try_entry(entry, &place);
                safefs::remove(&place)?;
                tried.map_err(with_path(&Path::new(".").join(tree.path(at)))).map_err(refuse)?;
                self.0.insert(shape);
            }
        }
        Ok(())
    }
}

/// Hashes the properties by which a file system accepts or rejects an entry.
fn shape(entry: &TreeEntry) -> u64 {
    let mut hasher = DefaultHasher::new();
    (entry.kind().bits(), entry.name.len().max(128), entry.target.len().max(1_000))
        .hash(&mut hasher);
    for attribute in &entry.attributes {
        (&attribute.name, attribute.value.len()).hash(&mut hasher);
    }
    hasher.finish()
}

fn try_entry(entry: &TreeEntry, place: &Path) -> io::Result<()> {
    let parent = safefs::open(place)?;
    // The root has no name of its own.
    let name =
        if entry.is_dir() { b"d".repeat(entry.name.len().max(1)) } else { entry.name.clone() };
    let entry = TreeEntry { name, ..entry.clone() };
    let name = OsStr::from_bytes(&entry.name);
    if entry.is_file() {
        safefs::create_file(&parent, name)?;
    } else {
        entry.create(&parent, place)?;
    }
    let (created, _) = safefs::find(&parent, name)?.ok_or(io::ErrorKind::NotFound)?;
    entry.apply_metadata(&created).map_err(|error| {
        let bytes: usize = entry.attributes.iter().map(|attribute| attribute.value.len()).sum();
        let what = format!("its owner, mode and {bytes} bytes of extended attributes");
        io::Error::other(format!("cannot set {what}: {error}"))
    })
}

/// Regular files exist already, but everything else needs an inode and may need a block.
fn check_space(tree: &FileTree, disk: &Statvfs) -> io::Result<()> {
    let inodes = tree.entries.iter().filter(|entry| !entry.is_file()).count() as u64;
    let directories = tree.entries.iter().filter(|entry| entry.is_dir()).count() as u64;
    // File systems without a fixed number of inodes report none.
    if disk.files() > 0 && disk.files_free() < inodes || disk.blocks_free() < directories {
        return Err(io::Error::other(format!("no disk space for {inodes} directories and links")));
    }
    Ok(())
}

/// The number of trials per sync. Later syncs try the rest.
const TRIALS_MAX: usize = 1_024;

const SHAPES_MAX: usize = 1_000_000;
