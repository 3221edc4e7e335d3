//! The bodies of `/shoal/stacks`.

use base::Timestamp;
use serde::{Deserialize, Serialize};
use types::stack::{DeployResult, StackInputs, StackSource};

/// A stack's record without its files.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Stack {
    pub name: String,
    pub version: u64,
    pub has_source: bool,
    /// A time in RFC 3339, `paused` or `removing`. Empty if the stack doesn't expire.
    pub expires: String,
    pub removes_volumes: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub git: Option<super::FollowStatus>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StackHealth {
    Healthy,
    Updating,
    Unhealthy,
    /// The stack has no services.
    #[default]
    #[serde(other)]
    Unknown,
}

impl StackHealth {
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Updating => "updating",
            Self::Unhealthy => "unhealthy",
            Self::Unknown => "unknown",
        }
    }
}

/// A stack's health, and the verdicts and problems that it follows from.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackStatus {
    pub health: StackHealth,
    /// In the order of their names.
    pub services: Vec<super::ServiceProgress>,
    pub problems: Vec<super::Problem>,
}

/// The files of one deploy.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackFiles {
    /// The stack's present version.
    pub version: u64,
    pub source: StackSource,
    /// The deploy's ID, which stays the same when it finishes.
    pub deploy: String,
    pub deployed_by: String,
    pub is_finished: bool,
    pub is_modified: bool,
    /// The cluster has the values of the variables and env files that `source` names.
    pub has_inputs: bool,
}

/// The inputs of one deploy. They must never be passed on to a browser.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StoredInputs {
    /// The project's directory on the client.
    pub directory: String,
    #[serde(flatten)]
    pub inputs: StackInputs,
    /// The fields of all deploys in the stack's history, or `None` unless each has recorded them.
    pub deployed_fields: Option<Vec<types::stack::VariableField>>,
}

/// One deploy or rollback in a stack's history.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackHistoryEntry {
    pub number: u64,
    /// Zero if it is unknown.
    #[serde(with = "super::time")]
    pub created_at: Timestamp,
    pub caller: String,
    pub action: StackAction,
    /// The entry that a rollback has returned to, if that is known.
    pub restored_from: Option<u64>,
    pub result: DeployResult,
    /// One line for each service that it has changed, without the values of variables.
    pub changes: Vec<String>,
    pub is_current: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StackAction {
    Rollback,
    #[default]
    #[serde(other)]
    Deploy,
}

/// What a rollback of a stack would do.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackRollbackPreview {
    /// The stack's present version, which pins the rollback to this preview.
    pub version: u64,
    /// The entry in the history that has the same effect as a target, if there is one.
    pub to: Option<u64>,
    /// It would return to something that has failed, and so has to be forced.
    pub has_failed: bool,
    /// The services that would change.
    pub services: Vec<ServiceChanges>,
    pub warnings: Vec<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceChanges {
    pub name: String,
    pub changes: Vec<String>,
}

/// The specs that the last deploy gave a stack's services. If it is uncertain which one a service
/// had then, all of the candidates are listed.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DeployedSpecs {
    pub specs: Vec<types::ServiceSpec>,
    /// The services that an unfinished deploy hasn't changed, which come from the files before it.
    pub earlier_specs: Vec<types::ServiceSpec>,
    /// A secret or config of these services has changed since the deploy.
    pub has_changed_files: bool,
}

/// Announces a deploy, before it changes anything.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackDeployRequest {
    pub source: StackSource,
    pub inputs: Option<StackInputs>,
    /// 0 stands for a stack without a record.
    pub if_version: Option<u64>,
    /// 0 cancels the expiry. Without a value, the present lifetime starts again.
    pub lifetime_ms: Option<u64>,
    pub removes_volumes: bool,
    /// A [`super::DeploySteps`] to check first.
    pub plan: Option<serde_json::Value>,
}

/// The response to a plan that the managers haven't rejected.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackCheck {
    /// The caller may not deploy, so the plan wasn't tried.
    pub skipped: bool,
    /// What the deploy would do to the services' data.
    pub warnings: Vec<String>,
}
