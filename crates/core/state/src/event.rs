//! What an applied change touched.
//!
//! Owns: the closed list of events. Invariant: an event says where to look, never what is there.

use types::{DataId, NetworkId, NodeId, ServiceId, TaskId};

/// Something changed: look at it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Event {
    Cluster,
    Node(NodeId),
    Service(ServiceId),
    /// A network or what was given to it; not that addresses of it were given out.
    Network(NetworkId),
    /// A secret or config.
    Data(DataId),
    /// A standalone container on networks of the cluster.
    Guest(TaskId),
    /// The table of shared images.
    Images,
    /// A volume, once for each service that mounts it.
    Volume(Option<ServiceId>),
    /// A task, with its service and its node (for a removed one: as they were).
    Task {
        task: TaskId,
        service: ServiceId,
        node: Option<NodeId>,
    },
}
