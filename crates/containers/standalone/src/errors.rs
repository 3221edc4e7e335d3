//! Errors with Docker's exact wording, which its clients match on.

use interfaces::runtime::RuntimeError;
use types::{ErrorCode, Fault, container_id_for_name};

pub(crate) fn invalid(message: impl Into<String>) -> Fault {
    Fault::new(ErrorCode::Invalid, message)
}

pub(crate) fn conflict(message: impl Into<String>) -> Fault {
    Fault::new(ErrorCode::Conflict, message)
}

/// Builds an error with status 500, which Docker also uses for some bad input.
pub(crate) fn failed(message: impl Into<String>) -> Fault {
    Fault::new(ErrorCode::Internal, message)
}

pub(crate) fn no_container(text: &str) -> Fault {
    Fault::new(ErrorCode::NotFound, format!("No such container: {text}"))
}

/// Builds the error for a command that needs a running container.
#[must_use]
pub fn not_running(id: &str) -> Fault {
    conflict(format!("container {} is not running", container_id_for_name(id)))
}

/// Prefixes an error's message with the step that failed.
pub fn with_step(step: &str) -> impl Fn(Fault) -> Fault {
    move |fault| Fault { message: format!("{step}: {fault}"), field: String::new(), ..fault }
}

/// Returns the message of the first rule that is broken.
pub(crate) fn check_rules(rules: &[(bool, &str)]) -> Result<(), Fault> {
    rules.iter().find(|(is_broken, _)| *is_broken).map_or(Ok(()), |(_, text)| Err(invalid(*text)))
}

pub(crate) fn from_runtime(error: RuntimeError) -> Fault {
    match error {
        RuntimeError::Invalid { field, problem } => Fault::invalid(field, problem),
        RuntimeError::NoContainer { id } => no_container(&container_id_for_name(&id)),
        RuntimeError::ImageMissing { reference, .. } => {
            Fault::new(ErrorCode::NotFound, format!("No such image: {reference}"))
        }
        RuntimeError::NoSpace { .. } => Fault::new(ErrorCode::NoSpace, error.to_string()),
        RuntimeError::NotExecutable { .. } | RuntimeError::Failed { .. } => {
            failed(error.to_string())
        }
    }
}

/// Converts a start error. Docker's CLI derives its exit code from the message.
pub(crate) fn from_start(error: RuntimeError) -> Fault {
    match error {
        RuntimeError::NotExecutable { message, .. } => invalid(format!(
            "failed to create task for container: failed to create shim task: OCI runtime create \
             failed: runc create failed: unable to start container process: error during \
             container init: {message}"
        )),
        RuntimeError::Invalid { problem, .. } | RuntimeError::Failed { problem, .. } => {
            failed(problem)
        }
        error => from_runtime(error),
    }
}
