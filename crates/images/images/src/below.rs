//! The layers below one, seen together.
//!
//! Owns: the rules of overlayfs for what a lower layer shows and what it hides.
//! Does not know: the layer on top of them.
//! Invariant: no link is followed: a path is found only where its directories are directories.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use nix::fcntl::{OFlag, open};
use nix::sys::stat::{FileStat, Mode};

use crate::files::{OPAQUE, attribute, find_at, is_dir, is_whiteout};

/// Directories of layers, the highest first.
pub(crate) struct Below {
    layers: Rc<Vec<OwnedFd>>,
    /// Directory of the last lookup, kept because most lookups are for its neighbours.
    last: RefCell<Option<(PathBuf, Rc<Vec<OwnedFd>>)>>,
}

impl Below {
    /// `layers` are their directories, lowest first.
    pub(crate) fn open(layers: &[PathBuf]) -> io::Result<Self> {
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let open = |path: &PathBuf| Ok(open(path, flags, Mode::empty())?);
        let layers = layers.iter().rev().map(open).collect::<io::Result<Vec<_>>>()?;
        Ok(Self { layers: Rc::new(layers), last: RefCell::default() })
    }

    /// Finds the entry at `path`; a link is found itself, not its target.
    pub(crate) fn find(&self, path: &Path) -> io::Result<Option<(OwnedFd, FileStat)>> {
        let Some(name) = path.file_name() else { return Ok(None) };
        for directory in self.directory(path.parent().unwrap_or(Path::new("")))?.iter() {
            match find_at(directory, name)? {
                Some((_, stat)) if is_whiteout(&stat) => return Ok(None),
                None => {}
                found => return Ok(found),
            }
        }
        Ok(None)
    }

    /// Names that any layer has in a directory, also those that a higher one hides.
    pub(crate) fn names(&self, path: &Path) -> io::Result<BTreeSet<OsString>> {
        let mut names = BTreeSet::new();
        for layer in self.directory(path)?.iter() {
            names.extend(safefs::names(layer)?);
        }
        Ok(names)
    }

    /// The directories that are seen as one at `path`; none when it is no directory.
    fn directory(&self, path: &Path) -> io::Result<Rc<Vec<OwnedFd>>> {
        // Continuing from the last directory keeps a descent linear in its depth.
        let last = self.last.borrow().clone();
        let known = last.and_then(|(last, found)| Some((path.strip_prefix(last).ok()?, found)));
        let (rest, mut found) = known.unwrap_or_else(|| (path, Rc::clone(&self.layers)));
        for name in rest {
            if found.is_empty() {
                break;
            }
            found = Rc::new(merged(&found, name)?);
        }
        *self.last.borrow_mut() = Some((path.to_owned(), Rc::clone(&found)));
        Ok(found)
    }
}

fn merged(directories: &[OwnedFd], name: &OsStr) -> io::Result<Vec<OwnedFd>> {
    let mut all = Vec::new();
    for directory in directories {
        let Some((fd, stat)) = find_at(directory, name)? else { continue };
        if !is_dir(&stat) {
            break;
        }
        let opaque = attribute(&fd, OPAQUE)?.is_some_and(|value| value == b"y");
        all.push(fd);
        if opaque {
            break;
        }
    }
    Ok(all)
}
