//! The leader's record of a stack's latest deploy, from its commit until its result is known.
//!
//! It has everything that is still to be done, so the result depends neither on the client nor on
//! the leader that has accepted the deploy.

use base::Timestamp;
use serde::{Deserialize, Serialize};

use super::{StackExpiry, StackRecord};
use crate::ServiceId;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeployRun {
    pub stack: String,
    /// The Raft index of the last change. A write names the version that it replaces, or 0 to
    /// supersede any other deploy.
    pub version: u64,
    /// The Raft index at which the deploy was committed.
    pub committed: u64,
    pub id: String,
    /// The other ID that the stack's record may give it: that of the deploy before it if it changes
    /// nothing, or that of its rollback.
    pub alias: String,
    /// A restore changes the cluster's epoch, and the leader then leaves the deploy alone.
    pub epoch: u64,
    pub started: Timestamp,
    /// The names of the services that decide its result, in their start order.
    pub services: Vec<String>,
    /// The services to remove once all updates have succeeded.
    pub pruned_last: Vec<ServiceId>,
    /// The expiry that the stack gets if the deploy succeeds.
    pub expiry: Option<StackExpiry>,
    /// Any failure rolls the stack back, and not only a service's own rollback.
    pub is_atomic: bool,
    pub outcome: DeployOutcome,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DeployOutcome {
    pub state: DeployState,
    /// The service that has ended the deploy, unless that has succeeded.
    pub service: String,
    /// What has happened to that service.
    pub cause: String,
    /// The services that are returning to their earlier versions, or were created again.
    pub rolled_back: Vec<String>,
    /// What that rollback has done and left, one sentence each.
    pub notes: Vec<String>,
}

/// The numbers are stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DeployState {
    #[default]
    Running = 0,
    /// It has succeeded so far, but an update awaits its promotion or keeps its old tasks.
    Held = 1,
    Succeeded = 2,
    /// A service has failed, and may still recover.
    Failed = 3,
    RolledBack = 4,
    /// A service has failed, and the stack couldn't be rolled back as a whole.
    Stopped = 5,
    /// A command has rolled back, replaced or removed one of its services.
    Superseded = 6,
}

impl DeployState {
    pub const ALL: [Self; 7] = [
        Self::Running,
        Self::Held,
        Self::Succeeded,
        Self::Failed,
        Self::RolledBack,
        Self::Stopped,
        Self::Superseded,
    ];

    /// `true` if the leader still watches the deploy's services.
    #[must_use]
    pub fn is_open(self) -> bool {
        matches!(self, Self::Running | Self::Held | Self::Failed)
    }

    #[must_use]
    pub fn has_succeeded(self) -> bool {
        matches!(self, Self::Held | Self::Succeeded)
    }
}

impl DeployRun {
    /// `false` if a client has begun another deploy, object by object.
    #[must_use]
    pub fn is_latest_of(&self, record: &StackRecord) -> bool {
        record.is_latest(&self.id) || record.is_latest(&self.alias)
    }
}
