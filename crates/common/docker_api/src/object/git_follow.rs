//! The state of a stack that follows Git, and what the leader exchanges with the CLI process that
//! deploys a commit.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use types::git_follow::FollowSettings;
use types::{RedactedString, ServiceSpec};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FollowStatus {
    pub settings: FollowSettings,
    pub state: SyncState,
    pub commit: String,
    pub rejected_commit: String,
    pub error: String,
    /// `changed`, `added` or `removed`, by the name of the service.
    pub drift: BTreeMap<String, String>,
    /// What the commit still waits for, such as a promotion.
    pub waiting: Vec<String>,
    /// What the last deploy did to the services' data.
    pub warnings: Vec<String>,
    pub recipients: Vec<String>,
    pub requested: u64,
    pub completed: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SyncState {
    #[default]
    Syncing,
    Synced,
    Failed,
    Paused,
}

impl SyncState {
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Syncing => "syncing",
            Self::Synced => "synced",
            Self::Failed => "failed",
            Self::Paused => "paused",
        }
    }
}

/// The input of `stack from-git`.
#[derive(Default, Serialize, Deserialize)]
pub struct CommitJob {
    pub directory: String,
    pub age_keys: RedactedString,
    /// The content of Docker's `config.json`, if any.
    pub registry_logins: RedactedString,
    /// Without an ID, the command changes nothing and prints a [`DeploySteps`].
    pub deploy: Option<String>,
    /// Set if the deploy continues. It lists what was changed since it began, and must be left
    /// alone, such as `service web` or `secret key`.
    pub resumed: Option<Vec<String>>,
}

/// The requests that a deploy would send, in their order.
#[derive(Default, Serialize, Deserialize)]
pub struct DeploySteps {
    /// Depends on the resolved files, but not on what is running.
    pub digest: String,
    pub pruned: Vec<String>,
    /// `networks`, `secrets` or `configs`, each with the body of its request.
    pub resources: Vec<(String, Value)>,
    /// All services of the project, and whether the deploy creates or updates them.
    pub services: Vec<(ServiceSpec, bool)>,
    /// The services to remove once the others have converged.
    #[serde(default)]
    pub pruned_last: Vec<String>,
    /// The new images that their registries say they don't have.
    #[serde(default)]
    pub missing_images: Vec<String>,
    /// The stack's services that the files no longer define, whether or not they are pruned.
    #[serde(default)]
    pub orphans: Vec<String>,
    /// The labels that the files set to `off`, by service. The specs don't have them any more.
    #[serde(default)]
    pub turned_off: std::collections::BTreeMap<String, Vec<String>>,
    /// The result of the managers' check, which they keep with the plan.
    #[serde(skip)]
    pub warnings: Vec<String>,
}
