//! The responses of `/shoal/swarm`: scheduled backups, restores, and the tasks that a restored
//! backup doesn't contain.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use types::TaskSpec;

/// The first backup of a new schedule.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ScheduledBackup {
    pub file: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RestoredCluster {
    /// The nodes know this manager's address, and so reconnect automatically.
    pub address_is_known: bool,
    /// Says which scheduled backup was chosen.
    pub source: String,
    /// The nodes in the backup, as commands accept them.
    pub former_nodes: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UnknownTasks {
    pub tasks: Vec<UnknownTask>,
    /// The workers that haven't reconnected since the restore.
    pub awaited: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UnknownTask {
    pub service: String,
    pub node: Option<String>,
    pub state: String,
    pub reason: String,
}

/// The templates that an adoption would take from the nodes, beside the service's own.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UnknownTemplates {
    pub task_template: TaskSpec,
    pub reported: Vec<ReportedTemplate>,
    /// Lets an adoption fail if the tasks have changed since they were reviewed.
    pub fingerprint: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ReportedTemplate {
    pub nodes: Vec<String>,
    pub task_template: Arc<TaskSpec>,
}
