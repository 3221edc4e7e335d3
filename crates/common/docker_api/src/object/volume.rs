//! Shoal's list of the volumes of all nodes, which Docker's API lacks. Ages are durations, so the
//! client's clock doesn't matter.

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
