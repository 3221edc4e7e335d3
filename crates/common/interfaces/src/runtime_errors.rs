//! Constructors for [`RuntimeError`], shared by the crates that manage containers and volumes.
//!
//! Each error is a single line that names the failed step and mentions every cause once. A full
//! disk gets its own variant, because callers react to it differently.

use std::error::Error;
use std::io;
use std::path::Path;

use base::chain;
use types::{Fault, FaultCause, TaskCause, foreign_text};

use crate::runtime::{RuntimeError, StepCause};

impl RuntimeError {
    /// The cause to report for a task that this error has ended.
    #[must_use]
    pub fn task_cause(&self) -> TaskCause {
        match self {
            Self::NoSpace { .. } | Self::Classified { cause: StepCause::DiskFull, .. } => {
                TaskCause::DiskFull
            }
            Self::ImageDenied { .. } | Self::Classified { cause: StepCause::LoginRejected, .. } => {
                TaskCause::RegistryDenied
            }
            Self::ImageMissing { .. } => TaskCause::ImageMissing,
            Self::Classified { cause: StepCause::PullFailed, .. } => TaskCause::PullFailed,
            Self::NotExecutable { .. } | Self::Invalid { field: "command", .. } => {
                TaskCause::InvalidCommand
            }
            Self::Invalid { field: "user", .. }
            | Self::Classified { cause: StepCause::InvalidUser, .. } => TaskCause::InvalidUser,
            Self::Invalid { field: "workdir", .. } => TaskCause::InvalidWorkdir,
            Self::Invalid { field: "--mount", .. }
            | Self::Classified { cause: StepCause::InvalidMount, .. } => TaskCause::InvalidMount,
            Self::Classified { cause: StepCause::WithoutData, .. } => TaskCause::WithoutData,
            _ => TaskCause::Other,
        }
    }
}

/// Reports that `step` failed because of `error`.
pub fn failed(step: &'static str, error: &(dyn Error + 'static)) -> RuntimeError {
    step_failed(step, chain(error).to_string(), is_disk_full(error))
}

/// Reports that `step` failed in another program, which has left only this output.
pub fn program_failed(step: &'static str, output: &str) -> RuntimeError {
    // The system's error ends a line, after any path that a user has chosen.
    let mut errors = output.lines().filter_map(|line| line.rsplit(": ").next());
    step_failed(step, output.to_owned(), errors.any(foreign_text::reports_full_disk))
}

/// Reports that `step` failed because of `fault`.
pub fn faulted(step: &'static str, fault: Fault) -> RuntimeError {
    step_failed(step, fault.message, fault.cause == FaultCause::DiskFull)
}

/// Like [`failed`] for I/O on `path`, except that a full disk becomes [`RuntimeError::NoSpace`].
pub fn io_failed(step: &'static str, path: &Path) -> impl Fn(io::Error) -> RuntimeError + use<> {
    let path = path.to_owned();
    move |error| {
        if is_no_space(&error) {
            return RuntimeError::NoSpace { path: path.clone() };
        }
        step_failed(step, format!("{}: {}", path.display(), chain(&error)), is_disk_full(&error))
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

/// `true` if a full disk is among the causes of an error.
#[must_use]
pub fn is_disk_full(error: &(dyn Error + 'static)) -> bool {
    chain::sources(error).any(|source| match source.downcast_ref::<RuntimeError>() {
        Some(error) => error.task_cause() == TaskCause::DiskFull,
        None => source.downcast_ref().is_some_and(is_no_space),
    })
}

fn step_failed(step: &'static str, problem: String, is_disk_full: bool) -> RuntimeError {
    match is_disk_full {
        true => RuntimeError::Classified { step, problem, cause: StepCause::DiskFull },
        false => RuntimeError::Failed { step, problem },
    }
}

/// `true` if the disk is full, or the quota is used up.
#[must_use]
pub fn is_no_space(error: &io::Error) -> bool {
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

    #[test]
    fn a_full_disk_is_recognized_by_its_type() {
        use super::*;

        let wrapped = io::Error::other(io::Error::new(io::ErrorKind::StorageFull, "reworded"));
        assert_eq!(failed("cannot write", &wrapped).task_cause(), TaskCause::DiskFull);

        let path = Path::new("/No space left on device");
        let imitation = io_failed("cannot mount", path)(io::ErrorKind::NotFound.into());
        assert_eq!(imitation.task_cause(), TaskCause::Other);

        let reported = |output| program_failed("cannot start", output).task_cause();
        assert_eq!(reported("/data: No space left on device (os error 28)"), TaskCause::DiskFull);
        assert_eq!(reported("/No space left on device: not a directory"), TaskCause::Other);
    }
}
