//! The managers' verdict on a service, which waiting commands and `status` show.

use serde::{Deserialize, Serialize};
use types::Diagnosis;
use types::delivery::ProgressState;

/// The fields are those of `rollout::Progress`, unless they say otherwise.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceProgress {
    pub name: String,
    pub state: ProgressState,
    /// Empty if the message only counts the tasks.
    pub cause: String,
    pub message: String,
    pub note: Option<String>,
    /// What is wrong, if anything. It only quotes logs if they were asked for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub diagnosis: Option<Diagnosis>,
    pub ready: u64,
    pub wanted: u64,
    pub summary: Option<String>,
    pub verifying_ms: Option<u64>,
    pub version: Option<u64>,
    pub accepted: Option<String>,
    #[serde(rename = "FailedTaskID")]
    pub failed_task_id: Option<String>,
    /// If the service is blocked or has failed, the last task that exited during the wait.
    pub last_exit: Option<TaskExit>,
    pub is_login_missing: bool,
    pub is_job: bool,
    pub is_held: bool,
    pub has_dependencies: bool,
    /// The request counts and the remaining time of a held update, if they were asked for.
    pub trial: Vec<String>,
    /// The current version's tasks, if there are at most [`Self::SLOTS_MAX`].
    pub slots: Vec<SlotProgress>,
}

impl ServiceProgress {
    /// Docker only shows a number for more.
    pub const SLOTS_MAX: u64 = 20;
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SlotProgress {
    /// The task's name, such as `web.1`.
    pub name: String,
    /// `None` for a global service.
    pub number: Option<u64>,
    pub state: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TaskExit {
    #[serde(rename = "TaskID")]
    pub task_id: String,
    /// Its node could not create its container, so it has no logs.
    pub is_rejected: bool,
    pub image: String,
}

/// The start of a rebalance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Rebalance {
    /// The number of tasks that will move.
    pub moves: u32,
}
