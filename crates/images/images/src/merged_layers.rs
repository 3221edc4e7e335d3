//! Looks up paths in a stack of layers as overlayfs would, without mounting them.
//!
//! Whiteouts and opaque directories hide the entries of lower layers. Symlinks are never followed,
//! so a path is found only if all of its parents are real directories.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use nix::fcntl::{OFlag, open};
use nix::sys::stat::{FileStat, Mode};

use crate::metadata::{find_at, is_dir};
use crate::whiteout::{is_opaque, is_whiteout};

/// A read-only view of several layer directories.
pub(crate) struct MergedLayers {
    layers: Rc<Vec<OwnedFd>>,
    /// Directory of the last lookup, kept because most lookups are for its neighbours.
    last: RefCell<Option<(PathBuf, Rc<Vec<OwnedFd>>)>>,
}

impl MergedLayers {
    /// `layers` are the layers' directories, lowest first.
    pub(crate) fn open(layers: &[PathBuf]) -> io::Result<Self> {
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let open = |path: &PathBuf| Ok(open(path, flags, Mode::empty())?);
        let layers = layers.iter().rev().map(open).collect::<io::Result<Vec<_>>>()?;
        Ok(Self { layers: Rc::new(layers), last: RefCell::default() })
    }

    /// Finds the entry at `path`. For a symlink, that is the link itself.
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

    /// Returns the names that any layer has in a directory, including hidden ones.
    pub(crate) fn names(&self, path: &Path) -> io::Result<BTreeSet<OsString>> {
        let mut names = BTreeSet::new();
        for layer in self.directory(path)?.iter() {
            names.extend(safefs::names(layer)?);
        }
        Ok(names)
    }

    /// Returns the directories that are merged at `path`, or none if it is not a directory.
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
        let opaque = is_opaque(&fd)?;
        all.push(fd);
        if opaque {
            break;
        }
    }
    Ok(all)
}
