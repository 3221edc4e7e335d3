//! Docker's JSON for cluster volumes (CSI), and for the CSI drivers of a node.

use base::Timestamp;
use serde::{Deserialize, Serialize};
use types::Labels;
use types::csi::{CsiDriverInfo, CsiSpec, CsiTopology, CsiVolume};

use super::{ObjectVersion, time};

/// A cluster volume, as `GET /volumes/NAME` shows it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CsiVolumeObject {
    pub cluster_volume: CsiDetails,
    #[serde(with = "time")]
    pub created_at: Timestamp,
    pub driver: String,
    pub labels: Labels,
    /// Always empty, because each node has its own.
    pub mountpoint: String,
    pub name: String,
    pub options: Labels,
    pub scope: String,
    /// Its state in words, under the key `State`.
    pub status: Labels,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CsiDetails {
    #[serde(rename = "ID")]
    pub id: String,
    pub version: ObjectVersion,
    #[serde(with = "time")]
    pub created_at: Timestamp,
    #[serde(with = "time")]
    pub updated_at: Timestamp,
    pub spec: CsiSpec,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub publish_status: Vec<CsiPublishStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub info: Option<CsiInfo>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CsiPublishStatus {
    #[serde(rename = "NodeID")]
    pub node_id: String,
    pub state: String,
    #[serde(skip_serializing_if = "Labels::is_empty")]
    pub publish_context: Labels,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CsiInfo {
    pub capacity_bytes: u64,
    #[serde(skip_serializing_if = "Labels::is_empty")]
    pub volume_context: Labels,
    #[serde(rename = "VolumeID")]
    pub volume_id: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub accessible_topology: Vec<CsiTopology>,
}

/// The body of `PUT /volumes/NAME`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CsiUpdateRequest {
    pub spec: Option<CsiSpec>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeCsiInfo {
    pub plugin_name: String,
    #[serde(rename = "NodeID")]
    pub node_id: String,
    pub max_volumes_per_node: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub accessible_topology: Option<CsiTopology>,
}

impl CsiVolumeObject {
    #[must_use]
    pub fn new(volume: &CsiVolume, state: String) -> Self {
        let attachments = volume.attachments.iter().map(|(node, attachment)| CsiPublishStatus {
            node_id: node.to_string(),
            state: attachment.state.name().to_owned(),
            publish_context: attachment.context.clone(),
        });
        let info = volume.disk.clone().map(|disk| CsiInfo {
            capacity_bytes: disk.capacity_bytes,
            volume_context: disk.context,
            volume_id: disk.handle,
            accessible_topology: disk.topology,
        });

        let request = volume.request.clone();
        Self {
            cluster_volume: CsiDetails {
                id: volume.id.to_string(),
                version: ObjectVersion { index: volume.spec_version },
                created_at: volume.created,
                updated_at: volume.updated,
                spec: request.spec,
                publish_status: attachments.collect(),
                info,
            },
            created_at: volume.created,
            driver: request.driver,
            labels: request.labels,
            mountpoint: String::new(),
            name: request.name,
            options: request.options,
            scope: "global".to_owned(),
            status: Labels::from([("State".to_owned(), state)]),
        }
    }
}

impl From<&CsiDriverInfo> for NodeCsiInfo {
    fn from(driver: &CsiDriverInfo) -> Self {
        Self {
            plugin_name: driver.plugin.clone(),
            node_id: driver.node_id.clone(),
            // Docker's clients read this as a signed number.
            max_volumes_per_node: driver.volumes_max.min(i64::MAX as u64),
            accessible_topology: Some(driver.topology.clone()).filter(|it| !it.segments.is_empty()),
        }
    }
}
