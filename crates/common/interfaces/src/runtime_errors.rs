//! Constructors for [`RuntimeError`], shared by the crates that manage containers, images and
//! volumes.
//!
//! Each error is a single line that names the failed step and mentions every cause once. A full
//! disk gets its own variant, because callers react to it differently.

use std::error::Error;
use std::io;
use std::path::Path;

use base::chain;

use crate::runtime::RuntimeError;

/// Reports that `step` failed because of `error`.
pub fn failed(step: &'static str, error: &(dyn Error + 'static)) -> RuntimeError {
    RuntimeError::Failed { step, problem: chain(error).to_string() }
}

/// Like [`failed`] for I/O on `path`, except that a full disk becomes [`RuntimeError::NoSpace`].
pub fn io_failed(step: &'static str, path: &Path) -> impl Fn(io::Error) -> RuntimeError + use<> {
    let path = path.to_owned();
    move |error| {
        if is_no_space(&error) {
            return RuntimeError::NoSpace { path: path.clone() };
        }
        RuntimeError::Failed { step, problem: format!("{}: {}", path.display(), chain(&error)) }
    }
}

/// Reports that `step` failed, with a message instead of an underlying error.
pub fn refused(step: &'static str, problem: impl Into<String>) -> RuntimeError {
    RuntimeError::Failed { step, problem: problem.into() }
}

/// Reports an invalid value in a request.
pub fn invalid(field: &'static str, problem: impl Into<String>) -> RuntimeError {
    RuntimeError::Invalid { field, problem: problem.into() }
}

/// Runs `work` on the blocking pool, and reports a panic as a failure of `step`.
pub async fn blocking<T: Send + 'static>(
    step: &'static str,
    work: impl FnOnce() -> Result<T, RuntimeError> + Send + 'static,
) -> Result<T, RuntimeError> {
    match crate::run_blocking(work).await {
        Ok(result) => result,
        Err(error) => Err(failed(step, &error)),
    }
}

fn is_no_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn managers_recognize_the_error_for_a_full_disk() {
        let error = RuntimeError::NoSpace { path: "/data".into() }.to_string();
        let status = types::TaskStatus { error: Some(error.into()), ..Default::default() };
        assert!(status.is_out_of_disk_space());
    }
}
