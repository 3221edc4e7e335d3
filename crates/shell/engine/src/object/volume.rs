//! Volumes of all nodes, which docker's API has no list of.
//!
//! Owns: one row of that list. Does not know: where its figures come from.
//! Invariant: ages are durations, so that the reader's clock does not count.

use serde::{Deserialize, Serialize};

/// One named volume of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ClusterVolume {
    pub name: String,
    pub node: String,
    /// Tasks run where it is.
    pub followed: bool,
    pub holder: Option<String>,
    pub copy_age_ms: Option<u64>,
    /// Its labels ask for a copy.
    pub copied: bool,
    pub backup_target: Option<String>,
    pub backup_age_ms: Option<u64>,
    pub size_bytes: Option<u64>,
    /// The reason why its data was put aside.
    pub kept: Option<String>,
    /// Empty when all is well.
    pub status: String,
}
