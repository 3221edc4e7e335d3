//! Extracts an archive into a container's file system, for `docker cp` and `ADD`.
//!
//! Docker's rules decide which existing entries may be replaced. Nothing outside the root is
//! created or changed, whatever symlinks the archive contains or the container creates meanwhile.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nix::fcntl::{AtFlags, OFlag};
use nix::unistd::linkat;
use safefs::Root;

use crate::compression::decompress;
use crate::files::{Attributes, find_at, is_dir, remove, set_modified};
use crate::room::Room;
use crate::tar::{Entry, Kind, Tape};
use crate::unpack::{attributes, bad, clean_path, create, modified};

/// Extracts `archive`, which may be compressed, into the directory `base` of `root`. If `owner` is
/// given, it owns all entries.
pub fn extract(
    archive: impl Read + 'static,
    root: &Root,
    base: &Path,
    owner: Option<(u32, u32)>,
) -> io::Result<()> {
    extract_with(archive, (root, base), owner, FileLocation::check)
}

/// Extracts an archive as `ADD` does: each entry replaces whatever has its name, except that
/// directories are merged. Symlinks are resolved as if `dir` were the root. Blocks.
pub fn unpack_archive(archive: &Path, dir: &Path, owner: Option<(u32, u32)>) -> io::Result<()> {
    let mut room = Room::new(dir);
    let clear = |into: &FileLocation, entry: &Entry, _: &Path| {
        room.take(entry.stored)?;
        match find_at(&into.parent, &into.name)? {
            Some((_, stat)) if is_dir(&stat) && entry.kind == Kind::Directory => Ok(()),
            _ => remove(&into.parent, &into.name),
        }
    };
    extract_with(File::open(archive)?, (&Root::open(dir)?, Path::new("")), owner, clear)
}

/// Returns `true` if a regular file starts with a tar entry, compressed or not. Blocks.
#[must_use]
pub fn is_archive(path: &Path) -> bool {
    matches!(
        File::open(path).and_then(decompress).and_then(|plain| Tape::new(plain).next()),
        Ok(Some(_))
    )
}

/// `clear` removes whatever is in an entry's way, or rejects the entry.
fn extract_with(
    archive: impl Read + 'static,
    (root, base): (&Root, &Path),
    owner: Option<(u32, u32)>,
    mut clear: impl FnMut(&FileLocation, &Entry, &Path) -> io::Result<()>,
) -> io::Result<()> {
    let mut tape = Tape::new(decompress(archive)?);
    // Set last, because making files inside changes them.
    let mut times = BTreeMap::new();
    while let Some(entry) = tape.next()? {
        let Some(path) = place(base, &entry.path)? else { continue };
        let into = FileLocation::of(root, &path)?;
        clear(&into, &entry, &path)?;
        if entry.kind == Kind::Link {
            link(root, base, &into, &entry)?;
            continue;
        }
        // The container may replace the name at any time, so the metadata goes to this descriptor.
        let created = create(&entry, &into.parent, &into.name, &mut tape)?;
        let mut attributes: Attributes = attributes(&entry);
        (attributes.uid, attributes.gid) = owner.unwrap_or((attributes.uid, attributes.gid));
        attributes.write(&created)?;
        if entry.kind == Kind::Directory {
            times.insert(path, modified(&entry));
        }
    }
    for (path, time) in times {
        let into = FileLocation::of(root, &path)?;
        set_modified(&into.parent, &into.name, time)?;
    }
    Ok(())
}

/// Returns `None` for the target directory itself.
fn place(base: &Path, written: &[u8]) -> io::Result<Option<PathBuf>> {
    let path = clean_path(Path::new(OsStr::from_bytes(written)))?;
    Ok((!path.as_os_str().is_empty()).then(|| base.join(path)))
}

/// A name in an open directory.
struct FileLocation {
    parent: OwnedFd,
    name: std::ffi::OsString,
}

impl FileLocation {
    fn of(root: &Root, path: &Path) -> io::Result<Self> {
        let name = path.file_name().ok_or_else(|| bad("an entry without a name"))?.to_owned();
        let folder = path.parent().unwrap_or(Path::new(""));
        let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY;
        let parent = match root.open_at(folder, flags) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                drop(root.open_or_make_dir(folder)?);
                root.open_at(folder, flags)?
            }
            other => other?,
        };
        Ok(Self { parent, name })
    }

    /// Directories are merged and files are replaced, but neither may replace the other.
    fn check(&self, entry: &Entry, path: &Path) -> io::Result<()> {
        let Some((_, stat)) = find_at(&self.parent, &self.name)? else { return Ok(()) };
        let path = path.display();
        match (is_dir(&stat), entry.kind == Kind::Directory) {
            (true, false) => {
                Err(bad(format!("cannot overwrite directory \"{path}\" with non-directory")))
            }
            (false, true) => {
                Err(bad(format!("cannot overwrite non-directory \"{path}\" with directory")))
            }
            (true, true) => Ok(()),
            (false, false) => remove(&self.parent, &self.name),
        }
    }
}

/// Creates the hard link that `entry` describes.
fn link(root: &Root, base: &Path, into: &FileLocation, entry: &Entry) -> io::Result<()> {
    let target = place(base, &entry.target)?.ok_or_else(|| bad("a link to a directory"))?;
    let from = FileLocation::of(root, &target)?;
    let flags = AtFlags::empty();
    Ok(linkat(&from.parent, from.name.as_os_str(), &into.parent, into.name.as_os_str(), flags)?)
}
