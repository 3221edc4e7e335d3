//! Shoal's own objects for held updates, autoscaling and sleep.

use base::Timestamp;
use serde::{Deserialize, Serialize};
use types::delivery::HoldDecision;

use super::{is_default, time};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Delivery {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hold: Option<HoldStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_decision: Option<Decision>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scale: Option<ScaleStatus>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HoldStatus {
    pub phase: String,
    #[serde(with = "time")]
    pub since: Timestamp,
    #[serde(with = "time")]
    pub started_at: Timestamp,
    /// `None` before the service's first start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stable_version: Option<u64>,
    /// Like the next field, this counts only the new tasks.
    pub running_tasks: u64,
    pub desired_tasks: u64,
    pub awaits_promotion: bool,
}

/// Why a held version was accepted, rejected or paused.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Decision {
    pub version: u64,
    #[serde(with = "time")]
    pub at: Timestamp,
    pub phase: String,
    pub cause: String,
    /// The cause, the detail and the traffic in one sentence.
    pub message: String,
    #[serde(skip_serializing_if = "is_default")]
    pub detail: String,
    #[serde(rename = "TaskID", skip_serializing_if = "is_default")]
    pub task_id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub traffic: Option<JudgedTraffic>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct JudgedTraffic {
    pub new_requests: u64,
    pub new_errors: u64,
    pub stable_requests: u64,
    pub stable_errors: u64,
}

/// See [`types::delivery::ScaleState`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ScaleStatus {
    pub replicas: Option<u64>,
    pub asleep: bool,
    pub cause: String,
    #[serde(with = "time")]
    pub since: Timestamp,
    pub previous: u64,
    pub load: u64,
}

impl From<&HoldDecision> for Decision {
    fn from(decision: &HoldDecision) -> Self {
        let verdict = &decision.verdict;
        Self {
            version: decision.version,
            at: decision.at,
            phase: decision.phase.name().to_owned(),
            cause: verdict.cause.name().to_owned(),
            message: verdict.to_string(),
            detail: verdict.detail.clone(),
            task_id: verdict.task.map(|task| task.to_string()).unwrap_or_default(),
            traffic: verdict.traffic.map(|traffic| JudgedTraffic {
                new_requests: traffic.new.attempts,
                new_errors: traffic.new.errors,
                stable_requests: traffic.stable.attempts,
                stable_errors: traffic.stable.errors,
            }),
        }
    }
}
