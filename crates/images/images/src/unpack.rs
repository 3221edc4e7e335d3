//! Unpacks a layer's archive into a directory, without looking at the layers below it.
//!
//! It restores links, owners, times and extended attributes. Whatever depends on lower layers is
//! collected, and applied in a second step once those layers are stored.
//!
//! The archive is untrusted until its digest is known. Nothing is therefore ever created, opened or
//! linked outside `dest`, and `dest` is discarded unless the digest matches.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Component, Path, PathBuf};

use nix::fcntl::{AtFlags, OFlag};
use nix::sys::stat::{SFlag, makedev};
use nix::sys::time::TimeSpec;
use nix::unistd::linkat;
use safefs::{Root, resolve};

use crate::compression::decompress;
use crate::digest::HashingReader;
use crate::disk_space::SpaceBudget;
use crate::metadata::{
    FileMetadata, create_implicit_dir, find_at, is_allowed_xattr, is_dir, kind, link_target,
    remove, set_modified,
};
use crate::outline::{OUTLINE_FILE, OutlineWriter, OutliningReader};
use crate::tar::{EntryKind, TarEntry, TarReader, TarSource};

/// Result of unpacking a layer.
#[derive(Debug)]
pub(crate) struct UnpackedLayer {
    /// The digest of the uncompressed archive.
    pub(crate) diff_id: String,
    /// The total size of its files.
    pub(crate) bytes: u64,
    pub(crate) needs: LowerDependencies,
}

/// What a layer needs from the layers below it. A layer that needs nothing is valid on top of any
/// other.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct LowerDependencies {
    /// Directories that contain entries of the layer, but have no entry of their own.
    pub(crate) implicit_dirs: BTreeSet<PathBuf>,
    /// The paths that this layer removes from lower layers.
    pub(crate) whiteouts: BTreeSet<PathBuf>,
    /// The directories whose contents in lower layers it hides.
    pub(crate) opaque_dirs: BTreeSet<PathBuf>,
    /// Directories whose entries precede a whiteout inside them. They have replaced any symlink of
    /// a lower layer by then, so the whiteout must not follow it.
    pub(crate) whiteout_parents: BTreeSet<PathBuf>,
    /// Hard links to files in lower layers, each with its position in the archive and its target.
    pub(crate) links: BTreeMap<PathBuf, (u64, PathBuf)>,
}

impl LowerDependencies {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    fn count(&self) -> usize {
        self.implicit_dirs.len() + self.whiteouts.len() + self.opaque_dirs.len() + self.links.len()
    }
}

/// Unpacks all of `archive`, compressed or not, into the empty directory `dest`.
pub(crate) fn unpack_layer(archive: impl Read, dest: &Path) -> io::Result<UnpackedLayer> {
    unpack(archive, dest, &mut io::sink())
}

/// Like [`unpack_layer`], but also writes the archive's outline next to `dest`.
pub(crate) fn unpack_with_outline(archive: impl Read, dest: &Path) -> io::Result<UnpackedLayer> {
    unpack(archive, dest, &mut File::create(dest.with_file_name(OUTLINE_FILE))?)
}

fn unpack(archive: impl Read, dest: &Path, outline: &mut dyn Write) -> io::Result<UnpackedLayer> {
    let outline = RefCell::new(OutlineWriter::new(outline)?);
    let mut plain = HashingReader::new(OutliningReader(decompress(archive)?, &outline));
    let mut unpacker = Unpacker {
        layer: LayerDir(Root::open(dest)?),
        parent: None,
        dir_times: BTreeMap::new(),
        needs: LowerDependencies::default(),
        bytes: 0,
        entries: 0,
        path_bytes: 0,
        space: SpaceBudget::new(dest),
    };
    let mut reader = TarReader::new(&mut plain);
    while let Some(entry) = reader.next()? {
        let path = PathBuf::from(OsString::from_vec(entry.path.clone()));
        if entry.stored > 0
            && reader.content_position(&entry).is_some()
            && let Ok(path) = clean_path(&path)
        {
            outline.borrow_mut().file(&path, entry.stored)?;
        }
        unpacker.add(&entry, &path, &mut reader).map_err(|error| {
            io::Error::new(
                error.kind(),
                EntryError { path: safefs::abbreviate(&path, SHOWN_BYTES_MAX), error },
            )
        })?;
    }
    unpacker.finish()?;
    // The padding after the end marker is part of the digest.
    io::copy(&mut plain, &mut io::sink())?;
    let diff_id = plain.finish();
    outline.into_inner().finish(&diff_id)?;
    Ok(UnpackedLayer { diff_id, bytes: unpacker.bytes, needs: unpacker.needs })
}

/// An error, with the path of the entry that caused it.
#[derive(Debug, thiserror::Error)]
#[error("entry {path}")]
struct EntryError {
    path: String,
    #[source]
    error: io::Error,
}

/// A layer's directory. Its methods take paths without symlinks.
pub(crate) struct LayerDir(pub(crate) Root);

impl LayerDir {
    /// Opens a directory without following a symlink.
    pub(crate) fn open_dir(&self, path: &Path) -> io::Result<OwnedFd> {
        self.0.open_no_symlinks(path, OFlag::O_RDONLY | OFlag::O_DIRECTORY)
    }

    /// Finds the entry at `path`. Returns `None` if it is missing, or if one of its parents is not
    /// a directory.
    pub(crate) fn find(&self, path: &Path) -> io::Result<Option<(OwnedFd, libc::stat)>> {
        match self.0.open_no_symlinks(path, OFlag::O_PATH | OFlag::O_NOFOLLOW) {
            Ok(fd) => {
                let stat = nix::sys::stat::fstat(&fd)?;
                Ok(Some((fd, stat)))
            }
            Err(error) => match error.raw_os_error() {
                Some(libc::ENOENT | libc::ENOTDIR | libc::ELOOP) => Ok(None),
                _ => Err(error),
            },
        }
    }

    fn link_at(&self, path: &Path) -> io::Result<Option<PathBuf>> {
        match self.find(path)? {
            Some((fd, stat)) if kind(&stat) == SFlag::S_IFLNK => link_target(&fd).map(Some),
            _ => Ok(None),
        }
    }

    /// Creates a hard link to `target`.
    pub(crate) fn link(&self, target: &Path, parent: &OwnedFd, name: &OsStr) -> io::Result<()> {
        let target_name = target
            .file_name()
            .ok_or_else(|| invalid_data("a link points to the root directory"))?;
        let from = self.open_dir(target.parent().unwrap_or(Path::new("")))?;
        Ok(linkat(&from, target_name, parent, name, AtFlags::empty())?)
    }
}

struct Unpacker {
    layer: LayerDir,
    /// The last entry's directory, which most entries share with the previous one.
    parent: Option<(PathBuf, OwnedFd)>,
    /// These are set last, because creating files in a directory changes its time.
    dir_times: BTreeMap<PathBuf, TimeSpec>,
    needs: LowerDependencies,
    bytes: u64,
    entries: u64,
    /// Total length of the paths in `dir_times` and `needs`.
    path_bytes: usize,
    space: SpaceBudget,
}

impl Unpacker {
    fn add<R: TarSource>(
        &mut self,
        entry: &TarEntry,
        path: &Path,
        reader: &mut TarReader<R>,
    ) -> io::Result<()> {
        self.entries += 1;
        self.bytes = self.bytes.saturating_add(entry.stored);
        if self.entries > ENTRIES_MAX
            || self.bytes > BYTES_MAX
            || self.needs.count() > DEPENDENCIES_MAX
        {
            return Err(invalid_data(format!(
                "more than {ENTRIES_MAX} entries or {BYTES_MAX} bytes"
            )));
        }
        self.space.reserve(entry.stored)?;
        let path = clean_path(path)?;
        // The root's own attributes are the container's, not the image's.
        let Some(name) = path.file_name() else { return Ok(()) };
        let directory = path.parent().unwrap_or(Path::new(""));
        if let Some(hidden) = name.as_bytes().strip_prefix(b".wh.") {
            self.count_path(&path)?;
            if let Some(target) = self.linked_directory(directory) {
                self.count_path(&target.join(name))?;
                self.add_whiteout(&target, hidden)?;
            }
            return self.add_whiteout(directory, hidden);
        }
        if entry.kind == EntryKind::Char && entry.device == (0, 0) {
            // This is overlayfs's own whiteout, as found in an archive of an upper directory.
            return self.add_device_whiteout(directory, name);
        }
        let written = directory;
        let (directory, parent) = self.open_parent(written)?;
        let result = self.create_entry(entry, &directory.join(name), &parent, name, reader);
        // An entry can replace the very symlink through which it was reached.
        self.parent = (written == directory).then_some((directory, parent));
        result
    }

    /// Accounts for a path that stays in memory. A single entry can imply thousands of parent
    /// directories, so the number of entries is not enough of a limit.
    fn count_path(&mut self, path: &Path) -> io::Result<()> {
        self.path_bytes += path.as_os_str().len();
        if self.path_bytes > PATHS_BYTES_MAX {
            let limit = PATHS_BYTES_MAX >> 20;
            return Err(invalid_data(format!(
                "the layer's directory paths exceed the limit of {limit} MiB"
            )));
        }
        Ok(())
    }

    /// Returns the directory of this layer that its own symlinks lead to from `written`. Docker
    /// puts a whiteout there, and a file that Docker hides must not be visible here.
    fn linked_directory(&self, written: &Path) -> Option<PathBuf> {
        let target = resolve(written, |path| self.layer.link_at(path)).ok()?;
        (target != written && self.layer.open_dir(&target).is_ok()).then_some(target)
    }

    /// `hidden` is what follows `.wh.` in the entry's name.
    fn add_whiteout(&mut self, directory: &Path, hidden: &[u8]) -> io::Result<()> {
        self.note_whiteout_parents(directory);
        match hidden {
            b".wh..opq" => drop(self.needs.opaque_dirs.insert(directory.to_owned())),
            b"" | b"." | b".." => return Err(invalid_data("a whiteout has no valid name")),
            // Internal metadata of AUFS.
            _ if hidden.starts_with(b".wh.") => {}
            _ => drop(self.needs.whiteouts.insert(directory.join(OsStr::from_bytes(hidden)))),
        }
        Ok(())
    }

    fn note_whiteout_parents(&mut self, directory: &Path) {
        let explicit = directory.ancestors().filter(|path| self.dir_times.contains_key(*path));
        self.needs.whiteout_parents.extend(explicit.map(Path::to_owned));
    }

    /// Unlike a `.wh.` file, the device also replaces an earlier entry of this layer.
    fn add_device_whiteout(&mut self, directory: &Path, name: &OsStr) -> io::Result<()> {
        let directory = resolve(directory, |path| self.layer.link_at(path))?;
        let path = directory.join(name);
        if self.layer.find(&path)?.is_some() {
            remove(&self.layer.open_dir(&directory)?, name)?;
            self.parent = None;
        }

        self.count_path(&path)?;
        self.note_whiteout_parents(&directory);
        self.needs.links.remove(&path);
        self.needs.whiteouts.insert(path);
        Ok(())
    }

    /// Follows the layer's own symlinks, and creates missing directories.
    fn open_parent(&mut self, written: &Path) -> io::Result<(PathBuf, OwnedFd)> {
        if let Some(last) = self.parent.take().filter(|(last, ..)| last == written) {
            return Ok(last);
        }
        if let Ok(fd) = self.layer.open_dir(written) {
            return Ok((written.to_owned(), fd));
        }
        let directory = resolve(written, |path| self.layer.link_at(path))?;
        let mut parent = self.layer.open_dir(Path::new(""))?;
        let mut walked = PathBuf::new();
        for name in &directory {
            walked.push(name);
            parent = match find_at(&parent, name)? {
                Some((_, stat)) if is_dir(&stat) => self.layer.open_dir(&walked)?,
                found => {
                    if found.is_some() {
                        remove(&parent, name)?;
                    }
                    create_implicit_dir(&parent, name)?;
                    self.count_path(&walked)?;
                    self.needs.implicit_dirs.insert(walked.clone());
                    self.layer.open_dir(&walked)?
                }
            };
        }
        Ok((directory, parent))
    }

    fn create_entry<R: TarSource>(
        &mut self,
        entry: &TarEntry,
        path: &Path,
        parent: &OwnedFd,
        name: &OsStr,
        reader: &mut TarReader<R>,
    ) -> io::Result<()> {
        self.needs.links.remove(path);
        let stays = entry.kind == EntryKind::Directory
            && find_at(parent, name)?.is_some_and(|(_, stat)| is_dir(&stat));
        if !stays {
            remove(parent, name)?;
        }
        if is_skipped_device(entry) {
            return Ok(());
        }
        if entry.kind == EntryKind::HardLink {
            return self.link(entry, path, parent, name);
        }
        if entry.kind == EntryKind::Directory {
            self.count_path(path)?;
            self.needs.implicit_dirs.remove(path);
            self.dir_times.insert(path.to_owned(), modified(entry));
        }
        attributes(entry).write(&create(entry, parent, name, reader)?)
    }

    /// Creates a hard link to the target itself, even if that is a symlink.
    fn link(
        &mut self,
        entry: &TarEntry,
        path: &Path,
        parent: &OwnedFd,
        name: &OsStr,
    ) -> io::Result<()> {
        let target = clean_path(Path::new(OsStr::from_bytes(&entry.target)))?;
        let directory = target.parent().unwrap_or(Path::new(""));
        let directory = resolve(directory, |path| self.layer.link_at(path))?;
        let target = directory.join(
            target
                .file_name()
                .ok_or_else(|| invalid_data("a link points to the root directory"))?,
        );
        // An implicit directory may be a symlink in a lower layer.
        if let Some((file, _)) = self.layer.find(&target)?.filter(|(_, stat)| !is_dir(stat)) {
            self.layer.link(&target, parent, name)?;
            return attributes(entry).write_to_linked(&file);
        }
        self.count_path(path)?;
        self.count_path(&target)?;
        self.needs.links.insert(path.to_owned(), (self.entries, target));
        Ok(())
    }

    fn finish(&mut self) -> io::Result<()> {
        let is_dir_now = |path: &Path| -> io::Result<bool> {
            // A later entry of the archive may have replaced the directory.
            Ok(self.layer.find(path)?.is_some_and(|(_, stat)| is_dir(&stat)))
        };
        for (path, time) in std::mem::take(&mut self.dir_times) {
            if is_dir_now(&path)? {
                let parent = self.layer.open_dir(path.parent().unwrap_or(Path::new("")))?;
                set_modified(&parent, path.file_name().unwrap_or_default(), time)?;
            }
        }
        let parents = std::mem::take(&mut self.needs.implicit_dirs);
        for path in parents {
            if is_dir_now(&path)? {
                self.needs.implicit_dirs.insert(path);
            }
        }
        Ok(())
    }
}

/// Makes a path relative. Like Docker, it resolves `..` in the text, without following symlinks.
/// Rejects a path that is too long, and a relative one that leads above its start.
pub(crate) fn clean_path(path: &Path) -> io::Result<PathBuf> {
    let mut clean = PathBuf::new();
    for component in path.components() {
        if let Component::Normal(name) = component {
            clean.push(name);
        } else if component == Component::ParentDir && !clean.pop() && path.is_relative() {
            let name = safefs::abbreviate(path, SHOWN_BYTES_MAX);
            let problem = format!("invalid entry name \"{name}\": it points outside the layer");
            return Err(invalid_data(problem));
        }
    }
    safefs::check_path(&clean)?;
    Ok(clean)
}

/// A user namespace can't create devices, so they are left out there, as in Docker.
pub(crate) fn is_skipped_device(entry: &TarEntry) -> bool {
    matches!(entry.kind, EntryKind::Char | EntryKind::Block) && safefs::is_in_user_namespace()
}

/// Creates an entry with its content, and returns its descriptor. The caller creates hard links.
pub(crate) fn create<R: TarSource>(
    entry: &TarEntry,
    parent: &OwnedFd,
    name: &OsStr,
    reader: &mut TarReader<R>,
) -> io::Result<OwnedFd> {
    let device = makedev(entry.device.0.into(), entry.device.1.into());
    match entry.kind {
        EntryKind::File => {
            let mut file = safefs::create_file(parent, name)?;
            reader.write_content(entry, &mut file)?;
            Ok(file.into())
        }
        EntryKind::Directory => safefs::create_dir(parent, name),
        EntryKind::Symlink => {
            safefs::create_symlink(parent, name, OsStr::from_bytes(&entry.target))
        }
        EntryKind::Char => safefs::create_node(parent, name, SFlag::S_IFCHR, device),
        EntryKind::Block => safefs::create_node(parent, name, SFlag::S_IFBLK, device),
        EntryKind::Fifo => safefs::create_node(parent, name, SFlag::S_IFIFO, 0),
        EntryKind::HardLink => Err(invalid_data("a hard link has no target")),
    }
}

pub(crate) fn attributes(entry: &TarEntry) -> FileMetadata {
    let allowed = entry.attributes.iter().filter(|(name, _)| is_allowed_xattr(name));
    FileMetadata {
        uid: entry.uid,
        gid: entry.gid,
        mode: entry.mode,
        modified: modified(entry),
        xattrs: allowed.cloned().collect(),
    }
}

pub(crate) fn modified(entry: &TarEntry) -> TimeSpec {
    TimeSpec::new(entry.modified.seconds, entry.modified.nanoseconds.into())
}

pub(crate) fn invalid_data(problem: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, problem.into())
}

/// Ten times the largest layers seen. It bounds the work that one archive can cause.
const ENTRIES_MAX: u64 = 4_000_000;
const BYTES_MAX: u64 = 256 * 1024 * 1024 * 1024;

/// Each dependency stays in memory until the layer is applied.
const DEPENDENCIES_MAX: usize = 1_000_000;

/// For paths that are kept in memory: enough for two million directories with typical names.
pub(crate) const PATHS_BYTES_MAX: usize = 256 << 20;

/// An archive's path can be a megabyte long, which is too much for an error message.
const SHOWN_BYTES_MAX: usize = 512;

#[cfg(test)]
#[path = "unpack_tests.rs"]
mod tests;
