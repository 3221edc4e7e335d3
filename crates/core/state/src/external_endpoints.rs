//! The table of external endpoints: standalone containers on attachable networks.
//!
//! An endpoint's node and networks always exist, and its addresses are owned like a task's.

use std::sync::Arc;

use types::replay::Gate;
use types::{
    ErrorCode, ExternalEndpoint, Fault, Network, NetworkId, NodeId, TaskId, is_valid_endpoint_name,
    limits,
};

use crate::apply::conflicts::network_in_use;
use crate::apply::network::{Cursors, check_no_overlap};
use crate::apply::{EntryStamp, missing};
use crate::{ApplyError, Quarantined, Snapshot, StateEvent};

impl Snapshot {
    #[must_use]
    pub fn external_endpoint(&self, id: TaskId) -> Option<&Arc<ExternalEndpoint>> {
        self.net.external.get(&id)
    }

    pub fn external_endpoints(&self) -> impl Iterator<Item = &Arc<ExternalEndpoint>> {
        self.net.external.values()
    }

    pub fn external_endpoints_on_node(
        &self,
        node: NodeId,
    ) -> impl Iterator<Item = &Arc<ExternalEndpoint>> {
        let range = (node, TaskId::MIN)..=(node, TaskId::MAX);
        self.net.external_by_node.range(range).filter_map(|(_, id)| self.external_endpoint(*id))
    }

    pub fn external_endpoints_on_network(
        &self,
        network: NetworkId,
    ) -> impl Iterator<Item = &Arc<ExternalEndpoint>> {
        let range = (network, TaskId::MIN)..=(network, TaskId::MAX);
        self.net.attached.range(range).filter_map(|(_, id)| self.external_endpoint(*id))
    }

    /// Checks everything but the addresses. Call this before proposing, because an older manager
    /// stops at such an entry even if it is rejected.
    pub fn check_external_endpoint(&self, endpoint: &ExternalEndpoint) -> Result<(), ApplyError> {
        let refuse = |code, message: String| Err(ApplyError::Invalid(Fault::new(code, message)));
        if !self.follows(Gate::ExternalEndpoints) {
            let message =
                "standalone containers can join cluster networks once all managers are upgraded";
            return refuse(ErrorCode::FailedPrecondition, message.to_owned());
        }
        let id = endpoint.id;
        let node = endpoint.node;
        let known = self.external_endpoint(endpoint.id);
        self.node(node).ok_or_else(|| missing("node", &node))?;
        if self.task(id).is_some() || known.is_some_and(|known| known.node != node) {
            let message = format!("{id} is not a standalone container on node {node}");
            return refuse(ErrorCode::PermissionDenied, message);
        }
        let names =
            endpoint.names.iter().chain(endpoint.connections.iter().flat_map(|item| &item.aliases));
        let endpoints =
            self.external_endpoints_on_node(node).count() + usize::from(known.is_none());
        for (what, count, max) in [
            ("external endpoints per node", endpoints, limits::EXTERNAL_ENDPOINTS_PER_NODE_MAX),
            ("names per container", names.clone().count(), limits::NAMES_PER_CONTAINER_MAX),
            (
                "networks per container",
                endpoint.attachments().count(),
                limits::NETWORKS_PER_CONTAINER_MAX,
            ),
        ] {
            if count > max {
                return Err(ApplyError::Full { what, max });
            }
        }
        if let Some(name) = names.into_iter().find(|name| !is_valid_endpoint_name(name)) {
            return refuse(ErrorCode::Invalid, format!("{name:?} is not a valid container name"));
        }
        let mut others: Vec<&Network> = Vec::new();
        for item in endpoint.attachments() {
            let network =
                self.network(item.network).ok_or_else(|| missing("network", &item.network))?;
            let name = &network.spec.name;
            if !network.spec.attachable {
                let message = format!("network {name} not manually attachable");
                return refuse(ErrorCode::PermissionDenied, message);
            }
            if others.iter().any(|other| other.id == network.id) {
                return refuse(ErrorCode::Invalid, format!("network {name} is specified twice"));
            }
            check_no_overlap(network, others.iter().copied())?;
            others.push(network);
        }
        Ok(())
    }

    pub(crate) fn set_external_endpoint(
        &mut self,
        stamp: EntryStamp,
        endpoint: &ExternalEndpoint,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        self.check_external_endpoint(endpoint)?;
        self.remove_external_endpoint(stamp, endpoint.id, events);
        if endpoint.connections.is_empty() {
            return Ok(());
        }
        let mut cursors = Cursors::new();
        for item in endpoint.attachments() {
            self.check_attachment(endpoint.id, item, &mut cursors)?;
        }
        self.move_cursors(&cursors);
        self.net.index_external_endpoint(
            &Arc::new(ExternalEndpoint { version: stamp.index, ..endpoint.clone() }),
            true,
        );
        events.push(StateEvent::ExternalEndpoint(endpoint.id));
        Ok(())
    }

    fn remove_external_endpoint(
        &mut self,
        stamp: EntryStamp,
        id: TaskId,
        events: &mut Vec<StateEvent>,
    ) {
        let Some(endpoint) = self.external_endpoint(id).cloned() else { return };
        self.net.index_external_endpoint(&endpoint, false);
        for item in endpoint.attachments() {
            for address in item.addresses() {
                self.net.start_quarantine(stamp.time, Quarantined::Address(item.network, address));
            }
        }
        events.push(StateEvent::ExternalEndpoint(id));
    }

    pub(crate) fn remove_external_endpoints_of(
        &mut self,
        stamp: EntryStamp,
        node: NodeId,
        events: &mut Vec<StateEvent>,
    ) {
        for id in
            self.external_endpoints_on_node(node).map(|endpoint| endpoint.id).collect::<Vec<_>>()
        {
            self.remove_external_endpoint(stamp, id, events);
        }
    }

    /// Detaches the endpoints of lost nodes from a network that is being removed. Any other
    /// endpoint blocks the removal.
    pub(crate) fn evict_external_endpoints(
        &mut self,
        stamp: EntryStamp,
        network: &Network,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        for endpoint in self.external_endpoints_on_network(network.id).cloned().collect::<Vec<_>>()
        {
            if !self.node(endpoint.node).is_some_and(|node| node.is_lost()) {
                let name = &network.spec.name;
                let container = endpoint.name();
                let node = self.node_name(endpoint.node);
                let message =
                    format!("network {name} is in use by container {container} on node {node}");
                return Err(network_in_use(message));
            }
            let mut rest = ExternalEndpoint::clone(&endpoint);
            rest.connections.retain(|item| item.attachment.network != network.id);
            self.set_external_endpoint(stamp, &rest, events)?;
        }
        Ok(())
    }
}
