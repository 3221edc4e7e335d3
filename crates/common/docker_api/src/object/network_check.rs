//! The lines that `/shoal/networks/check` streams.

use serde::{Deserialize, Serialize};

use super::{TunnelStatus, is_default};

/// A progress update or one path.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CheckLine {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub progress: Option<CheckProgress>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<CheckedPath>,
    /// Why it ended early.
    #[serde(skip_serializing_if = "is_default")]
    pub error: String,
}

/// Nodes that were asked, and that have answered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CheckProgress {
    pub asked: u32,
    pub answered: u32,
}

/// The path from a node to a peer, or, without a peer, the node's own part.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CheckedPath {
    pub network: String,
    pub node: String,
    pub peer: String,
    /// The peer's data path address.
    pub address: String,
    pub loss_percent: u32,
    pub round_trip_us: u64,
    /// Bytes of the largest packet that passes, and of the largest that should.
    #[serde(rename = "MTU")]
    pub mtu: u32,
    #[serde(rename = "MTUWanted")]
    pub mtu_wanted: u32,
    /// Empty: it is as it should be.
    pub problem: String,
    /// The problem is that the peer is down.
    pub peer_down: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tunnel: Option<TunnelStatus>,
}
