//! Walks a directory tree of any depth with two open descriptors.
//!
//! The walk descends by name without following symlinks, and climbs back through `..`. Because a
//! directory can be moved meanwhile, it checks that `..` is the directory it came from. Memory is
//! proportional to the number of names in the directories between the top and the current one.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, openat};
use nix::libc::{dev_t, ino_t};
use nix::sys::stat::{FileStat, Mode, SFlag, fstat, fstatat};

use crate::entry::check_name;
use crate::platform::open_on_same_mount;
use crate::{Root, TreeError, kind, names};

/// What happens at a mount point below the top.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mounts {
    Enter,
    /// Entering fails with [`TreeError::MountPoint`], even at a bind mount.
    Refuse,
}

/// A position in a directory tree that moves one level at a time.
#[derive(Debug)]
pub struct Cursor {
    top: OwnedFd,
    /// `None` at the top.
    current: Option<OwnedFd>,
    path: PathBuf,
    /// Device and inode number for each component of `path`.
    identities: Vec<(dev_t, ino_t)>,
    mounts: Mounts,
}

/// A depth-first walk that visits the names of each directory in byte order.
#[derive(Debug)]
pub struct Walk {
    cursor: Cursor,
    /// The names still to visit on each level, last name first.
    waiting: Vec<Vec<OsString>>,
}

/// An event of a [`Walk`]. The name is in [`Walk::dir`].
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// The next entry. If it is a directory, call [`Walk::enter`] to visit its contents.
    Entry(OsString),
    /// The walk has finished this directory and is back in its parent.
    Left(OsString),
}

impl Cursor {
    pub fn new(top: impl AsFd, mounts: Mounts) -> io::Result<Self> {
        let top = openat(top, ".", DIRECTORY, Mode::empty())?;
        Ok(Self { top, current: None, path: PathBuf::new(), identities: Vec::new(), mounts })
    }

    /// The current directory, open for reading.
    #[must_use]
    pub fn dir(&self) -> &OwnedFd {
        self.current.as_ref().unwrap_or(&self.top)
    }

    /// The number of levels below the top.
    #[must_use]
    pub fn depth(&self) -> usize {
        self.identities.len()
    }

    /// Moves into the directory `name`. Returns `false` if it is gone or is not a directory.
    pub fn enter(&mut self, name: &OsStr) -> io::Result<bool> {
        let Some(dir) = open_child(self.dir(), name, self.mounts)? else { return Ok(false) };
        self.identities.push(identity(&dir)?);
        self.path.push(name);
        self.current = Some(dir);
        Ok(true)
    }

    /// Moves up one level, and returns the name of the directory it left, or `None` at the top.
    ///
    /// If the parent can no longer be reached, it moves up to the deepest directory that can.
    pub fn leave(&mut self) -> io::Result<Option<OsString>> {
        let Some(left) = self.current.take() else { return Ok(None) };
        let name = self.path.file_name().unwrap_or_default().to_owned();
        self.path.pop();
        self.identities.pop();
        let Some(expected) = self.identities.last() else { return Ok(Some(name)) };
        match openat(&left, "..", DIRECTORY, Mode::empty()) {
            Ok(parent) if identity(&parent)? == *expected => {
                self.current = Some(parent);
                Ok(Some(name))
            }
            _ => Ok(Some(self.descend_again()?.unwrap_or(name))),
        }
    }

    /// Follows the current path from the top. Returns the first name that no longer refers to the
    /// same directory, and stops in its parent.
    fn descend_again(&mut self) -> io::Result<Option<OsString>> {
        let path = std::mem::take(&mut self.path);
        for (name, expected) in path.iter().zip(std::mem::take(&mut self.identities)) {
            match open_child(self.dir(), name, self.mounts)? {
                Some(dir) if identity(&dir)? == expected => self.current = Some(dir),
                _ => return Ok(Some(name.to_owned())),
            }
            self.identities.push(expected);
            self.path.push(name);
        }
        Ok(None)
    }
}

impl Walk {
    /// Starts a walk over the contents of the directory `top`.
    pub fn new(top: impl AsFd, mounts: Mounts) -> io::Result<Self> {
        let cursor = Cursor::new(top, mounts)?;
        let waiting = vec![last_first(names(cursor.dir())?)];
        Ok(Self { cursor, waiting })
    }

    /// Returns `None` at the end of the walk.
    pub fn step(&mut self) -> io::Result<Option<Step>> {
        if let Some(name) = self.waiting.last_mut().and_then(Vec::pop) {
            return Ok(Some(Step::Entry(name)));
        }
        let left = self.cursor.leave()?;
        self.waiting.truncate(self.cursor.depth() + 1);
        Ok(left.map(Step::Left))
    }

    /// Like [`Self::step`], for callers that have nothing to do after a directory.
    pub fn next_name(&mut self) -> io::Result<Option<OsString>> {
        loop {
            match self.step()? {
                Some(Step::Entry(name)) => return Ok(Some(name)),
                Some(Step::Left(_)) => {}
                None => return Ok(None),
            }
        }
    }

    /// Continues inside the directory `name`. Returns `false` if it is gone or is not a directory.
    pub fn enter(&mut self, name: &OsStr) -> io::Result<bool> {
        if !self.cursor.enter(name)? {
            return Ok(false);
        }
        // If listing fails the directory counts as empty, so that the caller can keep walking.
        self.waiting.push(Vec::new());
        match names(self.dir()) {
            Ok(names) => self.also_visit(names),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        Ok(true)
    }

    /// Adds names to those still to visit in the current directory. They need not exist.
    pub fn also_visit(&mut self, names: impl IntoIterator<Item = OsString>) {
        if let Some(waiting) = self.waiting.last_mut() {
            waiting.extend(names);
            *waiting = last_first(std::mem::take(waiting));
        }
    }

    /// The current directory, open for reading.
    #[must_use]
    pub fn dir(&self) -> &OwnedFd {
        self.cursor.dir()
    }

    /// The path of the current directory below the top. It can have any length.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.cursor.path
    }

    /// The number of levels below the top.
    #[must_use]
    pub fn depth(&self) -> usize {
        self.cursor.depth()
    }
}

/// Adds up the sizes of the regular files below a directory. Unreadable parts count as zero.
#[must_use]
pub fn size(dir: &Path) -> u64 {
    add_up(dir, |stat| stat.st_size.unsigned_abs())
}

/// Like [`size`], but leaves out the holes of sparse files.
#[must_use]
pub fn size_without_holes(dir: &Path) -> u64 {
    // `st_blocks` is in units of 512 bytes on every file system.
    add_up(dir, |stat| stat.st_size.min(stat.st_blocks.saturating_mul(512)).unsigned_abs())
}

fn add_up(dir: &Path, size_of_file: fn(&FileStat) -> u64) -> u64 {
    let Ok(mut walk) = Root::open(dir).and_then(|top| Walk::new(top, Mounts::Enter)) else {
        return 0;
    };
    let mut bytes = 0u64;
    let mut linked = std::collections::BTreeSet::new();
    while let Ok(Some(name)) = walk.next_name() {
        let Ok(stat) = fstatat(walk.dir(), name.as_os_str(), AtFlags::AT_SYMLINK_NOFOLLOW) else {
            continue;
        };
        match kind(&stat) {
            SFlag::S_IFDIR => drop(walk.enter(&name)),
            // A file with several names counts once.
            SFlag::S_IFREG if stat.st_nlink > 1 && !linked.insert((stat.st_dev, stat.st_ino)) => {}
            SFlag::S_IFREG => bytes = bytes.saturating_add(size_of_file(&stat)),
            _ => {}
        }
    }
    bytes
}

/// Returns `None` if `name` is gone or is not a directory.
pub(crate) fn open_child(
    parent: impl AsFd,
    name: &OsStr,
    mounts: Mounts,
) -> io::Result<Option<OwnedFd>> {
    check_name(name)?;
    let opened = match mounts {
        Mounts::Enter => openat(parent, name, DIRECTORY, Mode::empty()),
        Mounts::Refuse => open_on_same_mount(parent, name, DIRECTORY),
    };
    match opened {
        Ok(dir) => Ok(Some(dir)),
        Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) => Ok(None),
        Err(Errno::EXDEV) => Err(TreeError::MountPoint { name: name.display().to_string() }.into()),
        Err(error) => Err(error.into()),
    }
}

fn identity(dir: &OwnedFd) -> io::Result<(dev_t, ino_t)> {
    let stat = fstat(dir)?;
    Ok((stat.st_dev, stat.st_ino))
}

fn last_first(mut names: Vec<OsString>) -> Vec<OsString> {
    names.sort_unstable_by(|a, b| b.cmp(a));
    names.dedup();
    names
}

/// `O_DIRECTORY` makes the kernel reject a FIFO or a device before it opens it.
const DIRECTORY: OFlag = OFlag::O_DIRECTORY.union(OFlag::O_NOFOLLOW).union(OFlag::O_CLOEXEC);
