//! Errors with Docker's exact wording, which its clients match on.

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
