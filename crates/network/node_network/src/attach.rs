//! Connects containers to networks on a user's request, asking the managers where necessary.
//!
//! [`NodeNetwork`] changes the data path and DNS of this node only. An address on a cluster network
//! has to come from the leader first, and [`NetworkAttacher`] puts those two steps in order.

mod external_endpoints;
mod ports;
mod standalone;
mod tasks;

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::BoxFuture;
use interfaces::membership::{MembershipView, NoCluster, not_a_member};
use interfaces::{KeyedLocks, SharedIds};
use tokio::sync::Mutex;
use types::{Attachment, ExternalEndpoint, Fault, NetworkId, TaskId};

use crate::{NodeNetwork, TargetNetwork};

/// The calls to the leader that networking needs. Each one fails outside a cluster.
pub trait NetworkManagers: MembershipView {
    /// Finds a cluster network by name, ID or ID prefix.
    fn find_network<'a>(
        &'a self,
        reference: &'a str,
    ) -> BoxFuture<'a, Result<TargetNetwork, Fault>>;

    /// Allocates addresses for a task of this node. `wanted` has any that the user asked for.
    fn connect_task<'a>(
        &'a self,
        task: TaskId,
        network: &'a str,
        wanted: Attachment,
        aliases: Vec<String>,
    ) -> BoxFuture<'a, Result<Attachment, Fault>>;

    fn disconnect_task(&self, task: TaskId, network: NetworkId)
    -> BoxFuture<'_, Result<(), Fault>>;

    /// Puts a standalone container on exactly the given networks, and returns its addresses.
    fn set_external_endpoint(
        &self,
        endpoint: ExternalEndpoint,
    ) -> BoxFuture<'_, Result<ExternalEndpoint, Fault>>;
}

impl NetworkManagers for NoCluster {
    fn find_network<'a>(&'a self, _: &'a str) -> BoxFuture<'a, Result<TargetNetwork, Fault>> {
        Box::pin(std::future::ready(Err(not_a_member())))
    }

    fn connect_task<'a>(
        &'a self,
        _: TaskId,
        _: &'a str,
        _: Attachment,
        _: Vec<String>,
    ) -> BoxFuture<'a, Result<Attachment, Fault>> {
        Box::pin(std::future::ready(Err(not_a_member())))
    }

    fn disconnect_task(&self, _: TaskId, _: NetworkId) -> BoxFuture<'_, Result<(), Fault>> {
        Box::pin(std::future::ready(Err(not_a_member())))
    }

    fn set_external_endpoint(
        &self,
        _: ExternalEndpoint,
    ) -> BoxFuture<'_, Result<ExternalEndpoint, Fault>> {
        Box::pin(std::future::ready(Err(not_a_member())))
    }
}

/// Attaches standalone containers, build steps and running tasks to local and cluster networks.
pub struct NetworkAttacher {
    network: NodeNetwork,
    managers: Arc<dyn NetworkManagers>,
    ids: SharedIds,
    /// One lock for each standalone container that is being changed.
    locks: KeyedLocks,
    /// Allows one address request at a time. Concurrent ones would be offered the same address.
    allocation_lock: Mutex<()>,
    /// The containers on cluster networks that have restarted, until the managers know. The other
    /// nodes then reset the connections that the last run has left open.
    restarted: parking_lot::Mutex<BTreeSet<TaskId>>,
}

impl NetworkAttacher {
    #[must_use]
    pub fn new(network: NodeNetwork, managers: Arc<dyn NetworkManagers>, ids: SharedIds) -> Self {
        let locks = KeyedLocks::default();
        let restarted = parking_lot::Mutex::default();
        Self { network, managers, ids, locks, allocation_lock: Mutex::default(), restarted }
    }

    #[must_use]
    pub fn network(&self) -> &NodeNetwork {
        &self.network
    }

    /// Returns `true` if no standalone container is being attached or detached right now.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.locks.is_idle()
    }
}
