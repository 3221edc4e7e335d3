//! What nodes are asked to measure, and what they report. Reports stay in the leader's memory.

use std::collections::BTreeMap;
use std::ops::AddAssign;

use serde::{Deserialize, Serialize};

use super::RequestCounts;
use crate::{ServiceId, TaskId};

/// Asks the nodes for reports about one service. A service that needs none has no order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadOrder {
    pub counts_errors: bool,
    /// New tasks are being judged, so the counts are needed sooner.
    pub is_judged: bool,
    pub measures_requests: bool,
    pub measures_cpu: bool,
    /// The proxy reports the service's use, and holds its requests while it has no task.
    pub may_sleep: bool,
}

pub type LoadOrders = BTreeMap<ServiceId, LoadOrder>;

/// Whether each service that may sleep is in use on one node. A missing service isn't known to be
/// idle, so it stays awake.
pub type ServiceUse = BTreeMap<ServiceId, bool>;

/// What a node has measured since its last report.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LoadReport {
    /// The requests that this node's proxy has sent to tasks on any node.
    pub requests: BTreeMap<TaskId, RequestCounts>,
    /// The mean number of requests in progress, in thousandths.
    pub in_progress_milli: BTreeMap<ServiceId, u64>,
    /// The mean CPU use of this node's tasks, in billionths of a core.
    pub cpu_nanos: BTreeMap<TaskId, u64>,
}

impl RequestCounts {
    #[must_use]
    pub const fn successes(self) -> u64 {
        self.attempts.saturating_sub(self.errors)
    }

    #[must_use]
    pub fn error_rate(self) -> f64 {
        self.errors as f64 / self.attempts.max(1) as f64
    }
}

impl AddAssign for RequestCounts {
    fn add_assign(&mut self, other: Self) {
        self.attempts = self.attempts.saturating_add(other.attempts);
        self.errors = self.errors.saturating_add(other.errors);
    }
}
