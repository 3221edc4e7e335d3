//! Shoal's list of the volumes of all nodes, which Docker's API lacks. Ages are durations, so the
//! client's clock doesn't matter.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// One named volume of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ClusterVolume {
    pub name: String,
    pub node: String,
    /// The plugin of a CSI volume, whose `node` lists the nodes that it is attached to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub csi_driver: Option<String>,
    /// Tasks run where it is.
    pub followed: bool,
    pub holder: Option<String>,
    pub copy_age_ms: Option<u64>,
    /// Its labels ask for replication.
    pub copied: bool,
    pub backup_target: Option<String>,
    pub backup_age_ms: Option<u64>,
    /// Time since `volume verify` last succeeded.
    pub verify_age_ms: Option<u64>,
    pub size_bytes: Option<u64>,
    /// The reason why its data was put aside.
    pub kept: Option<String>,
    /// Empty when all is well.
    pub status: String,
}

/// The volumes on the nodes' disks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumesByNode {
    /// By the node's ID.
    pub nodes: BTreeMap<String, Vec<NodeVolume>>,
    /// The nodes that haven't responded, each with the reason.
    pub missing: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeVolume {
    pub name: String,
    /// Milliseconds since 1970.
    pub created: u64,
    pub in_use: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub task: Option<NodeVolumeTask>,
}

/// Where a task has an anonymous volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeVolumeTask {
    pub service: String,
    pub target: String,
    /// The slot's next task gets the volume too.
    pub is_slot_data: bool,
}

/// A volume that services follow, and of which a node has the data or a copy.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FollowedVolume {
    pub name: String,
    /// The names of its latest services.
    pub services: Vec<String>,
}

/// What a command such as a move or a backup has done.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeOutcome {
    pub message: String,
}

/// A named target for volume backups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BackupTargetObject {
    pub name: String,
    pub location: String,
    pub secret: String,
    pub stacks: std::collections::BTreeSet<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeBackup {
    #[serde(rename = "ID")]
    pub id: String,
    /// The time of its data, in milliseconds since 1970.
    pub time_ms: u64,
    pub size_bytes: u64,
    /// The bytes by which it made the repository grow.
    pub added_bytes: u64,
    /// The volume had recently lost its data and started empty.
    pub is_after_empty_start: bool,
    /// The ID of the cluster that made it. It is empty for a backup of 0.5 or older.
    pub cluster: String,
    /// Another cluster made it, or a copy of this one such as a test restore.
    pub is_foreign: bool,
    /// It is of another service's volume with the same name.
    pub is_unrelated: bool,
    /// The other volumes that were captured at the same time.
    pub group: Vec<String>,
}

/// The password of the volume backups.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct BackupKey {
    pub key: String,
}

/// The response header that names the snapshot files which a list of backups had to skip.
pub const UNREADABLE_HEADER: &str = "shoal-unreadable";

/// The scheduled cluster backup, without its key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ClusterBackupStatus {
    pub target: String,
    pub schedule: String,
    pub time_zone: String,
    pub keep: String,
    /// Time since the last success.
    pub age_ms: Option<u64>,
    pub file: String,
    /// Why the last attempt failed.
    pub error: Option<String>,
    /// Milliseconds since 1970.
    pub next_ms: Option<u64>,
    /// The last file is from before a CA rotation.
    pub is_outdated: bool,
}
