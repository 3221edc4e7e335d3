//! The options that an agent is built from, and the handle through which the daemon watches it.

use std::sync::Arc;

use base::{IdGenerator, Millis};
use interfaces::csi::CsiMounter;
use interfaces::images::ImageLinks;
use interfaces::network::PathLinks;
use interfaces::volumes::VolumeChannels;
use tokio::sync::{mpsc, watch};
use types::{NodeCondition, NodeDescription, NodeId, NodeRole};

use crate::db::TaskDb;
use crate::stored_map::MapFile;

/// Components and settings that an agent is built from.
pub struct AgentOptions<R, N, C, D> {
    pub node: NodeId,
    /// Host name, for tasks that start before a manager has named the node.
    pub hostname: String,
    pub runtime: R,
    pub network: N,
    pub clock: C,
    pub dialer: D,
    pub db: Arc<TaskDb>,
    /// If `None`, the network map is only kept in memory.
    pub map_file: Option<MapFile>,
    pub ids: IdGenerator,
    /// Addresses to try when the node's own record has none.
    pub managers: Vec<String>,
    /// Addresses that are always tried, because they stay valid when the managers' addresses
    /// change.
    pub stable_managers: Vec<String>,
    /// Where this node's manager would listen. It becomes a stable address on a promotion.
    pub own_address: Option<String>,
    /// The node's proxy is turned off, so the managers send it no routes or keys.
    pub declines_web: bool,
    pub description: watch::Receiver<NodeDescription>,
    /// Faults that this node has detected itself.
    pub conditions: watch::Receiver<Vec<NodeCondition>>,
    pub paths: PathLinks,
    /// Receives connection requests from managers. Requests that are not accepted get no reply.
    pub calls: mpsc::Sender<ManagerCall>,
    /// If `None`, images come only from registries.
    pub images: Option<ImageLinks>,
    /// If `None`, tasks with cluster volumes fail.
    pub csi: Option<Arc<dyn CsiMounter>>,
}

/// A manager's request for a connection, which it uses to reach this node's containers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManagerCall {
    /// Address that this node connects to.
    pub manager: String,
    /// Sent first on the connection.
    pub id: Vec<u8>,
    /// If set, the connection is relayed to another node.
    pub peer: Option<wire::v1::PeerCall>,
}

/// What the managers want of the node itself, as opposed to its tasks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeDirectives {
    pub role: Option<NodeRole>,
    pub renew_certificate: bool,
    /// Digest of the certificate authorities that the node should trust, in the format of its
    /// description. Empty if there is no requirement.
    pub trust: String,
    /// Set during a staged CA rotation. The node reports `trust` once it has followed the order.
    pub ca: Option<wire::v1::CaOrder>,
    pub managers: Vec<String>,
    /// A manager reported that this node was removed from the cluster.
    pub removed: bool,
    pub connected: bool,
    /// Set once every known manager has failed to give this node a session.
    pub outage: Option<Outage>,
    /// Address of the manager of the last session.
    pub leader: String,
    /// The managers have marked this node as ready, and may assign tasks to it.
    pub ready: bool,
    /// This node has seen a later state than the managers have, so it ignores their orders.
    pub is_ahead: bool,
    /// The managers have rejected this node, because the host at this address has its identity.
    pub original: Option<String>,
    /// The address of a rejected copy of this node, and when it was last reported.
    pub copy: Option<(String, Millis)>,
    /// All tasks have stopped after [`AgentHandle::halt`] was set.
    pub is_halted: bool,
    /// The cluster plugins that this node should have. `None` until a manager has sent the list.
    pub plugins: Option<Vec<types::ClusterPlugin>>,
    /// `None` until a manager has sent them.
    pub csi: Option<types::csi::CsiOrders>,
}

/// Why a node has no session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outage {
    pub tried: Vec<String>,
    pub last_error: String,
}

/// The daemon's handle to its agent.
#[derive(Clone, Debug)]
pub struct AgentHandle {
    pub directives: watch::Receiver<NodeDirectives>,
    pub volumes: VolumeChannels,
    /// Set it to stop all tasks for a shutdown of the host. The agent starts none afterwards.
    pub halt: watch::Sender<bool>,
    /// Send the addresses of the managers that have superseded this node's own. Unless the agent
    /// obeys a leader, it then follows them, whatever it has seen before.
    pub verified_managers: watch::Sender<Vec<String>>,
}

impl AgentHandle {
    pub(super) fn new(
        directives: watch::Receiver<NodeDirectives>,
        volumes: VolumeChannels,
    ) -> Self {
        let halt = watch::Sender::new(false);
        Self { directives, volumes, halt, verified_managers: watch::Sender::default() }
    }
}
