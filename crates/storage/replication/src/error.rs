//! Errors that callers have to tell apart.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::{fmt, io};

/// The failure of a sync of several directories.
#[derive(Debug)]
pub struct GroupSyncError {
    /// The index of the member that caused it, if it was a single one.
    pub member: Option<usize>,
    pub error: io::Error,
}

impl GroupSyncError {
    pub(crate) fn in_member(member: usize) -> impl Fn(io::Error) -> Self {
        move |error| Self { member: Some(member), error }
    }
}

impl From<io::Error> for GroupSyncError {
    fn from(error: io::Error) -> Self {
        Self { member: None, error }
    }
}

impl From<GroupSyncError> for io::Error {
    fn from(failure: GroupSyncError) -> Self {
        failure.error
    }
}

#[derive(Debug)]
struct AtPath(PathBuf, io::Error);

impl fmt::Display for AtPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.0.display(), self.1)
    }
}

impl Error for AtPath {}

/// Adds a path to an error's message, keeping its kind and its error number.
pub(crate) fn with_path(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), AtPath(path.to_owned(), error))
}

/// Returns the operating system's error number, even if this crate has added a path to the error.
#[must_use]
pub fn os_error(mut error: &io::Error) -> Option<i32> {
    while let Some(AtPath(_, inner)) = error.get_ref().and_then(|inner| inner.downcast_ref()) {
        error = inner;
    }
    error.raw_os_error()
}

/// `true` if a disk or its file system has failed.
#[must_use]
pub fn is_disk_error(error: &io::Error) -> bool {
    matches!(os_error(error), Some(nix::libc::EIO | nix::libc::EUCLEAN))
}

#[derive(Debug)]
pub(crate) struct OtherDirectory;

impl fmt::Display for OtherDirectory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the primary is sending a different directory")
    }
}

impl Error for OtherDirectory {}

/// `true` if the standby refused a sync because it would replace the copy with unrelated data.
#[must_use]
pub fn is_other_directory(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|inner| inner.is::<OtherDirectory>())
}

/// An error for a directory that cannot be replicated as it is.
pub(crate) fn unsupported(problem: String) -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, problem)
}
