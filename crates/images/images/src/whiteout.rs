//! Reads and writes the whiteouts and opaque directories with which a layer hides lower files.
//!
//! They have the form that overlayfs expects. A file system that rejects this form can't carry
//! overlayfs, so only Shoal reads its layers. There a whiteout is a socket, which no archive can
//! contain, and an opaque directory has a whiteout with a reserved name.

use std::ffi::OsStr;
use std::io;
use std::os::fd::OwnedFd;

use nix::errno::Errno;
use nix::sys::stat::{FileStat, Mode, SFlag, fstat, mknodat};
use nix::sys::time::TimeSpec;

use crate::metadata::{attribute, find_at, kind, modified, set_modified};

/// Returns the attribute that makes a directory opaque. A user namespace can't use `trusted.`
/// attributes, and mounts its layers with `userxattr`.
#[must_use]
pub fn opaque_attribute() -> &'static [u8] {
    match safefs::is_in_user_namespace() {
        true => b"user.overlay.opaque",
        false => b"trusted.overlay.opaque",
    }
}

/// Returns `true` for a whiteout, which hides the same name in lower layers.
pub(crate) fn is_whiteout(stat: &FileStat) -> bool {
    (kind(stat) == SFlag::S_IFCHR && stat.st_rdev == 0)
        || (stat.st_mode == (libc::S_IFSOCK | libc::S_ISVTX) && modified(stat) == SOCKET_TIME)
}

/// Returns `true` if `dir` hides the contents of the same directory in lower layers.
pub(crate) fn is_opaque(dir: &OwnedFd) -> io::Result<bool> {
    Ok(attribute(dir, opaque_attribute())?.is_some_and(|value| value == b"y")
        || find_at(dir, OsStr::new(OPAQUE_NAME))?.is_some_and(|(_, stat)| is_whiteout(&stat)))
}

pub(crate) fn create_whiteout(parent: &OwnedFd, name: &OsStr) -> io::Result<()> {
    match mknodat(parent, name, SFlag::S_IFCHR, Mode::empty(), 0) {
        Err(Errno::EPERM | Errno::EOPNOTSUPP) => create_socket(parent, name),
        created => Ok(created?),
    }
}

pub(crate) fn make_opaque(dir: &OwnedFd) -> io::Result<()> {
    match safefs::set_attribute(dir, opaque_attribute(), b"y") {
        Err(error) if matches!(error.raw_os_error(), Some(libc::EPERM | libc::EOPNOTSUPP)) => {}
        other => return other,
    }

    let time = modified(&fstat(dir)?);
    safefs::remove_at(dir, OsStr::new(OPAQUE_NAME))?;
    create_socket(dir, OsStr::new(OPAQUE_NAME))?;
    safefs::set_times(dir, time, time)
}

/// The mode and the time distinguish it from a socket that a process has left behind.
fn create_socket(parent: &OwnedFd, name: &OsStr) -> io::Result<()> {
    mknodat(parent, name, SFlag::S_IFSOCK, Mode::S_ISVTX, 0)?;
    set_modified(parent, name, SOCKET_TIME)
}

/// An arbitrary moment in 1983, which every file system can store.
const SOCKET_TIME: TimeSpec = TimeSpec::new(417_263_958, 0);

/// In an archive, a whiteout of this name makes its directory opaque too.
pub(crate) const OPAQUE_NAME: &str = ".wh..opq";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_containers_socket_with_the_same_mode_hides_nothing() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = OwnedFd::from(std::fs::File::open(temporary.path()).unwrap());
        let hides = |name: &str| is_whiteout(&find_at(&dir, OsStr::new(name)).unwrap().unwrap().1);

        mknodat(&dir, OPAQUE_NAME, SFlag::S_IFSOCK, Mode::S_ISVTX, 0).unwrap();
        assert!(!hides(OPAQUE_NAME));
        assert!(!is_opaque(&dir).unwrap());

        create_socket(&dir, OsStr::new("removed")).unwrap();
        assert!(hides("removed"));
    }
}
