//! The options and results of `swarm init` and `swarm join`.
//!
//! Addresses are kept as the user wrote them. The node picks any that is empty.

use types::{Availability, ClusterSpec, NodeId};

/// Options of a new cluster, and of its first node.
#[derive(Clone, Debug, Default)]
pub struct InitOptions {
    /// An address or interface, with an optional port.
    pub listen_addr: String,
    pub advertise_addr: String,
    pub data_path_addr: String,
    /// Zero: 4789.
    pub data_path_port: u32,
    pub address_pools: Vec<String>,
    pub address_pool_mask: u32,
    pub availability: Availability,
    pub spec: ClusterSpec,
    /// Two UDP ports; none: 4793 and 4794.
    pub encryption_ports: Vec<u32>,
    /// Instead of a new cluster, goes on with this one and with this node as its only manager. Only
    /// the addresses count then.
    pub force_new_cluster: bool,
}

/// First manager of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FirstManager {
    pub node: NodeId,
    pub worker_token: String,
    /// For nodes that join.
    pub address: String,
}

/// Options of a node that joins a cluster.
#[derive(Clone, Debug, Default)]
pub struct JoinOptions {
    pub token: String,
    /// Addresses of managers.
    pub remotes: Vec<String>,
    pub listen_addr: String,
    pub advertise_addr: String,
    pub data_path_addr: String,
    pub availability: Availability,
}

/// Membership that has joined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JoinedNode {
    pub node: NodeId,
    pub is_manager: bool,
}
