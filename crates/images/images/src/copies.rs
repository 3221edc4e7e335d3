//! Does the work of overlayfs with plain copies, for a data directory that can't carry it.
//!
//! [`flatten`] copies a stack of layers into one tree. [`extract_changes`] later compares that tree
//! with the layers, and writes the upper directory that overlayfs would have left. A container may
//! change the tree meanwhile, so it is read only through descriptors.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;
use nix::sys::stat::{FileStat, SFlag};
use nix::unistd::{Whence, lseek};
use safefs::{Cursor, Mounts, Root, Step, TreeError, Walk};

use crate::disk_space::SpaceBudget;
use crate::merged_layers::MergedLayers;
use crate::metadata::{FileMetadata, find_at, is_dir, is_host_label, kind, link_target};
use crate::unpack::{LayerDir, PATHS_BYTES_MAX};
use crate::whiteout::create_whiteout;

/// What a copy of a regular file contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileContent {
    Data,
    /// A hole of the same size, which is enough to list and measure changes.
    Hole,
}

/// Creates the directory `dest` with the merged files of `layers`, lowest first. Blocks.
pub fn flatten(layers: &[PathBuf], dest: &Path) -> io::Result<()> {
    std::fs::create_dir(dest)?;
    safefs::set_mode(safefs::open(dest)?, 0o755)?;

    let layers = MergedLayers::open(layers)?;
    let mut copier = Copier::new(dest, FileContent::Data)?;
    let mut walk = Walk::new(Root::open(dest)?, Mounts::Refuse)?;
    walk.also_visit(layers.names(Path::new(""))?);

    while let Some(step) = walk.step()? {
        let (Step::Entry(name) | Step::Left(name)) = &step;
        let path = walk.path().join(name);
        let Some(entry) = layers.find(&path)? else { continue };

        if matches!(step, Step::Left(_)) {
            // A directory gets its metadata last, because creating entries changes its time.
            metadata(&entry)?.write(&safefs::create_dir(walk.dir(), name)?)?;
        } else if is_dir(&entry.1) {
            safefs::create_dir(walk.dir(), name)?;
            if !walk.enter(name)? {
                return Err(replaced(name));
            }
            walk.also_visit(layers.names(&path)?);
        } else {
            copier.copy(&entry, walk.dir(), &path)?;
        }
    }
    Ok(())
}

/// Fills the empty directory `dest` with the layer that turns `layers` into `tree`. Blocks.
pub fn extract_changes(
    tree: &Path,
    layers: &[PathBuf],
    dest: &Path,
    content: FileContent,
) -> io::Result<()> {
    let layers = MergedLayers::open(layers)?;
    let relinked = find_relinked(tree, &layers)?;
    let mut copier = Copier::new(dest, content)?;
    let mut target = Cursor::new(Root::open(dest)?, Mounts::Refuse)?;
    let mut walk = Walk::new(Root::open(tree)?, Mounts::Refuse)?;
    walk.also_visit(layers.names(Path::new(""))?);
    // The metadata of each directory that has been entered, and whether it is unchanged.
    let mut entered: Vec<(FileMetadata, bool)> = Vec::new();

    while let Some(step) = walk.step()? {
        let Step::Entry(name) = step else {
            // The walk leaves several levels at once if the container has moved them.
            for (metadata, is_unchanged) in entered.drain(walk.depth()..).rev() {
                let is_needed = !is_unchanged || !safefs::names(target.dir())?.is_empty();
                metadata.write(target.dir())?;
                if let Some(name) = target.leave()?.filter(|_| !is_needed) {
                    safefs::remove_at(target.dir(), &name)?;
                }
            }
            continue;
        };

        let path = walk.path().join(&name);
        safefs::check_path(&path)?;
        let old = layers.find(&path)?;
        // Archives leave sockets out.
        let new = find_at(walk.dir(), &name)?.filter(|(_, stat)| kind(stat) != SFlag::S_IFSOCK);
        let Some(new) = new else {
            if old.is_some() {
                create_whiteout(target.dir(), &name)?;
            }
            continue;
        };

        let is_unchanged = old.map_or(Ok(false), |old| is_same(&old, &new))?;
        if is_dir(&new.1) && walk.enter(&name)? {
            walk.also_visit(layers.names(&path)?);
            safefs::create_dir(target.dir(), &name)?;
            if !target.enter(&name)? {
                return Err(replaced(&name));
            }
            entered.push((metadata(&new)?, is_unchanged));
        } else if !is_dir(&new.1) && (!is_unchanged || relinked.contains(&inode(&new.1))) {
            copier.copy(&new, target.dir(), &path)?;
        }
    }
    Ok(())
}

/// Finds the files whose hard links differ from those in the layers. A hard link can't span
/// layers, so every name of such a file counts as changed.
fn find_relinked(tree: &Path, layers: &MergedLayers) -> io::Result<BTreeSet<Inode>> {
    let mut originals = BTreeMap::new();
    let mut copies = BTreeMap::new();
    let mut relinked = BTreeSet::new();

    let mut walk = Walk::new(Root::open(tree)?, Mounts::Refuse)?;
    while let Some(name) = walk.next_name()? {
        let path = walk.path().join(&name);
        safefs::check_path(&path)?;
        let Some((_, new)) = find_at(walk.dir(), &name)? else { continue };
        if is_dir(&new) {
            walk.enter(&name)?;
            continue;
        }

        let old = layers.find(&path)?.map(|(_, stat)| stat);
        let original = old.as_ref().map(inode);
        let copy = inode(&new);
        let is_joined = new.st_nlink > 1 && *originals.entry(copy).or_insert(original) != original;
        let is_split = old.is_some_and(|old| old.st_nlink > 1)
            && *copies.entry(original).or_insert(copy) != copy;
        if is_joined || is_split {
            relinked.insert(copy);
        }
    }
    Ok(relinked)
}

/// A device and an inode number.
type Inode = (u64, u64);

fn inode(stat: &FileStat) -> Inode {
    (stat.st_dev, stat.st_ino)
}

type Entry = (OwnedFd, FileStat);

/// Copies everything but directories, and preserves hard links.
struct Copier {
    dest: LayerDir,
    content: FileContent,
    space: SpaceBudget,
    /// The first copy of each file that has several names, by the original's device and inode.
    first_names: BTreeMap<Inode, PathBuf>,
    /// The total length of those paths. Beyond the limit, each name gets its own copy.
    path_bytes: usize,
}

impl Copier {
    fn new(dest: &Path, content: FileContent) -> io::Result<Self> {
        Ok(Self {
            dest: LayerDir(Root::open(dest)?),
            content,
            space: SpaceBudget::new(dest),
            first_names: BTreeMap::new(),
            path_bytes: 0,
        })
    }

    /// `parent` is the directory of `path` in the destination.
    fn copy(&mut self, entry: &Entry, parent: &OwnedFd, path: &Path) -> io::Result<()> {
        let (fd, stat) = entry;
        let name = path.file_name().unwrap_or_default();
        if stat.st_nlink > 1 {
            if let Some(first) = self.first_names.get(&inode(stat)) {
                return self.dest.link(first, parent, name);
            }
            if self.path_bytes < PATHS_BYTES_MAX {
                self.path_bytes += path.as_os_str().len();
                self.first_names.insert(inode(stat), path.to_owned());
            }
        }

        let created = match kind(stat) {
            SFlag::S_IFREG => {
                let mut file = safefs::create_file(parent, name)?;
                if self.content == FileContent::Data {
                    let original = safefs::open_regular(fd, OFlag::empty())?;
                    self.copy_data(&original, &mut file, stat.st_size)?;
                }
                file.set_len(stat.st_size.unsigned_abs())?;
                OwnedFd::from(file)
            }
            SFlag::S_IFLNK => safefs::create_symlink(parent, name, link_target(fd)?.as_os_str())?,
            node => safefs::create_node(parent, name, node, stat.st_rdev)?,
        };
        metadata(entry)?.write(&created)
    }

    /// Skips holes, because a sparse file such as `/var/log/lastlog` can be larger than the disk.
    fn copy_data(&mut self, mut from: &File, to: &mut File, size: i64) -> io::Result<()> {
        let mut end = 0;
        while end < size {
            let Some(start) = next_data(from, end)?.filter(|start| *start < size) else { break };
            end = lseek(from, start, Whence::SeekHole).unwrap_or(size).clamp(start + 1, size);
            self.space.reserve(end.abs_diff(start))?;

            from.seek(SeekFrom::Start(start.unsigned_abs()))?;
            to.seek(SeekFrom::Start(start.unsigned_abs()))?;
            io::copy(&mut from.take(end.abs_diff(start)), to)?;
        }
        Ok(())
    }
}

/// Returns the first position from `offset` on that isn't in a hole.
fn next_data(file: &File, offset: i64) -> io::Result<Option<i64>> {
    match lseek(file, offset, Whence::SeekData) {
        Err(nix::Error::ENXIO) => Ok(None),
        found => Ok(Some(found?)),
    }
}

fn metadata((fd, stat): &Entry) -> io::Result<FileMetadata> {
    let mut metadata = FileMetadata::read(fd, stat)?;
    metadata.xattrs.retain(|(name, _)| !is_host_label(name));
    metadata.xattrs.sort();
    Ok(metadata)
}

fn is_same(old: &Entry, new: &Entry) -> io::Result<bool> {
    let (old_fd, before) = old;
    let (new_fd, after) = new;
    if kind(before) != kind(after) || metadata(old)? != metadata(new)? {
        return Ok(false);
    }

    Ok(match kind(after) {
        SFlag::S_IFDIR => true,
        SFlag::S_IFREG => before.st_size == after.st_size && has_same_data(old_fd, new_fd)?,
        SFlag::S_IFLNK => link_target(old_fd)?.as_os_str() == link_target(new_fd)?.as_os_str(),
        _ => before.st_rdev == after.st_rdev,
    })
}

/// An equal size and time prove nothing, because reproducible builds give all files the same time.
fn has_same_data(old: &OwnedFd, new: &OwnedFd) -> io::Result<bool> {
    let old = safefs::open_regular(old, OFlag::empty())?;
    let new = safefs::open_regular(new, OFlag::empty())?;

    let mut offset = 0;
    loop {
        let starts = [next_data(&old, offset)?, next_data(&new, offset)?];
        let Some(start) = starts.into_iter().flatten().min() else { return Ok(true) };
        if read_chunk(&old, start)? != read_chunk(&new, start)? {
            return Ok(false);
        }
        offset = start.saturating_add(CHUNK_BYTES.into());
    }
}

fn read_chunk(mut file: &File, start: i64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(CHUNK_BYTES as usize);
    file.seek(SeekFrom::Start(start.unsigned_abs()))?;
    file.take(CHUNK_BYTES.into()).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn replaced(name: &OsStr) -> io::Error {
    TreeError::Replaced { name: name.display().to_string() }.into()
}

const CHUNK_BYTES: u32 = 64 * 1024;

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{FileExt, MetadataExt};

    use super::*;

    #[test]
    fn a_change_that_keeps_size_and_time_is_found_and_holes_stay() {
        let dir = tempfile::tempdir().unwrap();
        let [layer, tree, upper] = ["layer", "tree", "upper"].map(|name| dir.path().join(name));
        let write = |path: PathBuf, byte: u8| {
            let file = File::create(path).unwrap();
            file.write_all_at(&[byte], 1 << 32).unwrap();
            file.set_modified(std::time::UNIX_EPOCH).unwrap();
        };
        std::fs::create_dir_all(layer.join("dir")).unwrap();
        std::fs::create_dir(&upper).unwrap();
        write(layer.join("changed"), 1);
        write(layer.join("dir/kept"), 1);

        let layers = [layer];
        flatten(&layers, &tree).unwrap();
        write(tree.join("changed"), 2);
        extract_changes(&tree, &layers, &upper, FileContent::Data).unwrap();

        assert_eq!(safefs::names(Root::open(&upper).unwrap()).unwrap(), ["changed"]);
        assert!(upper.join("changed").metadata().unwrap().blocks() < 10_000);
    }
}
