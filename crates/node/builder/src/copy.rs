//! Performs COPY, ADD and WORKDIR, with BuildKit's rules for destinations, owners and modes.
//!
//! Symlinks are followed only in the destination path, and never lead out of its tree.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};

use dockerfile::Chmod;
use dockerfile::plan::{Copy, Ownership, Selection};
use nix::sys::stat::{SFlag, mknod};
use nix::sys::time::TimeSpec;
use runtime::build::{is_archive, unpack_archive};
use safefs::passwd::resolve_user;

use crate::selection::{Match, select};
use crate::tree::{Tree, attributes, set_ownership};
use crate::{Result, parallel};

/// Blocks. `trees` holds the tree of each source.
pub(crate) fn copy(into: &Tree, copy: &Copy, trees: &[Tree], mut room_bytes: u64) -> Result<()> {
    let writer = Writer { into, owner: owner(into, &copy.chown)?, mode: copy.chmod.as_ref() };
    for (selection, tree) in copy.sources.iter().zip(trees) {
        for found in select(tree, selection)? {
            room_bytes = reserve_space(room_bytes, &found)?;
            writer.place(&found, &copy.destination, selection.unpack)?;
        }
    }
    Ok(())
}

/// Copies a selected file or directory to `name` in `into`, with its owner and mode. Blocks.
pub(crate) fn duplicate(
    into: &Tree,
    name: &str,
    tree: &Tree,
    selection: &Selection,
    mut room_bytes: u64,
) -> Result<()> {
    let writer = Writer { into, owner: None, mode: None };
    for found in select(tree, selection)? {
        room_bytes = reserve_space(room_bytes, &found)?;
        writer.place(&found, name, false)?;
        writer.copy_metadata(&found.path, &found.meta, &into.locate(name)?)?;
    }
    Ok(())
}

/// Returns the disk space that is left after copying `found`. Hard links within it are copied once.
fn reserve_space(room_bytes: u64, found: &Match) -> Result<u64> {
    let mut seen = BTreeSet::new();
    let all = found.entries.iter().map(|entry| &entry.meta).chain([&found.meta]);
    let rest = all
        .filter(|meta| meta.nlink() == 1 || seen.insert((meta.dev(), meta.ino())))
        .try_fold(room_bytes, |rest, meta| rest.checked_sub(meta.len()));
    Ok(rest.ok_or_else(|| "no space left for the copied files".to_owned())?)
}

/// With `epoch`, the new directories and their parent get that time. Blocks.
pub(crate) fn create_dir(into: &Tree, path: &str, user: &str, epoch: Option<u32>) -> Result<()> {
    let dir = into.locate(path)?;
    let missing = dir.ancestors().take_while(|path| !path.is_dir()).count();
    Writer { into, owner: owner(into, user)?, mode: None }.create_dirs(&dir)?;

    if let Some(seconds) = epoch.filter(|_| missing > 0) {
        let time = TimeSpec::new(seconds.into(), 0);
        for changed in dir.ancestors().take(missing + 1) {
            safefs::set_times(safefs::open(changed)?, time, time)?;
        }
    }
    Ok(())
}

/// The mode of a directory that a copy creates for its destination.
pub(crate) const NEW_DIR_MODE: u32 = 0o755;

/// Resolves a `--chown` value with the image's users and groups.
pub(crate) fn owner(image: &Tree, text: &str) -> Result<Option<(u32, u32)>> {
    if text.is_empty() {
        return Ok(None);
    }
    let read = |name| {
        image
            .read(name)
            .map(|bytes| String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned())
    };
    Ok(Some(resolve_owner(text, &read("/etc/passwd")?, &read("/etc/group")?)))
}

/// As in BuildKit, unknown names mean root, and a UID without a group is also the GID.
pub(crate) fn resolve_owner(text: &str, passwd: &str, groups: &str) -> (u32, u32) {
    let find = |text: &str| {
        resolve_user(text, &[], passwd, groups).map_or((0, 0), |user| (user.uid, user.gid))
    };
    let (user, group) = text.split_once(':').unwrap_or((text, ""));
    let (uid, primary) = user.parse().map_or_else(|_| find(user), |number| (number, number));
    if group.is_empty() {
        return (uid, primary);
    }
    (uid, group.parse().unwrap_or_else(|_| find(&format!("0:{group}")).1))
}

const SETGID: u32 = 0o2000;
/// Up to this size, one read and one write are faster than a copy inside the kernel.
const SMALL_FILE_BYTES: u64 = 64 * 1024;

struct Writer<'a> {
    into: &'a Tree,
    owner: Option<(u32, u32)>,
    mode: Option<&'a Chmod>,
}

impl Writer<'_> {
    fn place(&self, found: &Match, destination: &str, unpack: bool) -> Result<()> {
        let mut target = self.into.locate(destination)?;
        if unpack && found.meta.is_file() && is_archive(&found.path) {
            Writer { mode: None, ..*self }.create_dirs(&target)?;
            let name = found.name.display();
            return Ok(unpack_archive(&found.path, &target, self.owner)
                .map_err(|error| format!("cannot unpack {name}: {error}"))?);
        }
        if found.meta.is_dir() {
            self.create_dirs(&target)?;
            return self.fill(&target, found);
        }
        if destination.ends_with('/') || target.is_dir() {
            target.push(&found.name);
        }
        target.parent().map_or(Ok(()), |parent| self.create_dirs(parent))?;
        self.write(&found.path, &found.meta, &target)
    }

    /// `dir` must not contain symlinks.
    fn create_dirs(&self, dir: &Path) -> Result<()> {
        let mode =
            if let Some(Chmod::Octal(bits)) = self.mode { bits & 0o777 } else { NEW_DIR_MODE };
        for missing in
            Vec::from_iter(dir.ancestors().take_while(|path| !path.is_dir())).into_iter().rev()
        {
            self.create_one_dir(missing)?;

            // Below a setgid directory, the kernel has passed on that bit and the group.
            let created = missing.symlink_metadata()?;
            let setgid = created.mode() & SETGID;
            let inherited_gid = if setgid == 0 { 0 } else { created.gid() };
            let (uid, gid) = self.owner.unwrap_or((0, inherited_gid));
            set_ownership(missing, Ownership { uid, gid, mode: mode | setgid })?;
        }
        Ok(())
    }

    /// Returns `false` if the directory already existed.
    fn create_one_dir(&self, dir: &Path) -> Result<bool> {
        match dir.symlink_metadata() {
            Ok(meta) if meta.is_dir() => Ok(false),
            Ok(_) => {
                Err(format!("cannot copy to non-directory: {}", self.display_path(dir)).into())
            }
            Err(_) => Ok(fs::create_dir(dir).map(|()| true)?),
        }
    }

    fn fill(&self, dir: &Path, found: &Match) -> Result<()> {
        let mut dirs = Vec::new();
        let mut files = Vec::new();
        let mut links = Vec::new();
        let mut first_names = BTreeMap::<_, PathBuf>::new();
        for entry in found.entries.iter().filter(|entry| !entry.meta.file_type().is_socket()) {
            let from = found.path.join(&entry.relative);
            let meta = &entry.meta;
            let to = dir.join(&entry.relative);
            safefs::check_path(&to)?;
            if meta.is_dir() {
                if self.create_one_dir(&to)? || entry.is_selected {
                    dirs.push((from, meta, to));
                }
                continue;
            }
            if let Some(first) = first_names.get(&(meta.dev(), meta.ino())) {
                links.push((first.clone(), to));
                continue;
            }
            first_names.extend((meta.nlink() > 1).then(|| ((meta.dev(), meta.ino()), to.clone())));
            files.push((from, meta, to));
        }
        parallel::try_map(&files, |(from, meta, to)| self.write(from, meta, to))?;
        for (first, to) in links {
            self.clear(&to)?;
            fs::hard_link(first, to)?;
        }
        // Do this last, because writing inside a directory changes its time.
        Ok(dirs.iter().try_for_each(|(from, meta, to)| self.copy_metadata(from, meta, to))?)
    }

    fn clear(&self, file: &Path) -> Result<()> {
        match file.symlink_metadata() {
            Ok(meta) if meta.is_dir() => {
                Err(format!("cannot replace directory {} with a file", self.display_path(file))
                    .into())
            }
            Ok(_) => Ok(fs::remove_file(file)?),
            Err(_) => Ok(()),
        }
    }

    /// Replaces whatever is at `to`, unless it is a directory.
    fn write(&self, from: &Path, meta: &Metadata, to: &Path) -> Result<()> {
        if meta.is_file() {
            return self.write_file(from, meta, to);
        }
        self.clear(to)?;
        if meta.is_symlink() {
            symlink(from.read_link()?, to)?;
        } else {
            let kind = SFlag::from_bits_truncate(meta.mode());
            mknod(to, kind, nix::sys::stat::Mode::empty(), meta.rdev()).map_err(io::Error::from)?;
        }
        Ok(self.copy_metadata(from, meta, to)?)
    }

    /// Every change through an overlay mount is slow, so this skips those that change nothing.
    fn write_file(&self, from: &Path, meta: &Metadata, to: &Path) -> Result<()> {
        let mode = self.mode.map_or(meta.mode(), |mode| mode.apply(meta.mode())) & 0o7777;
        let create = || File::options().write(true).create_new(true).mode(mode & 0o777).open(to);
        let mut file = match create() {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                self.clear(to)?;
                create()?
            }
            created => created?,
        };
        let mut source = File::open(from)?;
        if meta.len() <= SMALL_FILE_BYTES {
            let mut content = vec![0; meta.len() as usize];
            source.read_exact(&mut content)?;
            file.write_all(&content)?;
        } else {
            io::copy(&mut source, &mut file)?;
        }
        let created = file.metadata()?;
        let (uid, gid) = self.owner.unwrap_or((meta.uid(), meta.gid()));
        if (uid, gid) != (created.uid(), created.gid()) {
            safefs::set_owner(&file, uid, gid)?;
        }
        let attributes = attributes(from);
        for (name, value) in &attributes {
            safefs::set_attribute(&file, name.as_bytes(), value)?;
        }
        // An ACL among the attributes changes the mode.
        if mode != created.mode() & 0o7777 || !attributes.is_empty() {
            safefs::set_mode(&file, mode)?;
        }
        let time = TimeSpec::new(meta.mtime(), meta.mtime_nsec());
        Ok(safefs::set_times(&file, time, time)?)
    }

    /// Sets the owner first, because changing it clears the setuid bit and capabilities.
    fn copy_metadata(&self, from: &Path, meta: &Metadata, to: &Path) -> io::Result<()> {
        let (uid, gid) = self.owner.unwrap_or((meta.uid(), meta.gid()));
        let fd = safefs::open(to)?;
        safefs::set_owner(&fd, uid, gid)?;
        if !meta.is_symlink() {
            for (name, value) in attributes(from) {
                safefs::set_attribute(&fd, name.as_bytes(), &value)?;
            }
            safefs::set_mode(&fd, self.mode.map_or(meta.mode(), |mode| mode.apply(meta.mode())))?;
        }
        let time = TimeSpec::new(meta.mtime(), meta.mtime_nsec());
        safefs::set_times(&fd, time, time)
    }

    fn display_path(&self, path: &Path) -> String {
        format!("/{}", path.strip_prefix(&self.into.root).unwrap_or(path).display())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_copy_for_a_writable_mount_keeps_the_disk_reserve() {
        let from = tempfile::tempdir().unwrap();
        let into = tempfile::tempdir().unwrap();
        fs::write(from.path().join("file"), vec![1; 1_000]).unwrap();
        // A second name outside the selection doesn't make the copy smaller.
        fs::hard_link(from.path().join("file"), from.path().join("other")).unwrap();
        let [source, target] = [&from, &into].map(|dir| Tree::new(dir.path().to_owned(), ()));
        let selection = Selection { path: "/file".into(), ..Selection::default() };
        let error = duplicate(&target, "copy", &source, &selection, 999).unwrap_err();
        assert!(error.to_string().contains("no space left"), "{error}");
        assert!(!into.path().join("copy").exists());
        duplicate(&target, "copy", &source, &selection, 1_000).unwrap();
    }
}
