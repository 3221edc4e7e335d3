//! The bodies of `/shoal/stacks`.

use serde::{Deserialize, Serialize};
use types::stack::StackSource;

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

/// The files of one deploy.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackFiles {
    /// The stack's present version.
    pub version: u64,
    pub source: StackSource,
    pub deployed_by: String,
    pub is_finished: bool,
    pub is_modified: bool,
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
    /// 0 stands for a stack without a record.
    pub if_version: Option<u64>,
    /// 0 cancels the expiry. Without a value, the present lifetime starts again.
    pub lifetime_ms: Option<u64>,
    pub removes_volumes: bool,
    /// A [`super::DeploySteps`], which is only decoded if the caller has a quota.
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
