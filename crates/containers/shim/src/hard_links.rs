//! Keeps hard links as links while a directory tree is copied.
//!
//! Copies are held by descriptor, because a container may rename or replace them at any moment.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io;
use std::os::fd::OwnedFd;

use nix::fcntl::{AT_FDCWD, AtFlags};
use nix::sys::stat::FileStat;
use nix::unistd::linkat;

/// Stays below the usual limit of 1,024 open files. Further files are copied once for each name.
const OPEN_MAX: usize = 768;

/// The copies of files that have more names, by the original's device and inode.
#[derive(Default)]
pub(crate) struct HardLinks(BTreeMap<(u64, u64), PendingLinks>);

struct PendingLinks {
    copy: OwnedFd,
    names_left: libc::nlink_t,
}

impl HardLinks {
    pub(crate) fn remember(&mut self, original: &FileStat, copy: OwnedFd) {
        if original.st_nlink > 1 && self.0.len() < OPEN_MAX {
            let pending = PendingLinks { copy, names_left: original.st_nlink - 1 };
            self.0.insert((original.st_dev, original.st_ino), pending);
        }
    }

    /// Gives an earlier copy of `original` another name. Returns `false` if it has to be copied.
    pub(crate) fn link(
        &mut self,
        original: &FileStat,
        dir: &OwnedFd,
        name: &OsStr,
    ) -> io::Result<bool> {
        let key = (original.st_dev, original.st_ino);
        let Some(pending) = self.0.get_mut(&key) else { return Ok(false) };

        // Before Linux 6.10, `AT_EMPTY_PATH` doesn't work in a user namespace.
        let copy = safefs::fd_path(&pending.copy);
        match linkat(AT_FDCWD, &copy, dir, name, AtFlags::AT_SYMLINK_FOLLOW) {
            Ok(()) => pending.names_left -= 1,
            // The volume's file system has no hard links, or allows fewer of them.
            Err(nix::Error::EPERM | nix::Error::EMLINK | nix::Error::EOPNOTSUPP) => {
                return Ok(false);
            }
            Err(error) => return Err(error.into()),
        }
        if pending.names_left == 0 {
            self.0.remove(&key);
        }
        Ok(true)
    }
}
