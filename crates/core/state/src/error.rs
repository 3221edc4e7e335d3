//! The reasons why the state machine rejects a change set.

use types::{ErrorCode, Fault, TaskId};

/// Why a change set was rejected. None of its changes were applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    /// The decision was based on a stale state. Decide again.
    #[error("{what} does not exist")]
    Missing { what: String },
    #[error("name conflicts with an existing object: service {name} already exists")]
    NameTaken { name: String },
    #[error("{what} exists already")]
    Exists { what: String },
    /// Read the object again, then retry.
    #[error("update out of sequence: {what} was changed by another request")]
    OutOfDate { what: String },
    /// The decision was based on a stale state. Decide again.
    #[error("task {task} is {state}, not {wanted}")]
    WrongState { task: TaskId, state: &'static str, wanted: &'static str },
    /// A bug: this author does not write this field.
    #[error("{author} is not allowed to make this change")]
    NotTheWriter { author: &'static str },
    /// The cluster is as large as it may get.
    #[error("the cluster has reached the limit of {max} {what}")]
    Full { what: &'static str, max: usize },
    /// A decider should decide again, and a user should choose another value.
    #[error("{what} is already in use by {by}")]
    Taken { what: String, by: String },
    /// A bug, or a decision based on a stale state. Decide again.
    #[error("{what} cannot be allocated: {why}")]
    NotAllocatable { what: String, why: &'static str },
    /// Invalid value that the API's checks would have refused.
    #[error("{0}")]
    Invalid(Fault),
}

impl ApplyError {
    /// Converts it into an error for the user.
    #[must_use]
    pub fn to_fault(&self) -> Fault {
        let code = match self {
            Self::Missing { .. } => ErrorCode::NotFound,
            Self::NameTaken { .. } | Self::Exists { .. } | Self::Taken { .. } => {
                ErrorCode::Conflict
            }
            Self::OutOfDate { .. } | Self::WrongState { .. } => ErrorCode::OutOfDate,
            Self::NotTheWriter { .. } | Self::NotAllocatable { .. } => ErrorCode::Internal,
            Self::Full { .. } => ErrorCode::FailedPrecondition,
            Self::Invalid(fault) => return fault.clone(),
        };
        Fault::new(code, self.to_string())
    }
}
