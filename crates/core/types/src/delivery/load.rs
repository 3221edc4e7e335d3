//! What nodes are asked to measure, and what they report. Reports stay in the leader's memory.

use serde::{Deserialize, Serialize};

use super::RequestCounts;
use crate::{ServiceId, TaskId};

/// Asks the nodes for reports about one service. A service that needs none has no watch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadWatch {
    pub service: String,
    pub wants_requests: bool,
    pub wants_cpu: bool,
    /// The proxy reports when the service becomes used or idle.
    pub wants_use: bool,
    /// The proxy holds requests, and asks for the service to be woken.
    pub is_asleep: bool,
    /// The IDs of the tasks that the preview name reaches.
    pub preview_tasks: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LoadReport {
    pub services: Vec<ServiceLoad>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceLoad {
    pub service: ServiceId,
    pub tasks: Vec<TaskLoad>,
    /// A request is open, or has arrived since the last report.
    pub is_used: bool,
    pub wants_wake: bool,
}

/// A task's load since the node's last report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TaskLoad {
    pub task: TaskId,
    pub requests: RequestCounts,
    /// The mean number of requests in progress, in thousandths.
    pub in_progress_milli: u64,
    /// The mean CPU use in billionths of a core. Only the task's own node reports it.
    pub cpu_nanos: Option<u64>,
}
