//! `Node`. Only managers have a `ManagerStatus`.

use std::collections::BTreeMap;

use base::Timestamp;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use types::{Labels, NodeEncryption, NodeSpec, Platform};

use super::{NodeResources, ObjectVersion, PeerKeys, is_default, time};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Node {
    #[serde(rename = "ID")]
    pub id: String,
    pub version: ObjectVersion,
    #[serde(with = "time")]
    pub created_at: Timestamp,
    #[serde(with = "time")]
    pub updated_at: Timestamp,
    pub spec: NodeSpec,
    pub description: NodeDescription,
    pub status: NodeStatus,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub manager_status: Option<NodeManager>,
    /// Faults of the node, such as a clock that is ahead.
    #[serde(skip_serializing_if = "is_default")]
    pub conditions: Vec<String>,
    /// Empty for the default site.
    #[serde(skip_serializing_if = "is_default")]
    pub site: String,
    #[serde(rename = "FloatingIPs", skip_serializing_if = "is_default")]
    pub floating_ips: Vec<String>,
    #[serde(rename = "TLSStatus", skip_serializing_if = "is_default")]
    pub tls_status: String,
    #[serde(with = "time", skip_serializing_if = "is_default")]
    pub certificate_expires_at: Timestamp,
    /// How many it holds.
    pub tasks: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeDescription {
    pub hostname: String,
    pub platform: Platform,
    pub resources: NodeResources,
    pub engine: Engine,
    #[serde(rename = "TLSInfo")]
    pub tls_info: CertificateInfo,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encryption: Option<PeerKeys>,
    #[serde(rename = "CSIInfo", skip_serializing_if = "is_default")]
    pub csi_info: Vec<super::csi::NodeCsiInfo>,
    /// Devices that containers can have by name.
    #[serde(skip_serializing_if = "is_default")]
    pub devices: Vec<String>,
    /// Whether containers can have user namespaces.
    #[serde(skip_serializing_if = "is_default")]
    pub user_namespaces: bool,
    /// The OCI runtimes that it has besides the built-in one.
    #[serde(skip_serializing_if = "is_default")]
    pub runtimes: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Engine {
    pub engine_version: String,
    #[serde(skip_serializing_if = "is_default")]
    pub labels: Labels,
    #[serde(skip_serializing_if = "is_default")]
    pub plugins: Vec<Plugin>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Plugin {
    pub r#type: String,
    pub name: String,
}

/// A root of trust. The Docker CLI shows a node as `Ready` if its root equals the cluster's.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CertificateInfo {
    #[serde(skip_serializing_if = "is_default")]
    pub trust_root: String,
    /// Base 64, as the next.
    #[serde(skip_serializing_if = "is_default")]
    pub cert_issuer_subject: String,
    #[serde(skip_serializing_if = "is_default")]
    pub cert_issuer_public_key: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeStatus {
    pub state: String,
    #[serde(skip_serializing_if = "is_default")]
    pub message: String,
    pub addr: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeManager {
    #[serde(skip_serializing_if = "is_default")]
    pub leader: bool,
    pub reachability: String,
    pub addr: String,
}

/// A node's WireGuard state, with public keys only.
#[must_use]
pub fn keys_of(output: &NodeEncryption) -> PeerKeys {
    let key = |(generation, key): (&u32, &types::NetworkKey)| {
        (generation.to_string(), STANDARD.encode(key.0))
    };
    PeerKeys {
        backend: output.backend.name().to_owned(),
        keys: output.keys.iter().map(key).collect::<BTreeMap<_, _>>(),
        sends_with: output.sends_with,
        udp_segmentation: output.udp_segmentation,
    }
}
