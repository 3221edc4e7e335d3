//! The options that an agent is built from, and the handle through which the daemon watches it.

use std::sync::Arc;

use base::IdGenerator;
use tokio::sync::{mpsc, watch};
use types::{NodeCondition, NodeDescription, NodeId, NodeRole};

use super::PathLinks;
use crate::db::TaskDb;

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
    pub ids: IdGenerator,
    /// Addresses to try when the node's own record has none.
    pub managers: Vec<String>,
    pub description: watch::Receiver<NodeDescription>,
    /// Faults of this node that it has found by itself.
    pub conditions: watch::Receiver<Vec<NodeCondition>>,
    pub paths: PathLinks,
    /// Managers that ask for a connection; one that nobody takes is left unanswered.
    pub calls: mpsc::Sender<ManagerCall>,
    /// `None`: images come from registries only.
    pub images: Option<crate::ImageLinks>,
}

/// A manager's request for a connection, over which it will ask about this node's containers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManagerCall {
    /// Its address, to which this node opens a connection.
    pub manager: String,
    /// Said first on that connection.
    pub id: Vec<u8>,
    /// The connection leads on to another node.
    pub peer: Option<wire::v1::PeerCall>,
}

/// What the managers want of the node itself, as opposed to its tasks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeDirectives {
    pub role: Option<NodeRole>,
    pub renew_certificate: bool,
    /// Digest of the authorities that the node should trust, in the form that its description has;
    /// empty: nothing is asked.
    pub trust: String,
    pub managers: Vec<String>,
    /// A manager said that this node was removed from the cluster.
    pub removed: bool,
    pub connected: bool,
    /// Address of the manager that the last session was with.
    pub leader: String,
    /// The managers have noted that this node is there, and may give it tasks.
    pub ready: bool,
}

/// How the daemon talks to its agent.
#[derive(Clone, Debug)]
pub struct AgentHandle {
    pub directives: watch::Receiver<NodeDirectives>,
    pub volumes: crate::VolumeChannels,
}
