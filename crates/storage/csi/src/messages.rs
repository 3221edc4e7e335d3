//! The messages of version 1 of the CSI protocol, with the fields that Shoal uses.
//!
//! The field numbers are those of the specification's `csi.proto`. A `oneof` is written as optional
//! fields, which is the same on the wire. Requests with secrets have no `Debug`.

use prost::Message;
use types::Labels;
use types::csi::{CsiAccessMode, CsiSecrets, CsiSharing, CsiTopology};

#[derive(Clone, Message)]
pub(crate) struct Empty {}

#[derive(Clone, Message)]
pub(crate) struct ProbeResponse {
    /// A driver that leaves this out is ready.
    #[prost(message, optional, tag = "1")]
    pub ready: Option<bool>,
}

/// The responses about the plugin, the controller and the node all have this shape.
#[derive(Clone, Message)]
pub(crate) struct Capabilities {
    #[prost(message, repeated, tag = "1")]
    capabilities: Vec<Capability>,
}

#[derive(Clone, Message)]
struct Capability {
    /// The `service` of a plugin, or the `rpc` of a controller or node.
    #[prost(message, optional, tag = "1")]
    kind: Option<CapabilityType>,
}

#[derive(Clone, Message)]
struct CapabilityType {
    #[prost(int32, tag = "1")]
    number: i32,
}

#[derive(Clone, Message)]
pub(crate) struct VolumeCapability {
    #[prost(message, optional, tag = "1")]
    block: Option<Empty>,
    #[prost(message, optional, tag = "2")]
    mount: Option<MountVolume>,
    #[prost(message, optional, tag = "3")]
    access_mode: Option<AccessMode>,
}

#[derive(Clone, Message)]
struct MountVolume {
    #[prost(string, tag = "1")]
    fs_type: String,
    #[prost(string, repeated, tag = "2")]
    mount_flags: Vec<String>,
}

#[derive(Clone, Message)]
struct AccessMode {
    #[prost(int32, tag = "1")]
    mode: i32,
}

#[derive(Clone, Message)]
pub(crate) struct Topology {
    #[prost(btree_map = "string, string", tag = "1")]
    pub segments: Labels,
}

#[derive(Clone, Message)]
pub(crate) struct TopologyRequirement {
    #[prost(message, repeated, tag = "1")]
    pub requisite: Vec<Topology>,
    #[prost(message, repeated, tag = "2")]
    pub preferred: Vec<Topology>,
}

#[derive(Clone, Message)]
pub(crate) struct CapacityRange {
    #[prost(int64, tag = "1")]
    pub required_bytes: i64,
    #[prost(int64, tag = "2")]
    pub limit_bytes: i64,
}

#[derive(Clone, Message)]
#[prost(skip_debug)]
pub(crate) struct CreateVolumeRequest {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(message, optional, tag = "2")]
    pub capacity_range: Option<CapacityRange>,
    #[prost(message, repeated, tag = "3")]
    pub volume_capabilities: Vec<VolumeCapability>,
    #[prost(btree_map = "string, string", tag = "4")]
    pub parameters: Labels,
    #[prost(btree_map = "string, string", tag = "5")]
    pub secrets: Labels,
    #[prost(message, optional, tag = "7")]
    pub accessibility_requirements: Option<TopologyRequirement>,
}

#[derive(Clone, Message)]
pub(crate) struct CreateVolumeResponse {
    #[prost(message, optional, tag = "1")]
    pub volume: Option<Volume>,
}

#[derive(Clone, Message)]
pub(crate) struct Volume {
    #[prost(int64, tag = "1")]
    pub capacity_bytes: i64,
    #[prost(string, tag = "2")]
    pub volume_id: String,
    #[prost(btree_map = "string, string", tag = "3")]
    pub volume_context: Labels,
    #[prost(message, repeated, tag = "5")]
    pub accessible_topology: Vec<Topology>,
}

#[derive(Clone, Message)]
#[prost(skip_debug)]
pub(crate) struct DeleteVolumeRequest {
    #[prost(string, tag = "1")]
    pub volume_id: String,
    #[prost(btree_map = "string, string", tag = "2")]
    pub secrets: Labels,
}

#[derive(Clone, Message)]
#[prost(skip_debug)]
pub(crate) struct ControllerPublishRequest {
    #[prost(string, tag = "1")]
    pub volume_id: String,
    #[prost(string, tag = "2")]
    pub node_id: String,
    #[prost(message, optional, tag = "3")]
    pub volume_capability: Option<VolumeCapability>,
    #[prost(bool, tag = "4")]
    pub readonly: bool,
    #[prost(btree_map = "string, string", tag = "5")]
    pub secrets: Labels,
    #[prost(btree_map = "string, string", tag = "6")]
    pub volume_context: Labels,
}

#[derive(Clone, Message)]
pub(crate) struct ControllerPublishResponse {
    #[prost(btree_map = "string, string", tag = "1")]
    pub publish_context: Labels,
}

#[derive(Clone, Message)]
#[prost(skip_debug)]
pub(crate) struct ControllerUnpublishRequest {
    #[prost(string, tag = "1")]
    pub volume_id: String,
    #[prost(string, tag = "2")]
    pub node_id: String,
    #[prost(btree_map = "string, string", tag = "3")]
    pub secrets: Labels,
}

#[derive(Clone, Message)]
pub(crate) struct NodeInfoResponse {
    #[prost(string, tag = "1")]
    pub node_id: String,
    #[prost(int64, tag = "2")]
    pub max_volumes_per_node: i64,
    #[prost(message, optional, tag = "3")]
    pub accessible_topology: Option<Topology>,
}

#[derive(Clone, Message)]
#[prost(skip_debug)]
pub(crate) struct NodeStageRequest {
    #[prost(string, tag = "1")]
    pub volume_id: String,
    #[prost(btree_map = "string, string", tag = "2")]
    pub publish_context: Labels,
    #[prost(string, tag = "3")]
    pub staging_target_path: String,
    #[prost(message, optional, tag = "4")]
    pub volume_capability: Option<VolumeCapability>,
    #[prost(btree_map = "string, string", tag = "5")]
    pub secrets: Labels,
    #[prost(btree_map = "string, string", tag = "6")]
    pub volume_context: Labels,
}

#[derive(Clone, Message)]
#[prost(skip_debug)]
pub(crate) struct NodePublishRequest {
    #[prost(string, tag = "1")]
    pub volume_id: String,
    #[prost(btree_map = "string, string", tag = "2")]
    pub publish_context: Labels,
    #[prost(string, tag = "3")]
    pub staging_target_path: String,
    #[prost(string, tag = "4")]
    pub target_path: String,
    #[prost(message, optional, tag = "5")]
    pub volume_capability: Option<VolumeCapability>,
    #[prost(bool, tag = "6")]
    pub readonly: bool,
    #[prost(btree_map = "string, string", tag = "7")]
    pub secrets: Labels,
    #[prost(btree_map = "string, string", tag = "8")]
    pub volume_context: Labels,
}

/// The request of both `NodeUnpublishVolume` and `NodeUnstageVolume`.
#[derive(Clone, Message)]
pub(crate) struct NodeUnmountRequest {
    #[prost(string, tag = "1")]
    pub volume_id: String,
    #[prost(string, tag = "2")]
    pub path: String,
}

impl Capabilities {
    pub(crate) fn has(&self, number: i32) -> bool {
        self.capabilities.iter().filter_map(|it| it.kind.as_ref()).any(|it| it.number == number)
    }
}

impl From<&CsiAccessMode> for VolumeCapability {
    fn from(access: &CsiAccessMode) -> Self {
        let mode = match (access.is_single_node(), access.sharing) {
            (true, CsiSharing::ReadOnly) => SINGLE_NODE_READER_ONLY,
            (true, _) => SINGLE_NODE_WRITER,
            (false, CsiSharing::ReadOnly) => MULTI_NODE_READER_ONLY,
            (false, CsiSharing::All) => MULTI_NODE_MULTI_WRITER,
            (false, _) => MULTI_NODE_SINGLE_WRITER,
        };
        let mount = access.mount.clone();

        Self {
            block: access.block.map(|_| Empty {}),
            mount: mount.map(|it| MountVolume { fs_type: it.fs_type, mount_flags: it.mount_flags }),
            access_mode: Some(AccessMode { mode }),
        }
    }
}

impl From<&CsiTopology> for Topology {
    fn from(topology: &CsiTopology) -> Self {
        Self { segments: topology.segments.clone() }
    }
}

impl From<Topology> for CsiTopology {
    fn from(topology: Topology) -> Self {
        Self { segments: topology.segments }
    }
}

pub(crate) fn exposed(secrets: &CsiSecrets) -> Labels {
    secrets.iter().map(|(key, value)| (key.clone(), value.0.clone())).collect()
}

// The capabilities of a plugin.
pub(crate) const CONTROLLER_SERVICE: i32 = 1;
pub(crate) const VOLUME_ACCESSIBILITY_CONSTRAINTS: i32 = 2;
// The capabilities of a controller.
pub(crate) const CREATE_DELETE_VOLUME: i32 = 1;
pub(crate) const PUBLISH_UNPUBLISH_VOLUME: i32 = 2;
pub(crate) const PUBLISH_READONLY: i32 = 8;
// The capability of a node.
pub(crate) const STAGE_UNSTAGE_VOLUME: i32 = 1;

const SINGLE_NODE_WRITER: i32 = 1;
const SINGLE_NODE_READER_ONLY: i32 = 2;
const MULTI_NODE_READER_ONLY: i32 = 3;
const MULTI_NODE_SINGLE_WRITER: i32 = 4;
const MULTI_NODE_MULTI_WRITER: i32 = 5;
