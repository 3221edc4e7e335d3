//! Extracts an archive into a container's file system, for `docker cp` and `ADD`.
//!
//! Docker's rules decide which existing entries may be replaced. Nothing outside the root is
//! created or changed, whatever symlinks the archive contains or the container creates meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nix::fcntl::{AT_FDCWD, AtFlags, OFlag};
use nix::unistd::linkat;
use safefs::Root;

use crate::compression::decompress;
use crate::disk_space::SpaceBudget;
use crate::id_shift::IdShift;
use crate::metadata::{FileMetadata, find_at, is_dir, remove, set_modified};
use crate::tar::{EntryKind, TarEntry, TarReader};
use crate::unpack::{attributes, clean_path, create, invalid_data, is_skipped_device, modified};

/// Extracts `archive`, which may be compressed, into the directory `base` of `root`. If `owner` is
/// given, it owns all entries.
pub fn extract(
    archive: impl Read + 'static,
    root: &Root,
    base: &Path,
    owner: Option<(u32, u32)>,
    shift: IdShift,
) -> io::Result<()> {
    let prepare = |into: &FileLocation, entry: &mut TarEntry, path: &Path| into.check(entry, path);
    extract_with(archive, (root, base), (owner, shift), prepare).map_err(name_truncation)
}

/// Extracts an archive as `ADD` does: each entry replaces whatever has its name, except that
/// directories are merged. Symlinks are resolved as if `dir` were the root. Blocks.
pub fn unpack_archive(archive: &Path, dir: &Path, owner: Option<(u32, u32)>) -> io::Result<()> {
    let mut space = SpaceBudget::new(dir);
    let clear = |into: &FileLocation, entry: &mut TarEntry, _: &Path| {
        space.reserve(entry.stored)?;
        // BuildKit keeps no other extended attribute.
        entry.attributes.retain(|(name, _)| name == b"security.capability");
        match find_at(&into.parent, &into.name)? {
            Some((_, stat)) if is_dir(&stat) && entry.kind == EntryKind::Directory => Ok(()),
            _ => remove(&into.parent, &into.name),
        }
    };
    let ownership = (owner, IdShift::default());
    extract_with(File::open(archive)?, (&Root::open(dir)?, Path::new("")), ownership, clear)
        .map_err(name_truncation)
}

/// Each decompressor has its own words for this, and scripts look for Docker's.
fn name_truncation(error: io::Error) -> io::Error {
    match error.kind() {
        kind @ io::ErrorKind::UnexpectedEof => {
            io::Error::new(kind, "unexpected EOF: the archive is incomplete")
        }
        _ => error,
    }
}

/// Returns `true` if a regular file starts with a tar entry, compressed or not. Blocks.
#[must_use]
pub fn is_archive(path: &Path) -> bool {
    matches!(
        File::open(path).and_then(decompress).and_then(|plain| TarReader::new(plain).next()),
        Ok(Some(_))
    )
}

/// `clear` may remove what is in an entry's way, or reject the entry. A file that it leaves is
/// replaced once the entry is complete.
fn extract_with(
    archive: impl Read + 'static,
    (root, base): (&Root, &Path),
    (owner, shift): (Option<(u32, u32)>, IdShift),
    mut clear: impl FnMut(&FileLocation, &mut TarEntry, &Path) -> io::Result<()>,
) -> io::Result<()> {
    let metadata_of = |entry: &TarEntry| -> io::Result<FileMetadata> {
        let mut metadata = attributes(entry);
        (metadata.uid, metadata.gid) = owner.unwrap_or((metadata.uid, metadata.gid));
        shift.to_host(&mut metadata).map(|()| metadata)
    };

    let mut reader = TarReader::new(decompress(archive)?);
    // Set last, because creating files in a directory changes its times.
    let mut times = BTreeMap::new();
    let mut skipped: BTreeSet<PathBuf> = BTreeSet::new();
    while let Some(mut entry) = reader.next()? {
        let Some(path) = entry_path(base, &entry.path)? else { continue };
        // An impossible owner must fail before the entry replaces a file.
        metadata_of(&entry)?;
        let into = FileLocation::open(root, &path)?;
        clear(&into, &mut entry, &path)?;

        let links_to_skipped = entry.kind == EntryKind::HardLink
            && matches!(entry_path(base, &entry.target), Ok(Some(to)) if skipped.contains(&to));
        if is_skipped_device(&entry) || links_to_skipped {
            remove(&into.parent, &into.name)?;
            skipped.insert(path);
            continue;
        }
        skipped.remove(&path);

        let attributes = metadata_of(&entry)?;
        // The container may replace the name at any time, so the metadata goes to the descriptor.
        let mut write = |name: &OsStr| match entry.kind {
            EntryKind::HardLink => {
                let linked = create_hard_link(root, base, &into.parent, name, &entry)?;
                attributes.write_to_linked(&linked)
            }
            _ => attributes.write(&create(&entry, &into.parent, name, &mut reader)?),
        };
        if entry.kind == EntryKind::Directory {
            write(&into.name)?;
            times.insert(path, modified(&entry));
        } else {
            safefs::replace(&into.parent, &into.name, write)?;
        }
    }
    for (path, time) in times {
        let into = FileLocation::open(root, &path)?;
        set_modified(&into.parent, &into.name, time)?;
    }
    Ok(())
}

/// Returns `None` for the target directory itself.
fn entry_path(base: &Path, written: &[u8]) -> io::Result<Option<PathBuf>> {
    let path = clean_path(Path::new(OsStr::from_bytes(written)))?;
    Ok((!path.as_os_str().is_empty()).then(|| base.join(path)))
}

/// A name in an open directory.
struct FileLocation {
    parent: OwnedFd,
    name: std::ffi::OsString,
}

impl FileLocation {
    fn open(root: &Root, path: &Path) -> io::Result<Self> {
        let name = path.file_name().ok_or_else(|| invalid_data("an entry has no name"))?.to_owned();
        let dir = path.parent().unwrap_or(Path::new(""));
        let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY;
        let parent = match root.open_at(dir, flags) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                drop(root.open_or_create_dir(dir)?);
                root.open_at(dir, flags)?
            }
            other => other?,
        };
        Ok(Self { parent, name })
    }

    /// Directories are merged and files are replaced, but neither may replace the other.
    fn check(&self, entry: &TarEntry, path: &Path) -> io::Result<()> {
        let Some((_, stat)) = find_at(&self.parent, &self.name)? else { return Ok(()) };
        let path = path.display();
        match (is_dir(&stat), entry.kind == EntryKind::Directory) {
            (true, false) => Err(invalid_data(format!(
                "cannot overwrite directory \"{path}\" with non-directory"
            ))),
            (false, true) => Err(invalid_data(format!(
                "cannot overwrite non-directory \"{path}\" with directory"
            ))),
            (true, true) | (false, false) => Ok(()),
        }
    }
}

/// Creates the hard link that `entry` describes, and returns the linked file.
fn create_hard_link(
    root: &Root,
    base: &Path,
    parent: &OwnedFd,
    name: &OsStr,
    entry: &TarEntry,
) -> io::Result<OwnedFd> {
    let target = entry_path(base, &entry.target)?
        .ok_or_else(|| invalid_data("a hard link points to a directory"))?;
    let from = FileLocation::open(root, &target)?;
    let (file, _) = find_at(&from.parent, &from.name)?.ok_or(nix::Error::ENOENT)?;

    // Linking the descriptor ensures that the entry's metadata goes to the file that was linked.
    let flags = AtFlags::AT_SYMLINK_FOLLOW;
    linkat(AT_FDCWD, &safefs::fd_path(&file), parent, name, flags)?;
    Ok(file)
}
