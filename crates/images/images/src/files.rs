//! Files of a layer, by descriptors and names.
//!
//! Owns: attributes of all kinds, and the markers of overlayfs.
//! Does not know: archives, and which layer it is.
//! Invariant: nothing here follows a link.

use std::ffi::OsStr;
use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;

use nix::fcntl::readlinkat;
use nix::sys::stat::{FileStat, SFlag, UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;
pub(crate) use safefs::{attribute, fd_path, find as find_at, is_dir, kind, remove_at as remove};

/// Metadata of an entry: everything that it has besides its content.
#[derive(Clone, Debug)]
pub(crate) struct Attributes {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) mode: u32,
    pub(crate) modified: TimeSpec,
    /// Extended ones, without those that overlayfs keeps for itself.
    pub(crate) extended: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Attributes {
    /// Of what `fd` is, a link or a directory too.
    pub(crate) fn read(fd: &OwnedFd, stat: &FileStat) -> io::Result<Self> {
        let mut extended = Vec::new();
        for name in safefs::attribute_names(fd)? {
            if is_allowed(&name)
                && let Some(value) = attribute(fd, &name)?
            {
                extended.push((name, value));
            }
        }
        Ok(Self {
            uid: stat.st_uid,
            gid: stat.st_gid,
            mode: stat.st_mode & 0o7777,
            modified: modified(stat),
            extended,
        })
    }

    /// Owner first (it clears set-user-id and capabilities), then the rest; the time is last.
    pub(crate) fn write(&self, fd: &OwnedFd) -> io::Result<()> {
        safefs::set_owner(fd, self.uid, self.gid)?;
        for (attribute, value) in &self.extended {
            match safefs::set_attribute(fd, attribute, value) {
                // The filesystem has no such attributes: docker goes on too.
                Err(error)
                    if matches!(error.raw_os_error(), Some(libc::EOPNOTSUPP | libc::EPERM)) => {}
                other => other?,
            }
        }
        safefs::set_mode(fd, self.mode)?;
        safefs::set_times(fd, self.modified, self.modified)
    }
}

/// An image must not be able to redirect a lookup by the notes that overlayfs writes to itself.
pub(crate) fn is_allowed(attribute: &[u8]) -> bool {
    !attribute.starts_with(b"trusted.") && !attribute.starts_with(b"user.overlay.")
}

pub(crate) fn set_modified(parent: &OwnedFd, name: &OsStr, time: TimeSpec) -> io::Result<()> {
    Ok(utimensat(parent, name, &time, &time, UtimensatFlags::NoFollowSymlink)?)
}

pub(crate) fn modified(stat: &FileStat) -> TimeSpec {
    TimeSpec::new(stat.st_mtime, stat.st_mtime_nsec)
}

/// The sign by which overlayfs hides what lower layers have under a name.
pub(crate) fn is_whiteout(stat: &FileStat) -> bool {
    kind(stat) == SFlag::S_IFCHR && stat.st_rdev == 0
}

/// Where the link leads that `fd` is.
pub(crate) fn link_target(fd: &OwnedFd) -> io::Result<PathBuf> {
    Ok(PathBuf::from(readlinkat(fd, "")?))
}

/// A directory that nothing describes: whatever this process and the parent would give it, it is
/// root's and everybody may look into it.
pub(crate) fn make_plain_dir(parent: &OwnedFd, name: &OsStr) -> io::Result<OwnedFd> {
    let dir = safefs::create_dir(parent, name)?;
    safefs::set_owner(&dir, 0, 0)?;
    safefs::set_mode(&dir, 0o755)?;
    Ok(dir)
}

/// The mark of a directory of which nothing below is seen.
pub(crate) const OPAQUE: &[u8] = b"trusted.overlay.opaque";
