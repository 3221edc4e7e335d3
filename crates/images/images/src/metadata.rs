//! Reads and writes the metadata of a layer's files.
//!
//! Everything works on descriptors and single names, and never follows a symlink.

use std::ffi::OsStr;
use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;

use nix::fcntl::readlinkat;
use nix::sys::stat::{FileStat, UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;
pub(crate) use safefs::{attribute, fd_path, find as find_at, is_dir, kind, remove_at as remove};

/// Everything that an entry has besides its content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FileMetadata {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) mode: u32,
    pub(crate) modified: TimeSpec,
    /// The extended attributes, except for the private ones of overlayfs.
    pub(crate) xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

impl FileMetadata {
    /// Reads the metadata of `fd`, which may also be a symlink or a directory.
    pub(crate) fn read(fd: &OwnedFd, stat: &FileStat) -> io::Result<Self> {
        let mut xattrs = Vec::new();
        for name in safefs::attribute_names(fd)? {
            if is_allowed_xattr(&name)
                && let Some(value) = attribute(fd, &name)?
            {
                xattrs.push((name, value));
            }
        }
        Ok(Self {
            uid: stat.st_uid,
            gid: stat.st_gid,
            mode: stat.st_mode & 0o7777,
            modified: modified(stat),
            xattrs,
        })
    }

    /// Gives a file the metadata of a hard link's entry, as Docker does. An entry that only repeats
    /// the file's basic header changes nothing, because writers leave out the capabilities there.
    pub(crate) fn write_to_linked(&self, fd: &OwnedFd) -> io::Result<()> {
        let stat = nix::sys::stat::fstat(fd)?;
        let is_repeated = self.xattrs.is_empty()
            && (self.uid, self.gid, self.mode) == (stat.st_uid, stat.st_gid, stat.st_mode & 0o7777)
            && self.modified.tv_sec() == stat.st_mtime.max(0);
        if is_repeated { Ok(()) } else { self.write(fd) }
    }

    /// Sets the owner first, because that clears the setuid bit and capabilities, and the time
    /// last.
    pub(crate) fn write(&self, fd: &OwnedFd) -> io::Result<()> {
        safefs::set_owner(fd, self.uid, self.gid)?;
        for (attribute, value) in self.xattrs.iter().filter(|(name, _)| !is_host_label(name)) {
            match safefs::set_attribute(fd, attribute, value) {
                // The file system doesn't support these attributes. Docker ignores that too.
                Err(error)
                    if matches!(error.raw_os_error(), Some(libc::EOPNOTSUPP | libc::EPERM)) => {}
                other => other?,
            }
        }
        safefs::set_mode(fd, self.mode)?;
        safefs::set_times(fd, self.modified, self.modified)
    }
}

/// Rejects the private attributes of overlayfs, with which an image could redirect lookups.
pub(crate) fn is_allowed_xattr(attribute: &[u8]) -> bool {
    !attribute.starts_with(b"trusted.") && !attribute.starts_with(b"user.overlay.")
}

/// Under SELinux, the host's policy labels files, and it rejects the labels of other policies.
pub(crate) fn is_host_label(attribute: &[u8]) -> bool {
    attribute == b"security.selinux" && safefs::has_selinux()
}

pub(crate) fn set_modified(parent: &OwnedFd, name: &OsStr, time: TimeSpec) -> io::Result<()> {
    Ok(utimensat(parent, name, &time, &time, UtimensatFlags::NoFollowSymlink)?)
}

pub(crate) fn modified(stat: &FileStat) -> TimeSpec {
    TimeSpec::new(stat.st_mtime, stat.st_mtime_nsec)
}

/// Returns the target of the symlink `fd`.
pub(crate) fn link_target(fd: &OwnedFd) -> io::Result<PathBuf> {
    Ok(PathBuf::from(readlinkat(fd, "")?))
}

/// Creates a directory that no archive entry describes. It is owned by root and readable by
/// everyone, whatever the umask and the parent's attributes are.
pub(crate) fn create_implicit_dir(parent: &OwnedFd, name: &OsStr) -> io::Result<OwnedFd> {
    let dir = safefs::create_dir(parent, name)?;
    safefs::set_owner(&dir, 0, 0)?;
    safefs::set_mode(&dir, 0o755)?;
    Ok(dir)
}
