//! Converts a [`RuntimeError`] into the [`Fault`] that a client sees.
//!
//! Clients rely on the status and wording of each route, and these differ for the same failure. A
//! [`FaultStyle`] selects them.

use types::{ErrorCode, Fault, FaultCause, container_id_for_name, foreign_text};

use crate::runtime::{RuntimeError, StepCause};

/// How a kind of request reports its failures. A failed step is status 500 unless noted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultStyle {
    /// Requests for a node's images, volumes and tasks. A failed step is status 503.
    Node,
    Pull,
    /// Leaves out the field or step before the message.
    Bare,
    /// Commands for standalone containers, with Docker's wording for missing objects.
    Container,
    /// The start of a standalone container, whose message Docker's CLI derives its exit code from.
    Start,
    Plugin,
    /// Work that the client's input has no part in, so that every failure is status 500.
    Internal,
}

impl FaultStyle {
    pub fn fault(self, error: impl Into<RuntimeError>) -> Fault {
        let error = error.into();
        let fault = Fault::new(self.code(&error), error.to_string()).cause(cause(&error));

        let message = match (self, error) {
            (
                Self::Node | Self::Pull | Self::Container,
                RuntimeError::Invalid { field, problem },
            ) => return Fault { field: field.into(), message: problem, ..fault },
            (
                Self::Bare | Self::Start,
                RuntimeError::Invalid { problem, .. }
                | RuntimeError::Failed { problem, .. }
                | RuntimeError::Classified { problem, .. },
            ) => problem,
            (Self::Container | Self::Start, RuntimeError::NoContainer { id }) => {
                format!("No such container: {}", container_id_for_name(&id))
            }
            (Self::Container | Self::Start, RuntimeError::ImageMissing { reference, .. }) => {
                format!("No such image: {reference}")
            }
            (Self::Start, RuntimeError::NotExecutable { message, .. }) => {
                format!("{NOT_STARTED}: {message}")
            }
            (
                Self::Plugin,
                RuntimeError::ImageMissing { reference, detail }
                | RuntimeError::ImageDenied { reference, detail },
            ) => format!("plugin {reference} not found in its registry{detail}"),
            _ => return fault,
        };
        Fault { message, ..fault }
    }

    fn code(self, error: &RuntimeError) -> ErrorCode {
        match error {
            RuntimeError::NoSpace { .. } => ErrorCode::NoSpace,
            RuntimeError::DataHeld(_) => ErrorCode::Conflict,
            _ if self == Self::Internal => ErrorCode::Internal,
            RuntimeError::NoContainer { .. } if self == Self::Plugin => ErrorCode::Internal,
            RuntimeError::ImageMissing { .. }
            | RuntimeError::ImageDenied { .. }
            | RuntimeError::NoContainer { .. }
            | RuntimeError::NoExec { .. }
            | RuntimeError::NoVolume { .. }
            | RuntimeError::NoFile { .. }
            | RuntimeError::Classified { cause: StepCause::DownloadMissing, .. } => {
                ErrorCode::NotFound
            }
            RuntimeError::Invalid { .. } if self != Self::Start => ErrorCode::Invalid,
            RuntimeError::NotExecutable { .. } if self == Self::Start => ErrorCode::Invalid,
            _ if self == Self::Node => ErrorCode::FailedPrecondition,
            _ => ErrorCode::Internal,
        }
    }
}

/// Reports any other error as an internal one, and keeps a full disk as its cause.
pub fn internal(error: impl std::error::Error + 'static) -> Fault {
    let cause = match crate::runtime_errors::is_disk_full(&error) {
        true => FaultCause::DiskFull,
        false => FaultCause::Other,
    };
    Fault::new(ErrorCode::Internal, base::chain(&error).to_string()).cause(cause)
}

/// Adds the conversion to results.
pub trait OrFault<T> {
    fn or_fault(self, style: FaultStyle) -> Result<T, Fault>;
}

impl<T, E: Into<RuntimeError>> OrFault<T> for Result<T, E> {
    fn or_fault(self, style: FaultStyle) -> Result<T, Fault> {
        self.map_err(|error| style.fault(error))
    }
}

fn cause(error: &RuntimeError) -> FaultCause {
    match error {
        RuntimeError::ImageMissing { .. } | RuntimeError::ImageDenied { .. } => {
            FaultCause::ImageMissing
        }
        RuntimeError::NoSpace { .. }
        | RuntimeError::Classified { cause: StepCause::DiskFull, .. } => FaultCause::DiskFull,
        // The shim's code is too coarse: it is also 126 for a wrong executable format, which Docker
        // treats as any other failure.
        RuntimeError::NotExecutable { message, .. } => match foreign_text::file_error(message) {
            FaultCause::FileNotFound => FaultCause::CommandNotFound,
            FaultCause::FileNotAccessible => FaultCause::CommandNotExecutable,
            other => other,
        },
        RuntimeError::Failed { problem, .. } => foreign_text::file_error(problem),
        _ => FaultCause::Other,
    }
}

const NOT_STARTED: &str = "failed to create task for container: failed to create shim task: OCI \
                           runtime create failed: runc create failed: unable to start container \
                           process: error during container init";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime_errors::{invalid, refused};

    #[test]
    fn each_style_keeps_its_released_codes_and_messages() {
        use ErrorCode::{FailedPrecondition, Internal, Invalid};

        for (style, of_step, of_input, text) in [
            (FaultStyle::Node, FailedPrecondition, Invalid, "a: b"),
            (FaultStyle::Pull, Internal, Invalid, "a: b"),
            (FaultStyle::Bare, Internal, Invalid, "b"),
            (FaultStyle::Container, Internal, Invalid, "a: b"),
            (FaultStyle::Start, Internal, Internal, "b"),
            (FaultStyle::Plugin, Internal, Invalid, "a: b"),
            (FaultStyle::Internal, Internal, Internal, "a: b"),
        ] {
            for (error, code) in [(refused("a", "b"), of_step), (invalid("a", "b"), of_input)] {
                let fault = style.fault(error);
                assert_eq!((fault.code, fault.to_string().as_str()), (code, text), "{style:?}");
            }
        }
    }

    #[test]
    fn a_missing_download_is_recognized_by_its_type() {
        let cause = StepCause::DownloadMissing;
        let missing = RuntimeError::Classified { step: "a", problem: "reworded".into(), cause };
        assert_eq!(FaultStyle::Node.fault(missing).code, ErrorCode::NotFound);

        let imitation = refused("a", "the server returned 404 Not Found");
        assert_eq!(FaultStyle::Node.fault(imitation).code, ErrorCode::FailedPrecondition);
    }
}
