//! Refers to inodes with `O_PATH` descriptors, which neither block on a FIFO nor reach a driver.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::PathBuf;

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2, readlinkat};
use nix::sys::stat::{Mode, SFlag, makedev, mknodat};
pub(crate) use xattr::{get_deref as get_xattr, list_deref as list_xattrs, set_deref as set_xattr};

/// Opens an entry of any type, and a symlink itself instead of its target.
pub(crate) const HANDLE: OFlag = OFlag::O_PATH.union(OFlag::O_NOFOLLOW).union(OFlag::O_CLOEXEC);
/// Opens a directory in order to look up names in it.
pub(crate) const DIR_HANDLE: OFlag =
    OFlag::O_PATH.union(OFlag::O_DIRECTORY).union(OFlag::O_CLOEXEC);
/// The errors with which opening a [`HANDLE`] reports that there is nothing to open.
pub(crate) const NO_ENTRY: [Errno; 1] = [Errno::ENOENT];
/// The error with which `unlink` rejects a directory.
pub(crate) const UNLINK_OF_DIR: Errno = Errno::EISDIR;

/// Returns a path to a descriptor's inode, for system calls that take no descriptor.
///
/// The kernel jumps straight to that inode and stops there, even if it is a symlink.
pub fn fd_path(fd: &impl AsFd) -> PathBuf {
    format!("/proc/self/fd/{}", fd.as_fd().as_raw_fd()).into()
}

/// Returns the target of the symlink behind a descriptor.
pub fn read_link(fd: impl AsFd) -> io::Result<PathBuf> {
    Ok(readlinkat(fd, "")?.into())
}

/// Splits a device number into its major and minor parts.
#[must_use]
pub fn split_device(device: u64) -> (u64, u64) {
    (nix::sys::stat::major(device), nix::sys::stat::minor(device))
}

/// The inverse of [`split_device`].
#[must_use]
pub fn join_device(major: u64, minor: u64) -> u64 {
    makedev(major, minor)
}

pub(crate) fn make_node(
    parent: impl AsFd,
    name: &OsStr,
    kind: SFlag,
    device: u64,
) -> nix::Result<()> {
    mknodat(parent, name, kind, Mode::empty(), device)
}

/// Like `openat`, but fails with `EXDEV` at a mount point.
pub(crate) fn open_on_same_mount(
    parent: impl AsFd,
    name: &OsStr,
    flags: OFlag,
) -> nix::Result<OwnedFd> {
    openat2(parent, name, OpenHow::new().flags(flags).resolve(ResolveFlag::RESOLVE_NO_XDEV))
}
