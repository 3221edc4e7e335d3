//! The ways in which a request to a registry or a web server fails.

use std::error::Error;

use interfaces::runtime::{RuntimeError, StepCause};

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RegistryError {
    /// The registry doesn't have the image, or not for this platform.
    #[error("no such image: {reference}{detail}")]
    ImageMissing { reference: String, detail: String },
    /// The registry wants a login. It doesn't reveal whether it has the image.
    #[error("no such image: {reference}{detail}")]
    ImageDenied { reference: String, detail: String },
    #[error("{step}: {problem}")]
    LoginRejected { step: &'static str, problem: String },
    /// A web server has responded to a download with status 404.
    #[error("{step}: {problem}")]
    DownloadMissing { step: &'static str, problem: String },
    /// A name or a document is malformed.
    #[error("{field}: {problem}")]
    Invalid { field: &'static str, problem: String },
    #[error("{step}: {problem}")]
    Failed { step: &'static str, problem: String },
}

impl From<RegistryError> for RuntimeError {
    fn from(error: RegistryError) -> Self {
        match error {
            RegistryError::ImageMissing { reference, detail } => {
                Self::ImageMissing { reference, detail }
            }
            RegistryError::ImageDenied { reference, detail } => {
                Self::ImageDenied { reference, detail }
            }
            RegistryError::LoginRejected { step, problem } => {
                Self::Classified { step, problem, cause: StepCause::LoginRejected }
            }
            RegistryError::DownloadMissing { step, problem } => {
                Self::Classified { step, problem, cause: StepCause::DownloadMissing }
            }
            RegistryError::Invalid { field, problem } => Self::Invalid { field, problem },
            RegistryError::Failed { step, problem } => Self::Failed { step, problem },
        }
    }
}

pub(crate) fn failed(step: &'static str, error: &(dyn Error + 'static)) -> RegistryError {
    refused(step, base::chain(error).to_string())
}

pub(crate) fn refused(step: &'static str, problem: impl Into<String>) -> RegistryError {
    RegistryError::Failed { step, problem: problem.into() }
}

pub(crate) fn invalid(field: &'static str, problem: impl Into<String>) -> RegistryError {
    RegistryError::Invalid { field, problem: problem.into() }
}
