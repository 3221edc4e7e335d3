//! The options and results of `swarm init` and `swarm join`.
//!
//! Addresses are kept as the user wrote them. The node picks any that is empty.

use types::{Availability, ClusterSpec, NodeId};

/// Options for a new cluster and its first node.
#[derive(Clone, Debug, Default)]
pub struct InitOptions {
    /// An address or interface, with an optional port.
    pub listen_addr: String,
    pub advertise_addr: String,
    pub data_path_addr: String,
    /// Zero means 4789.
    pub data_path_port: u32,
    pub address_pools: Vec<String>,
    pub address_pool_mask: u32,
    pub availability: Availability,
    pub spec: ClusterSpec,
    /// Two UDP ports. The defaults are 4793 and 4794.
    pub encryption_ports: Vec<u32>,
    /// Keeps the current cluster, with this node as its only manager. All options except the
    /// addresses are then ignored.
    pub force_new_cluster: bool,
    /// Lets a forced cluster start from the undamaged part of the Raft log.
    pub accept_loss: bool,
}

/// The first manager of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FirstManager {
    pub node: NodeId,
    pub worker_token: String,
    /// The address that other nodes use to join.
    pub address: String,
    /// What a forced cluster has lost.
    pub warning: Option<String>,
}

/// Options for joining a cluster.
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

/// The result of joining a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinedNode {
    pub node: NodeId,
    pub is_manager: bool,
    pub warnings: Vec<String>,
}
