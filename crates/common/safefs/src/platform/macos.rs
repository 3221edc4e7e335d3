//! macOS has no `O_PATH`, so entries are opened for reading, and `O_SYMLINK` opens a link itself.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl, openat};
use nix::libc;
use nix::sys::stat::{Mode, SFlag, fstat};
pub(crate) use xattr::{get as get_xattr, list as list_xattrs, set as set_xattr};

/// Opens an entry, and a symlink itself instead of its target. It doesn't wait on a FIFO.
pub(crate) const HANDLE: OFlag =
    OFlag::from_bits_retain(libc::O_SYMLINK).union(OFlag::O_NONBLOCK).union(OFlag::O_CLOEXEC);
/// Opens a directory in order to look up names in it.
pub(crate) const DIR_HANDLE: OFlag = OFlag::O_DIRECTORY.union(OFlag::O_CLOEXEC);
/// The errors with which opening a [`HANDLE`] reports that there is nothing to open. A socket
/// can't be opened, so it counts as missing.
pub(crate) const NO_ENTRY: [Errno; 2] = [Errno::ENOENT, Errno::EOPNOTSUPP];
/// The error with which `unlink` rejects a directory.
pub(crate) const UNLINK_OF_DIR: Errno = Errno::EPERM;

/// Returns the current path of a descriptor's inode, for system calls that take no descriptor.
/// If it has none, the path is empty, which those calls reject.
pub fn fd_path(fd: &impl AsFd) -> PathBuf {
    let mut path = PathBuf::new();
    match fcntl(fd, FcntlArg::F_GETPATH(&mut path)) {
        Ok(_) => path,
        Err(_) => PathBuf::new(),
    }
}

/// Returns the target of the symlink behind a descriptor.
pub fn read_link(fd: impl AsFd) -> io::Result<PathBuf> {
    std::fs::read_link(fd_path(&fd))
}

/// Splits a device number into its major and minor parts.
#[must_use]
pub fn split_device(device: u64) -> (u64, u64) {
    (device >> MINOR_BITS & 0xff, device & ((1 << MINOR_BITS) - 1))
}

/// The inverse of [`split_device`].
#[must_use]
pub fn join_device(major: u64, minor: u64) -> u64 {
    major << MINOR_BITS | minor
}

/// Linux's device numbers mean nothing here.
pub(crate) fn make_node(_: impl AsFd, _: &OsStr, _: SFlag, _: u64) -> nix::Result<()> {
    Err(Errno::ENOTSUP)
}

/// Like `openat`, but fails with `EXDEV` at a mount point.
pub(crate) fn open_on_same_mount(
    parent: impl AsFd,
    name: &OsStr,
    flags: OFlag,
) -> nix::Result<OwnedFd> {
    let child = openat(&parent, name, flags, Mode::empty())?;
    if fstat(&child)?.st_dev != fstat(&parent)?.st_dev {
        return Err(Errno::EXDEV);
    }
    Ok(child)
}

const MINOR_BITS: u32 = 24;
