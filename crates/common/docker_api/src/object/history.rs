//! Shoal's own objects for the version history of services.

use base::Timestamp;
use serde::{Deserialize, Serialize};

use super::{Decision, is_default, time};

/// The header with which a client marks its requests as one deploy.
pub const DEPLOY_HEADER: &str = "shoal-deploy";

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceHistory {
    /// Oldest first. The last one is current.
    pub versions: Vec<ServiceVersion>,
    /// The changes that a rollback without a version would undo.
    pub rollback_undoes: Vec<String>,
    /// The latest decision to scale, sleep or wake.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_scaling: Option<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceVersion {
    pub number: u64,
    #[serde(with = "time")]
    pub created_at: Timestamp,
    pub caller: String,
    pub image: String,
    pub files: Vec<FileRevision>,
    /// How it differs from the version before, in a few words.
    pub changes: String,
    /// Its update was paused or rolled back automatically, or its tasks never worked.
    pub failed: bool,
    /// How often its tasks have exited although they should have kept running.
    pub crashes: u64,
    /// For a version that was held: its current phase, or the reason for the decision.
    #[serde(skip_serializing_if = "is_default")]
    pub outcome: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub decision: Option<Decision>,
}

/// A secret or config of a version.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FileRevision {
    pub kind: String,
    pub name: String,
    /// `None` for a file that is updated in place, and so always has the newest content.
    pub revision: Option<u64>,
}

/// What `stack rollback` has done to one service.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackRollback {
    #[serde(rename = "ID")]
    pub id: String,
    pub name: String,
    /// `None` if the release that the stack returns to lacks the service.
    pub version: Option<u64>,
    pub changed: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub effect: Option<RollbackEffect>,
}

/// A change to a service that is more than a new version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RollbackEffect {
    Created,
    Removed,
}
