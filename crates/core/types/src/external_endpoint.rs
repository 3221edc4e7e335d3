//! The managers' record of a standalone container that is attached to cluster networks.
//!
//! The container itself is known only to its node. An external endpoint is on at least one network,
//! and its ID never equals a task's.

use crate::{Attachment, NetworkConnection, NetworkId, NodeId, TaskId};

/// The addresses and DNS names of a standalone container on cluster networks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExternalEndpoint {
    pub id: TaskId,
    pub node: NodeId,
    /// Raft index of the last change.
    pub version: u64,
    /// Names on all of its networks; the first one is the container's.
    pub names: Vec<String>,
    pub connections: Vec<NetworkConnection>,
}

impl ExternalEndpoint {
    #[must_use]
    pub fn name(&self) -> &str {
        self.names.first().map_or("", String::as_str)
    }

    #[must_use]
    pub fn connection(&self, network: NetworkId) -> Option<&NetworkConnection> {
        self.connections.iter().find(|item| item.attachment.network == network)
    }

    pub fn attachments(&self) -> impl Iterator<Item = &Attachment> {
        self.connections.iter().map(|item| &item.attachment)
    }
}

/// `true` if DNS can serve this container name. Docker allows more than DNS does, such as
/// underscores and long labels.
#[must_use]
pub fn is_valid_endpoint_name(name: &str) -> bool {
    (1..=255).contains(&name.len()) && !name.chars().any(|c| c.is_whitespace() || c.is_control())
}
