//! The error type that reaches users.
//!
//! The API and the CLI map its code to gRPC, HTTP and exit codes. An error about input names the
//! field and says what is allowed.

use std::fmt::{self, Display, Formatter};

use serde::{Deserialize, Serialize};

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
    /// Where the fault is, if `field` can't say so, as in the check of a whole deploy.
    pub object: Option<Box<RejectedObject>>,
}

/// A fault in one object, in parts that let a client find its place in a Compose file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RejectedObject {
    /// `services`, `networks`, `secrets`, `configs` or `volumes`. This and the name are empty if
    /// the request has only one object.
    pub kind: String,
    /// The object's name in the cluster.
    pub name: String,
    pub field: String,
    pub message: String,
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
            object: None,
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

    /// Names the field of a message that must stay exactly Docker's, and so can't start with it.
    #[must_use]
    pub fn concerning(mut self, field: &str) -> Self {
        if self.field.is_empty() {
            let message = self.message.clone();
            let object = RejectedObject { field: field.to_owned(), message, ..<_>::default() };
            self.object = Some(Box::new(object));
        }
        self
    }

    /// Records which object of a deploy has this fault.
    #[must_use]
    pub fn in_object(mut self, kind: &str, name: &str) -> Self {
        self.object = Some(Box::new(RejectedObject {
            kind: kind.to_owned(),
            name: name.to_owned(),
            field: self.field.clone(),
            message: self.message.clone(),
        }));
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
