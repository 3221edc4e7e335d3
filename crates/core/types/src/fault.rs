//! The error type that reaches users.
//!
//! The API and the CLI map its code to gRPC, HTTP and exit codes. An error about input names the
//! field and says what is allowed.

use std::fmt::{self, Display, Formatter};

use crate::FaultCause;

/// The kind of a [`Fault`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ErrorCode {
    /// Correct the named field.
    Invalid = 1,
    /// There is no such object.
    NotFound = 2,
    /// The name is taken, or the object is in use.
    Conflict = 3,
    /// The object has changed meanwhile: read again and retry.
    OutOfDate = 4,
    /// The object is not in a state for this.
    FailedPrecondition = 5,
    PermissionDenied = 6,
    Unauthenticated = 7,
    /// Ask a manager.
    NotAManager = 8,
    /// Too few managers answer; writes wait until more do.
    NoQuorum = 9,
    /// The disk of a manager is full.
    NoSpace = 10,
    /// Try again.
    Unavailable = 11,
    /// Unknown outcome: check whether it was done before trying again.
    TimedOut = 12,
    Unimplemented = 13,
    /// A bug; the log of the daemon says more.
    Internal = 14,
}

impl ErrorCode {
    pub const ALL: [Self; 14] = [
        Self::Invalid,
        Self::NotFound,
        Self::Conflict,
        Self::OutOfDate,
        Self::FailedPrecondition,
        Self::PermissionDenied,
        Self::Unauthenticated,
        Self::NotAManager,
        Self::NoQuorum,
        Self::NoSpace,
        Self::Unavailable,
        Self::TimedOut,
        Self::Unimplemented,
        Self::Internal,
    ];

    #[must_use]
    pub fn from_number(number: i32) -> Option<Self> {
        Self::ALL.into_iter().find(|code| *code as i32 == number)
    }
}

/// An error for a user: what is wrong, where, and what to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    pub code: ErrorCode,
    /// Path of the field, as the user knows it (`--limit-memory`, `spec.name`); may be empty.
    pub field: String,
    pub message: String,
    /// Advice on what to do next; may be empty.
    pub hint: String,
    pub cause: FaultCause,
    /// The name of the object that the cause is about, if that cause has one.
    pub subject: Box<str>,
}

impl Fault {
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self {
            code,
            field: String::new(),
            message: message.into(),
            hint: String::new(),
            cause: FaultCause::Other,
            subject: Box::default(),
        }
    }

    pub fn invalid(field: impl Into<String>, message: impl Into<String>) -> Self {
        Self { field: field.into(), ..Self::new(ErrorCode::Invalid, message) }
    }

    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = hint.into();
        self
    }

    #[must_use]
    pub fn cause(mut self, cause: FaultCause) -> Self {
        self.cause = cause;
        self
    }
}

impl Display for Fault {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        if !self.field.is_empty() {
            write!(f, "{}: ", self.field)?;
        }
        f.write_str(&self.message)
    }
}

impl std::error::Error for Fault {}
