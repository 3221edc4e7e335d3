//! Converts a shim's report that a container didn't start into an error.

use interfaces::runtime::RuntimeError;
use interfaces::runtime_errors::program_failed;
use shim::proto::FailureKind;

use super::Container;

impl Container {
    pub(super) fn start_error(
        &self,
        kind: FailureKind,
        code: i32,
        message: String,
    ) -> RuntimeError {
        match kind {
            FailureKind::NotExecutable => RuntimeError::NotExecutable { message, code },
            FailureKind::User => RuntimeError::Invalid { field: "user", problem: message },
            FailureKind::Workdir => match program_failed("workdir", &message) {
                full @ RuntimeError::Classified { .. } => full,
                _ => RuntimeError::Invalid { field: "workdir", problem: message },
            },
            FailureKind::NoSpace => RuntimeError::NoSpace { path: self.dir.clone() },
            FailureKind::Other => program_failed("cannot start the container", &message),
        }
    }
}
