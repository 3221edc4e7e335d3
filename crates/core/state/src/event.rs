//! The events that applying a change emits. An event names the object that changed, but carries
//! none of its data.

use types::{NetworkId, NodeId, SecretOrConfigId, ServiceId, TaskId};

/// Names an object that has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StateEvent {
    Cluster,
    Node(NodeId),
    Service(ServiceId),
    /// A network or its own allocations, but not the addresses allocated on it.
    Network(NetworkId),
    SecretOrConfig(SecretOrConfigId),
    /// A standalone container on networks of the cluster.
    ExternalEndpoint(TaskId),
    /// The table of shared images.
    Images,
    /// The table of tokens, certificates and followed tags.
    Records,
    /// A volume, once for each service that mounts it.
    Volume(Option<ServiceId>),
    /// A task, with its service and its node (for a removed one: as they were).
    Task {
        task: TaskId,
        service: ServiceId,
        node: Option<NodeId>,
    },
}
