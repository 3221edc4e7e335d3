//! File operations on trees that a container, an image or a build context can write.
//!
//! Such a tree may be arbitrarily deep, and any name in it may turn into a symlink, a FIFO or a
//! device between two system calls. So everything here works on descriptors, nothing recurses, and
//! only a few descriptors are open at a time. `clippy.toml` bans the path-based alternatives.
//!
//! - [`Root`] looks up paths without leaving a directory.
//! - [`find`] and the `create_*` functions return a descriptor of one entry, and the `set_*`
//!   functions change the inode behind it.
//! - [`replace()`] keeps an entry until its successor is complete.
//! - [`Walk`] visits a tree of any depth. [`remove`] and [`size`] are built on it.
//!
//! The crate also has the file helpers that the daemon and the shim share: [`write_atomic`] and
//! JSON records, [`mount`] options, and [`passwd`] lookups.
//!
//! All calls block. None starts a thread, so the shim can use them.

mod atomic;
mod entry;
mod host;
#[cfg(target_os = "linux")]
mod in_root;
#[cfg(target_os = "linux")]
pub mod mount;
#[cfg(target_os = "linux")]
pub mod passwd;
mod platform;
mod remove;
mod replace;
mod root;
mod walk;

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

pub use crate::atomic::{read_record, write_atomic, write_atomic_with_mode, write_record};
#[cfg(target_os = "linux")]
pub use crate::atomic::{write_volatile, write_volatile_record};
#[cfg(target_os = "linux")]
pub use crate::entry::set_owner;
pub use crate::entry::{
    attribute, attribute_names, create_dir, create_file, create_node, create_symlink, find, is_dir,
    kind, names, open, open_regular, set_attribute, set_mode, set_times,
};
pub use crate::host::{has_selinux, is_in_user_namespace};
#[cfg(target_os = "linux")]
pub use crate::in_root::resolve;
pub use crate::platform::{fd_path, join_device, read_link, split_device};
pub use crate::remove::{remove, remove_at};
pub use crate::replace::{replace, replace_file};
pub use crate::root::Root;
pub use crate::walk::{Cursor, Mounts, Step, Walk, size, size_without_holes};

/// Why a tree was refused. It reaches callers inside an [`io::Error`].
#[derive(Debug, thiserror::Error)]
pub enum TreeError {
    #[error("path {start}... is longer than the limit of {PATH_BYTES_MAX} bytes")]
    PathTooLong { start: String },
    #[error("{name} was replaced or moved while it was in use")]
    Replaced { name: String },
    #[error("{name} is a mount point: unmount it first")]
    MountPoint { name: String },
    #[error("{name:?} is not a file name")]
    NotAName { name: String },
    #[error("not a regular file")]
    NotRegular,
    #[error(
        "owner {uid}:{gid} is outside this node's user namespace: use lower IDs, or extend the ID \
         map of the container that Shoal runs in"
    )]
    UnmappedOwner { uid: u32, gid: u32 },
}

impl From<TreeError> for io::Error {
    fn from(error: TreeError) -> Self {
        let kind = match error {
            TreeError::PathTooLong { .. } => io::ErrorKind::InvalidFilename,
            TreeError::Replaced { .. } => io::ErrorKind::Other,
            TreeError::MountPoint { .. } => io::ErrorKind::ResourceBusy,
            TreeError::NotAName { .. }
            | TreeError::NotRegular
            | TreeError::UnmappedOwner { .. } => io::ErrorKind::InvalidInput,
        };
        Self::new(kind, error)
    }
}

/// Creates a directory that only its owner can enter, and its parents. An existing one is left
/// alone. It follows symlinks, so use it only where no container can write.
pub fn create_private_dir(path: &Path) -> io::Result<()> {
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Refuses a path longer than [`PATH_BYTES_MAX`].
///
/// Code that stores or sends a path for each entry needs this limit, because the total length of
/// those paths grows with the square of the depth.
pub fn check_path(path: &Path) -> io::Result<()> {
    if path.as_os_str().len() > PATH_BYTES_MAX {
        return Err(TreeError::PathTooLong { start: abbreviate(path, 60) }.into());
    }
    Ok(())
}

/// Returns at most the first `bytes_max` bytes of a path, for an error message.
#[must_use]
pub fn abbreviate(path: &Path, bytes_max: usize) -> String {
    let bytes = path.as_os_str().as_bytes();
    String::from_utf8_lossy(&bytes[..bytes.len().min(bytes_max)]).into_owned()
}

/// The longest path that the kernel accepts in one call.
pub const PATH_BYTES_MAX: usize = 4_095;

#[cfg(test)]
mod tests;
