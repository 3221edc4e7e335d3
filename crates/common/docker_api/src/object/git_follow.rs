//! The state of a stack that follows Git, and what the leader exchanges with the CLI process that
//! deploys a commit.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use types::RedactedString;
use types::git_follow::FollowSettings;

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
    /// Without an ID, the command changes nothing and prints a [`super::DeploySteps`].
    pub deploy: Option<String>,
}
