//! Removes files and directory trees of any depth.
//!
//! Invariant: nothing behind a symlink or inside a mount is removed. Removal needs no free disk
//! space, and one entry that can't be removed doesn't keep the others from being removed.

use std::ffi::OsStr;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use nix::errno::Errno;
use nix::unistd::{UnlinkatFlags, unlinkat};

use crate::entry::check_name;
use crate::platform::UNLINK_OF_DIR;
use crate::walk::open_child;
use crate::{Mounts, Root, Step, TreeError, Walk, find};

/// Removes `path` and everything below it. It is not an error if it doesn't exist.
///
/// Symlinks in the parent's path are followed, so that part must be trusted.
pub fn remove(path: &Path) -> io::Result<()> {
    let not_a_name = || TreeError::NotAName { name: path.display().to_string() };
    let name = path.file_name().ok_or_else(not_a_name)?;
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    match Root::open(parent.unwrap_or(Path::new("."))) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        parent => remove_at(parent?, name),
    }
}

/// Removes the entry `name` and everything below it. It is not an error if it doesn't exist.
pub fn remove_at(parent: impl AsFd, name: &OsStr) -> io::Result<()> {
    check_name(name)?;
    for _ in 0..PASSES_MAX {
        if remove_file(&parent, name)? {
            return Ok(());
        }
        if let Some(dir) = open_child(&parent, name, Mounts::Refuse)? {
            remove_contents(dir)?;
        }
        if remove_empty_dir(&parent, name)? {
            return Ok(());
        }
    }
    Err(Errno::ENOTEMPTY.into())
}

/// Returns the first error, after it has removed everything else.
fn remove_contents(dir: impl AsFd) -> io::Result<()> {
    let mut walk = match Walk::new(dir, Mounts::Refuse) {
        // Another thread has removed the directory.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        walk => walk?,
    };
    let mut result = Ok(());
    while let Some(step) = walk.step()? {
        let done = match step {
            Step::Entry(name) => match remove_file(walk.dir(), &name) {
                Ok(false) => walk.enter(&name),
                done => done,
            },
            Step::Left(name) => remove_empty_dir(walk.dir(), &name),
        };
        result = result.and(done.map(drop));
    }
    result
}

/// Returns `false` if `name` is a directory.
fn remove_file(parent: impl AsFd, name: &OsStr) -> io::Result<bool> {
    match unlinkat(&parent, name, UnlinkatFlags::NoRemoveDir) {
        Ok(()) | Err(Errno::ENOENT) => Ok(true),
        Err(UNLINK_OF_DIR) => Ok(false),
        // The kernel reports a read-only file system before it looks for the name.
        Err(Errno::EROFS) if find(&parent, name)?.is_none() => Ok(true),
        Err(error) => Err(error.into()),
    }
}

/// Returns `false` if `name` is not an empty directory, which takes another pass.
fn remove_empty_dir(parent: impl AsFd, name: &OsStr) -> io::Result<bool> {
    match unlinkat(parent, name, UnlinkatFlags::RemoveDir) {
        Ok(()) | Err(Errno::ENOENT) => Ok(true),
        Err(Errno::ENOTEMPTY | Errno::EEXIST | Errno::ENOTDIR) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// A pass misses entries that are created or moved while it runs. The limit keeps a process that
/// never stops writing from occupying the caller forever.
const PASSES_MAX: u32 = 4;
