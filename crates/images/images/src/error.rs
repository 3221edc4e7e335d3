//! The ways in which an operation on the image store fails.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};

use base::chain;
use interfaces::runtime::{RuntimeError, StepCause};
use interfaces::runtime_errors::{is_disk_full, is_no_space};
use registry::RegistryError;
use types::foreign_text;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ImageError {
    /// This node doesn't have the image.
    #[error("no such image: {reference}{detail}")]
    Missing { reference: String, detail: String },
    /// A container or another name keeps the image from being removed.
    #[error("image: {0}")]
    Conflict(String),
    #[error("{field}: {problem}")]
    Invalid { field: &'static str, problem: String },
    #[error("no space left in {path}")]
    NoSpace { path: PathBuf },
    /// Like `NoSpace`, for a step that doesn't know the path.
    #[error("{step}: {problem}")]
    DiskFull { step: &'static str, problem: String },
    /// A layer's files no longer yield the archive that the image lists.
    #[error("{step}: {problem}")]
    Unreproducible { step: &'static str, problem: String },
    #[error(transparent)]
    Registry(#[from] RegistryError),
    #[error("{step}: {problem}")]
    Failed { step: &'static str, problem: String },
}

impl From<ImageError> for RuntimeError {
    fn from(error: ImageError) -> Self {
        match error {
            ImageError::Missing { reference, detail } => Self::ImageMissing { reference, detail },
            ImageError::Conflict(problem) => Self::Invalid { field: "image", problem },
            ImageError::Invalid { field, problem } => Self::Invalid { field, problem },
            ImageError::NoSpace { path } => Self::NoSpace { path },
            ImageError::DiskFull { step, problem } => {
                Self::Classified { step, problem, cause: StepCause::DiskFull }
            }
            ImageError::Unreproducible { step, problem } | ImageError::Failed { step, problem } => {
                Self::Failed { step, problem }
            }
            ImageError::Registry(error) => error.into(),
        }
    }
}

pub(crate) fn failed(step: &'static str, error: &(dyn Error + 'static)) -> ImageError {
    let problem = chain(error).to_string();
    if is_disk_full(error) {
        ImageError::DiskFull { step, problem }
    } else {
        refused(step, problem)
    }
}

/// Like [`failed`] for redb's errors, which don't expose an I/O error as their source.
pub(crate) fn database_failed(step: &'static str, error: &(dyn Error + 'static)) -> ImageError {
    let problem = chain(error).to_string();
    match foreign_text::reports_full_disk(&problem) {
        true => ImageError::DiskFull { step, problem },
        false => refused(step, problem),
    }
}

/// Like [`failed`] for I/O on `path`.
pub(crate) fn io_failed(
    step: &'static str,
    path: &Path,
) -> impl Fn(io::Error) -> ImageError + use<> {
    let path = path.to_owned();
    move |error| {
        if is_no_space(&error) {
            return ImageError::NoSpace { path: path.clone() };
        }
        let problem = format!("{}: {}", path.display(), chain(&error));
        if is_disk_full(&error) {
            ImageError::DiskFull { step, problem }
        } else {
            refused(step, problem)
        }
    }
}

pub(crate) fn refused(step: &'static str, problem: impl Into<String>) -> ImageError {
    ImageError::Failed { step, problem: problem.into() }
}

pub(crate) fn invalid(field: &'static str, problem: impl Into<String>) -> ImageError {
    ImageError::Invalid { field, problem: problem.into() }
}

/// Runs `work` on the blocking pool, and reports a panic as a failure of `step`.
pub(crate) async fn blocking<T: Send + 'static>(
    step: &'static str,
    work: impl FnOnce() -> Result<T, ImageError> + Send + 'static,
) -> Result<T, ImageError> {
    interfaces::run_blocking(work).await.map_err(|error| failed(step, &error))?
}
