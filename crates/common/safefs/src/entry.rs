//! Opens, creates and changes single directory entries.
//!
//! Invariant: a name is looked up once, without following a symlink. Everything after that acts on
//! the descriptor, so it doesn't matter what the name refers to by then.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, OFlag, openat};
use nix::sys::stat::{
    FchmodatFlags, FileStat, Mode, SFlag, UtimensatFlags, fchmod, fstat, futimens, mkdirat,
    utimensat,
};
use nix::sys::time::TimeSpec;
use nix::unistd::symlinkat;

use crate::platform::{
    DIR_HANDLE, HANDLE, NO_ENTRY, fd_path, get_xattr, list_xattrs, make_node, set_xattr,
};
use crate::{TreeError, check_path};

/// Opens the entry `name` itself, whatever its type. Returns `None` if it doesn't exist.
///
/// The descriptor is an `O_PATH` one, so opening neither blocks on a FIFO nor reaches a driver.
pub fn find(parent: impl AsFd, name: &OsStr) -> io::Result<Option<(OwnedFd, FileStat)>> {
    check_name(name)?;
    match openat(parent, name, HANDLE, Mode::empty()) {
        Ok(fd) => {
            let stat = fstat(&fd)?;
            Ok(Some((fd, stat)))
        }
        Err(error) if NO_ENTRY.contains(&error) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Like [`find`], for a path whose directories nobody else can change. If they can, use
/// [`crate::Root`].
pub fn open(path: &Path) -> io::Result<OwnedFd> {
    check_path(path)?;
    Ok(nix::fcntl::open(path, HANDLE, Mode::empty())?)
}

/// Opens the file behind a descriptor for reading, but only if it is a regular file.
pub fn open_regular(fd: impl AsFd, flags: OFlag) -> io::Result<File> {
    if kind(&fstat(&fd)?) != SFlag::S_IFREG {
        return Err(TreeError::NotRegular.into());
    }
    let flags = flags | OFlag::O_RDONLY | OFlag::O_CLOEXEC;
    Ok(nix::fcntl::open(&fd_path(&fd), flags, Mode::empty())?.into())
}

/// Lists a directory, in no particular order.
pub fn names(dir: impl AsFd) -> io::Result<Vec<OsString>> {
    fs::read_dir(fd_path(&dir))?.map(|entry| Ok(entry?.file_name())).collect()
}

/// Creates a file with mode 0600 and opens it for writing. Fails if the name exists.
pub fn create_file(parent: impl AsFd, name: &OsStr) -> io::Result<File> {
    check_name(name)?;
    let flags = OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_WRONLY | OFlag::O_CLOEXEC;
    Ok(openat(parent, name, flags, Mode::from_bits_truncate(0o600))?.into())
}

/// Creates a directory with mode 0700, or opens the directory that already has this name.
pub fn create_dir(parent: impl AsFd, name: &OsStr) -> io::Result<OwnedFd> {
    check_name(name)?;
    match mkdirat(&parent, name, Mode::S_IRWXU) {
        Ok(()) | Err(Errno::EEXIST) => {}
        Err(error) => return Err(error.into()),
    }
    Ok(openat(parent, name, DIR_HANDLE | OFlag::O_NOFOLLOW, Mode::empty())?)
}

/// Creates a symlink. Fails if the name exists.
pub fn create_symlink(parent: impl AsFd, name: &OsStr, target: &OsStr) -> io::Result<OwnedFd> {
    check_name(name)?;
    symlinkat(target, &parent, name)?;
    open_created(parent, name, SFlag::S_IFLNK, 0)
}

/// Creates a device, a FIFO or a socket without any permissions. Fails if the name exists.
pub fn create_node(
    parent: impl AsFd,
    name: &OsStr,
    kind: SFlag,
    device: u64,
) -> io::Result<OwnedFd> {
    check_name(name)?;
    make_node(&parent, name, kind, device)?;
    let is_device = kind == SFlag::S_IFCHR || kind == SFlag::S_IFBLK;
    open_created(parent, name, kind, if is_device { device } else { 0 })
}

/// No system call creates and opens these types in one step, so this checks that the name still
/// refers to a new inode of the right type, and not to a hard link to an older one.
fn open_created(
    parent: impl AsFd,
    name: &OsStr,
    wanted: SFlag,
    device: u64,
) -> io::Result<OwnedFd> {
    if let Some((fd, stat)) = find(parent, name)? {
        let entry = File::from(fd);
        let is_right_device = device == 0 || entry.metadata()?.rdev() == device;
        if kind(&stat) == wanted && stat.st_nlink <= 1 && is_right_device {
            return Ok(entry.into());
        }
    }
    Err(TreeError::Replaced { name: name.display().to_string() }.into())
}

/// Changes the owner. Call it first: it clears the setuid bit and file capabilities.
#[cfg(target_os = "linux")]
pub fn set_owner(fd: impl AsFd, uid: u32, gid: u32) -> io::Result<()> {
    use nix::fcntl::AtFlags;
    use nix::unistd::{Gid, Uid};

    let user = Some(Uid::from_raw(uid));
    let group = Some(Gid::from_raw(gid));
    #[expect(clippy::disallowed_methods, reason = "the empty path means the descriptor itself")]
    let changed = nix::unistd::fchownat(fd, "", user, group, AtFlags::AT_EMPTY_PATH);
    match changed {
        Err(Errno::EINVAL) if crate::is_in_user_namespace() => {
            Err(TreeError::UnmappedOwner { uid, gid }.into())
        }
        changed => Ok(changed?),
    }
}

/// Changes the permission bits. A symlink has none and is left alone.
pub fn set_mode(fd: impl AsFd, mode: u32) -> io::Result<()> {
    let mode = Mode::from_bits_truncate(mode as nix::libc::mode_t);
    match fchmod(&fd, mode) {
        // `fchmod` rejects `O_PATH` descriptors.
        Err(Errno::EBADF) if kind(&fstat(&fd)?) == SFlag::S_IFLNK => Ok(()),
        #[expect(clippy::disallowed_methods, reason = "this path leads to the descriptor's inode")]
        Err(Errno::EBADF) => {
            let follow = FchmodatFlags::FollowSymlink;
            Ok(nix::sys::stat::fchmodat(AT_FDCWD, &fd_path(&fd), mode, follow)?)
        }
        done => Ok(done?),
    }
}

/// Changes the access and modification times, also those of a symlink itself.
pub fn set_times(fd: impl AsFd, accessed: TimeSpec, modified: TimeSpec) -> io::Result<()> {
    match futimens(&fd, &accessed, &modified) {
        Err(Errno::EBADF) => {
            let follow = UtimensatFlags::FollowSymlink;
            Ok(utimensat(AT_FDCWD, &fd_path(&fd), &accessed, &modified, follow)?)
        }
        done => Ok(done?),
    }
}

/// Sets an extended attribute.
pub fn set_attribute(fd: impl AsFd, name: &[u8], value: &[u8]) -> io::Result<()> {
    set_xattr(fd_path(&fd), OsStr::from_bytes(name), value)
}

/// Reads an extended attribute. Returns `None` if it is missing or the file system has none.
pub fn attribute(fd: impl AsFd, name: &[u8]) -> io::Result<Option<Vec<u8>>> {
    match get_xattr(fd_path(&fd), OsStr::from_bytes(name)) {
        Err(error) if is_unsupported(&error) => Ok(None),
        value => value,
    }
}

/// Lists the extended attributes.
pub fn attribute_names(fd: impl AsFd) -> io::Result<Vec<Vec<u8>>> {
    match list_xattrs(fd_path(&fd)) {
        Err(error) if is_unsupported(&error) => Ok(Vec::new()),
        names => Ok(names?.map(OsString::into_encoded_bytes).collect()),
    }
}

fn is_unsupported(error: &io::Error) -> bool {
    matches!(error.raw_os_error().map(Errno::from_raw), Some(Errno::EOPNOTSUPP | Errno::ENODATA))
}

/// Returns the file type.
#[must_use]
pub fn kind(stat: &FileStat) -> SFlag {
    SFlag::from_bits_truncate(stat.st_mode) & SFlag::S_IFMT
}

#[must_use]
pub fn is_dir(stat: &FileStat) -> bool {
    kind(stat) == SFlag::S_IFDIR
}

/// `O_NOFOLLOW` only covers the last component, so a name must be exactly one component.
pub(crate) fn check_name(name: &OsStr) -> io::Result<()> {
    let bytes = name.as_bytes();
    if matches!(bytes, b"" | b"." | b"..") || bytes.contains(&b'/') {
        return Err(TreeError::NotAName { name: name.display().to_string() }.into());
    }
    Ok(())
}
