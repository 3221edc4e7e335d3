//! The responses of Shoal's own routes that measure or change one node.

use serde::{Deserialize, Serialize};

/// The address that a node advertises from now on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeAddress {
    pub address: String,
}

/// A node whose containers and tasks have all stopped.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StoppedNode {
    pub in_cluster: bool,
}

/// The totals of Docker's `/system/df`, with the state of the data directory's disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeDiskUsage {
    pub image_usage: DiskUsageTotals,
    pub container_usage: DiskUsageTotals,
    pub volume_usage: DiskUsageTotals,
    pub build_cache_usage: DiskUsageTotals,
    pub disk: DataDisk,
}

/// The field that Docker's responses to a prune have in common.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PrunedSpace {
    pub space_reclaimed: u64,
}

/// The disk space that one kind of object takes, in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DiskUsageTotals {
    pub active_count: u64,
    pub total_count: u64,
    pub reclaimable: u64,
    pub total_size: u64,
}

/// Sizes are in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DataDisk {
    pub used: u64,
    pub free: u64,
    pub percent: u64,
}
