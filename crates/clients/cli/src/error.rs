//! CLI errors and exit codes. An error is printed once, as `shoal: MESSAGE`, with its hint on the
//! next line.

use std::io;
use std::process::ExitCode;

use types::{ErrorCode, Fault, FaultCause, RejectedObject};

use crate::hints::missing::MissingObject;
use crate::object_kind::ObjectKind;

/// Exit codes, Docker's where it has one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExitKind {
    Success,
    Failed,
    /// `--wait-timeout` ended before the service was as wanted, as timeout(1).
    WaitTimedOut,
    /// The command line itself is wrong, as Docker run.
    Usage,
    /// The exit code of a process in a container.
    Program(u8),
}

impl ExitKind {
    pub fn code(self) -> ExitCode {
        ExitCode::from(match self {
            Self::Success => 0,
            Self::Failed => 1,
            Self::WaitTimedOut => 124,
            Self::Usage => 125,
            Self::Program(code) => code,
        })
    }
}

/// Why a command did not do what it should.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct CliError {
    pub message: String,
    /// Advice on what to do next; may be empty.
    pub hint: String,
    pub exit: ExitKind,
    /// Error code from the daemon, if it was the daemon that refused.
    pub code: Option<ErrorCode>,
    pub(crate) cause: FaultCause,
    /// The option or field that the daemon has rejected, if any.
    pub(crate) field: String,
    /// The connection to the daemon broke.
    pub(crate) is_disconnected: bool,
    /// The object that wasn't found, from which a hint is derived.
    pub(crate) missing: Option<Box<MissingObject>>,
    /// Where the daemon has found the fault, if `field` doesn't say so.
    pub(crate) object: Option<Box<RejectedObject>>,
    /// The message starts with a position in a file, which editors expect to come first.
    pub(crate) is_located: bool,
}

impl CliError {
    pub(crate) fn failed(message: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            hint: String::new(),
            exit: ExitKind::Failed,
            code: None,
            cause: FaultCause::Other,
            field: String::new(),
            is_disconnected: false,
            missing: None,
            object: None,
            is_located: false,
        }
    }

    /// The connection to the daemon was lost.
    pub(crate) fn disconnected(message: impl Into<String>) -> Self {
        Self { is_disconnected: true, ..Self::failed(message) }
    }

    /// Converts a fault that the daemon returned.
    pub(crate) fn from_daemon(fault: Fault) -> Self {
        let message = match fault.to_string() {
            text if text.is_empty() => {
                "the daemon rejected the request without giving a reason".to_owned()
            }
            text => text,
        };
        let network = (fault.cause == FaultCause::ServiceNetworkMissing)
            .then(|| MissingObject { kind: ObjectKind::Network, name: fault.subject.into() });
        Self {
            missing: network.map(Box::new),
            code: Some(fault.code),
            cause: fault.cause,
            field: fault.field,
            object: fault.object,
            ..Self::failed(message).hint(fault.hint)
        }
    }

    /// A response that this CLI can't parse.
    pub(crate) fn invalid_response(problem: &dyn std::fmt::Display) -> Self {
        Self::failed(format!("cannot parse the daemon's response: {problem}"))
            .hint("use the same version of shoal for the client and the daemon")
    }

    /// An invalid flag or argument, with what is allowed.
    pub(crate) fn usage(field: &str, message: impl AsRef<str>) -> Self {
        Self { exit: ExitKind::Usage, ..Self::failed(format!("{field}: {}", message.as_ref())) }
    }

    pub(crate) fn timed_out(message: impl Into<String>) -> Self {
        Self { exit: ExitKind::WaitTimedOut, ..Self::failed(message) }
    }

    pub(crate) fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = hint.into();
        self
    }

    /// Names the object that doesn't exist, so that the hint can suggest another.
    pub(crate) fn missing(mut self, kind: ObjectKind, name: &str) -> Self {
        self.missing = Some(Box::new(MissingObject { kind, name: name.to_owned() }));
        self
    }

    pub(crate) fn is_not_found(&self) -> bool {
        self.code == Some(ErrorCode::NotFound)
    }

    pub(crate) fn is_forbidden(&self) -> bool {
        self.code == Some(ErrorCode::PermissionDenied)
    }

    /// Tells a calling script why the command failed, so that it needn't parse the message.
    pub(crate) fn write_cause_file(&self) {
        let Some(path) = std::env::var_os("SHOAL_CAUSE_FILE").filter(|path| !path.is_empty())
        else {
            return;
        };
        let line = format!("{} {}", self.cause.name(), self.field);
        if let Err(error) = std::fs::write(&path, format!("{}\n", line.trim_end())) {
            eprintln!("shoal: SHOAL_CAUSE_FILE: cannot write {}: {error}", path.display());
        }
    }

    /// Prints it to standard error; an empty message has been printed already.
    pub(crate) fn print(&self) {
        if !self.message.is_empty() {
            eprintln!("shoal: {}", self.message);
        }
        if !self.hint.is_empty() {
            eprintln!("hint: {}", self.hint);
        }
    }
}

impl From<Fault> for CliError {
    /// A response that this CLI can't parse.
    fn from(fault: Fault) -> Self {
        Self::invalid_response(&fault)
    }
}

impl From<io::Error> for CliError {
    /// Writing to our own output failed.
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe {
            // As in `shoal service ls | head`, the reader is gone, which is not a failure.
            return Self { exit: ExitKind::Success, ..Self::failed("") };
        }
        Self::failed(format!("cannot write the output: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_names_its_field_once() {
        let fault = Fault::invalid("--limit-memory", "too small").hint("at least 4m");
        let error = CliError::from_daemon(fault);
        assert_eq!(error.message, "--limit-memory: too small");
        assert_eq!((error.hint.as_str(), error.exit), ("at least 4m", ExitKind::Failed));
        assert_eq!(error.code, Some(ErrorCode::Invalid));
    }
}
