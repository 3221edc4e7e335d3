//! Converts the errors of the disk into those that users see.

use std::io;

use types::{ErrorCode, Fault};

pub(crate) fn conflict(message: String) -> Fault {
    Fault::new(ErrorCode::Conflict, message)
}

pub(crate) fn from_io(error: io::Error) -> Fault {
    let code = match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => ErrorCode::NoSpace,
        io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => ErrorCode::Invalid,
        _ => ErrorCode::Internal,
    };
    Fault::new(code, format!("cannot store the plugin's files: {error}"))
}

/// Runs file operations on the blocking pool.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Fault> {
    interfaces::run_blocking(work).await.map_err(io::Error::other).flatten().map_err(from_io)
}
