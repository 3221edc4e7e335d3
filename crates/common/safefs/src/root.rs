//! Looks up paths below a directory without following any symlink. `in_root` has the lookups that
//! do follow them.
//!
//! Paths have at most [`crate::PATH_BYTES_MAX`] bytes.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use nix::fcntl::{OFlag, openat};
use nix::libc;
use nix::sys::stat::Mode;

use crate::entry::check_name;
use crate::platform::DIR_HANDLE;
use crate::{TreeError, check_path};

/// A directory that lookups do not leave.
#[derive(Debug)]
pub struct Root(pub(crate) OwnedFd);

impl Root {
    pub fn open(path: &Path) -> io::Result<Self> {
        Ok(Self(nix::fcntl::open(path, DIR_HANDLE, Mode::empty())?))
    }

    /// Opens a second descriptor for the root.
    pub fn try_clone(&self) -> io::Result<OwnedFd> {
        self.0.try_clone()
    }

    /// Opens the directory that contains `path`, if there is no symlink on the way. Returns it with
    /// the last component of `path`.
    pub fn open_parent<'a>(&self, path: &'a Path) -> io::Result<(OwnedFd, &'a OsStr)> {
        check_path(path)?;
        let not_a_name = || TreeError::NotAName { name: path.display().to_string() };
        let name = path.file_name().ok_or_else(not_a_name)?;
        let parent = path.parent().unwrap_or(Path::new(""));
        Ok((self.open_dir(parent)?, name))
    }

    /// Opens the directory `path`, if there is no symlink on the way.
    ///
    /// The command line uses this too, so it also works on systems without `openat2`.
    pub fn open_dir(&self, path: &Path) -> io::Result<OwnedFd> {
        #[cfg(target_os = "linux")]
        match self.open_no_symlinks(path, DIR_HANDLE) {
            // Old seccomp profiles answer unknown system calls with EPERM.
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOSYS | libc::EPERM)) => {}
            dir => return dir,
        }
        self.open_dir_stepwise(path)
    }

    pub(crate) fn open_dir_stepwise(&self, path: &Path) -> io::Result<OwnedFd> {
        let flags = DIR_HANDLE | OFlag::O_NOFOLLOW;
        path.iter().try_fold(self.try_clone()?, |dir, name| {
            check_name(name)?;
            Ok(openat(&dir, name, flags, Mode::empty())?)
        })
    }

    /// Opens the entry at `path` like [`crate::find`], if there is no symlink on the way to it.
    pub fn open_entry(&self, path: &Path) -> io::Result<OwnedFd> {
        let (parent, name) = self.open_parent(path)?;
        let found = crate::find(parent, name)?;
        found.map(|(fd, _)| fd).ok_or_else(|| io::Error::from_raw_os_error(libc::ENOENT))
    }
}

impl AsFd for Root {
    fn as_fd(&self) -> std::os::fd::BorrowedFd<'_> {
        self.0.as_fd()
    }
}
