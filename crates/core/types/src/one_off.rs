//! One-off commands, which `shoal service run` runs as temporary jobs.
//!
//! The job's container starts only when a client attaches to it, and a client attaches only once.
//! A task that replaces a lost one therefore never repeats the command.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ServiceSpec;
pub use crate::labels::ONE_OFF as LABEL;

/// The leader removes a job whose client hasn't requested its status for this long.
pub const LEASE: Duration = Duration::from_secs(30);

/// How a one-off command differs from its service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct OneOffRequest {
    pub cmd: Vec<String>,
    /// An empty string runs the command without any entrypoint.
    pub entrypoint: Option<String>,
    pub env: Vec<String>,
    pub user: Option<String>,
    pub working_dir: Option<String>,
    pub tty: bool,
    pub open_stdin: bool,
    /// Leaves out the service's named volumes.
    pub no_volumes: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OneOffPhase {
    #[default]
    Preparing,
    /// The container is waiting for its client, or is running.
    Ready,
    Ended,
}

/// The status of the job's newest task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct OneOffStatus {
    pub phase: OneOffPhase,
    /// The container's ID. It is empty until there is a task.
    pub container: String,
    pub exit_code: Option<i32>,
    /// Why the task is waiting or has failed.
    pub message: String,
}

impl ServiceSpec {
    #[must_use]
    pub fn is_one_off(&self) -> bool {
        self.mode.is_job() && self.labels.contains_key(LABEL)
    }
}
