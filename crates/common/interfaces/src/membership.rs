//! A read-only view of this node's membership in a cluster.
//!
//! Networks, image sharing and builds need to know whether the node is in a cluster, but not how it
//! joins or leaves one. They take this trait, and their tests pass [`NoCluster`].

use futures::future::BoxFuture;
use state::Snapshot;
use types::{ClusterId, NodeId};

/// The membership of this node, as `shoal info` shows it.
#[derive(Clone, Debug, Default)]
pub struct MembershipInfo {
    pub member: bool,
    pub node: Option<NodeId>,
    pub cluster: Option<ClusterId>,
    pub manager: bool,
    /// The agent has a session with the leader.
    pub connected: bool,
    /// The managers have removed this node from the cluster.
    pub removed: bool,
    /// The node is joining, or the daemon has not yet read its membership from disk.
    pub is_starting: bool,
    /// This manager is waiting for the unlock key.
    pub locked: bool,
    pub address: String,
    pub managers: Vec<String>,
    pub error: String,
    /// The address of a host that runs a rejected copy of this node.
    pub copy: Option<String>,
    /// What a node without a session has tried, and what to do about it.
    pub outage: Option<String>,
}

pub trait MembershipView: Send + Sync {
    /// Waits for a limited time if the membership is starting.
    fn info(&self) -> BoxFuture<'_, MembershipInfo>;

    /// Returns `None` while the membership is starting.
    fn info_now(&self) -> Option<MembershipInfo>;

    /// Returns this manager's copy of the cluster state, or `None` if the node is not a manager.
    fn cluster_state(&self) -> Option<Snapshot>;
}

/// The view of a node that never joins a cluster.
#[derive(Clone, Copy, Debug)]
pub struct NoCluster;

impl MembershipView for NoCluster {
    fn info(&self) -> BoxFuture<'_, MembershipInfo> {
        Box::pin(std::future::ready(MembershipInfo::default()))
    }

    fn info_now(&self) -> Option<MembershipInfo> {
        Some(MembershipInfo::default())
    }

    fn cluster_state(&self) -> Option<Snapshot> {
        None
    }
}

/// Docker's message for a request that needs a cluster.
pub const NOT_A_MEMBER: &str = "This node is not part of a swarm";

#[must_use]
pub fn not_a_member() -> types::Fault {
    types::Fault::new(types::ErrorCode::FailedPrecondition, NOT_A_MEMBER)
}
