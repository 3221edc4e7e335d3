//! Shoal's own objects for problems, explanations and alerts.

use serde::{Deserialize, Serialize};
use types::{Diagnosis, NextStep};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Problem {
    /// Such as `node-down`.
    pub kind: String,
    /// `cluster`, `node`, `service`, `volume` or `alert`.
    pub object_type: String,
    pub object: String,
    #[serde(rename = "ObjectID")]
    pub object_id: String,
    pub message: String,
    pub hint: String,
    /// The words after `shoal` of the command in the hint that clears the problem.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
    /// The node to run that on, unless any manager will do.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command_node: Option<String>,
    /// The same for problems that are sent as one alert.
    pub cause: String,
    /// Replaces the message and the hint for people, if the managers know more.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub diagnosis: Option<Diagnosis>,
}

/// The body of `POST /shoal/alerts/create`.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AlertRequest {
    pub name: String,
    #[serde(rename = "URL")]
    pub url: String,
    /// Empty means `json`.
    pub format: String,
    /// The delay, or a heartbeat's interval.
    pub period_ms: Option<u64>,
}

/// An alert target, without the secret part of its URL.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AlertSummary {
    pub name: String,
    pub origin: String,
    pub format: String,
    pub period_ms: u64,
    /// Alerts that have had no all-clear yet.
    pub open: u64,
    /// Messages that the webhook has not accepted yet.
    pub queued: u64,
    /// Since the present leader's last successful request.
    pub last_sent_age_ms: Option<u64>,
    pub error: String,
}

/// Why an object is in its current state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Explanation {
    /// The diagnoses and then the details, as text for a terminal.
    pub lines: Vec<String>,
    pub diagnoses: Vec<ObjectDiagnosis>,
    /// The facts that the diagnoses leave out.
    pub details: Vec<String>,
    /// Only for a drained node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drain: Option<DrainStatus>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ObjectDiagnosis {
    /// The name of the service or other object that has the problem.
    pub object: String,
    #[serde(flatten)]
    pub diagnosis: Diagnosis,
}

impl Problem {
    /// The diagnosis, or else the message and the hint in that form.
    #[must_use]
    pub fn to_diagnosis(&self) -> Diagnosis {
        self.diagnosis.clone().unwrap_or_else(|| Diagnosis {
            cause: self.message.clone(),
            evidence: Vec::new(),
            next_step: NextStep { text: self.hint.clone(), command: Vec::new() },
        })
    }
}

/// What a drained node still holds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DrainStatus {
    /// The host can be switched off.
    pub complete: bool,
    pub tasks_left: usize,
    /// The steps that are under way.
    pub waiting: Vec<String>,
    /// The steps that are making no progress.
    pub blocked: Vec<String>,
    /// Nothing is left but tasks whose data can't move, so waiting doesn't help.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stuck: bool,
    /// What the cluster lacks while the host is off.
    pub warnings: Vec<String>,
}
