//! The data path's error, and how the agent and the API see it.

use std::io;

use base::chain;
use interfaces::runtime::RuntimeError;
use interfaces::runtime_errors::failed;
use types::Fault;

/// Why the data path could not do what it was asked. Each message includes its causes.
#[derive(Debug, thiserror::Error)]
pub enum DataPathError {
    /// The container's ID can't be the name of a namespace.
    #[error("id: {0:?} {ID_RULE}")]
    InvalidId(String),
    #[error("{step}: {}", chain(.error))]
    Io { step: &'static str, error: io::Error },
    #[error("{step}: {TIMED_OUT}")]
    TimedOut { step: &'static str },
    /// The work panicked, or the daemon is shutting down.
    #[error("{step}: {reason}")]
    Interrupted { step: &'static str, reason: String },
}

impl DataPathError {
    pub(crate) fn io(step: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |error| Self::Io { step, error }
    }
}

impl From<DataPathError> for RuntimeError {
    fn from(error: DataPathError) -> Self {
        let (step, problem) = match error {
            DataPathError::InvalidId(id) => {
                return Self::Invalid { field: "id", problem: format!("{id:?} {ID_RULE}") };
            }
            DataPathError::Io { step, error } => return failed(step, &error),
            DataPathError::TimedOut { step } => (step, TIMED_OUT.to_owned()),
            DataPathError::Interrupted { step, reason } => (step, reason),
        };
        Self::Failed { step, problem }
    }
}

impl From<DataPathError> for Fault {
    /// Even an invalid ID is an internal error, because the daemon chooses the IDs.
    fn from(error: DataPathError) -> Self {
        interfaces::runtime_faults::internal(RuntimeError::from(error))
    }
}

const ID_RULE: &str = "must be 1 to 64 letters, digits, - and _";
const TIMED_OUT: &str = "timed out";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_reports_the_same_message_as_the_data_path() {
        let step = "cannot attach";
        for (error, message) in [
            (
                DataPathError::InvalidId("a/b".into()),
                "id: \"a/b\" must be 1 to 64 letters, digits, - and _",
            ),
            (DataPathError::io(step)(io::Error::other("no link")), "cannot attach: no link"),
            (DataPathError::TimedOut { step }, "cannot attach: timed out"),
        ] {
            assert_eq!(chain(&error).to_string(), message);
            assert_eq!(RuntimeError::from(error).to_string(), message);
        }
    }
}
