//! The table of external endpoints: standalone containers on attachable networks.
//!
//! An endpoint's node and networks always exist, and its addresses are owned like a task's.

use std::sync::Arc;

use types::{
    ErrorCode, Fault, Guest, Network, NetworkId, NodeId, TaskId, is_servable_name, limits,
};

use crate::apply::network::{Cursors, check_apart, conflict};
use crate::apply::{Stamp, missing};
use crate::{Event, Refusal, Resting, Snapshot};

/// The first format level that supports external endpoints.
const GUESTS_LEVEL: u32 = 3;

impl Snapshot {
    #[must_use]
    pub fn guest(&self, id: TaskId) -> Option<&Arc<Guest>> {
        self.net.guests.get(&id)
    }

    pub fn guests(&self) -> impl Iterator<Item = &Arc<Guest>> {
        self.net.guests.values()
    }

    pub fn guests_on_node(&self, node: NodeId) -> impl Iterator<Item = &Arc<Guest>> {
        let range = (node, TaskId::MIN)..=(node, TaskId::MAX);
        self.net.guests_by_node.range(range).filter_map(|(_, id)| self.guest(*id))
    }

    pub fn guests_on_network(&self, network: NetworkId) -> impl Iterator<Item = &Arc<Guest>> {
        let range = (network, TaskId::MIN)..=(network, TaskId::MAX);
        self.net.attached.range(range).filter_map(|(_, id)| self.guest(*id))
    }

    /// Checks everything but the addresses. Call this before proposing, because an older manager
    /// stops at such an entry even if it is rejected.
    pub fn check_guest(&self, guest: &Guest) -> Result<(), Refusal> {
        let refuse = |code, message: String| Err(Refusal::Invalid(Fault::new(code, message)));
        if self.format_level() < GUESTS_LEVEL {
            let message = "standalone containers can join networks of the cluster once all \
                           managers are upgraded";
            return refuse(ErrorCode::FailedPrecondition, message.to_owned());
        }
        let (id, node, known) = (guest.id, guest.node, self.guest(guest.id));
        self.node(node).ok_or_else(|| missing("node", &node))?;
        if self.task(id).is_some() || known.is_some_and(|known| known.node != node) {
            let message = format!("{id} is no standalone container of node {node}");
            return refuse(ErrorCode::PermissionDenied, message);
        }
        let names = guest.names.iter().chain(guest.connections.iter().flat_map(|one| &one.aliases));
        let guests = self.guests_on_node(node).count() + usize::from(known.is_none());
        for (what, count, max) in [
            ("guests of a node", guests, limits::GUESTS_PER_NODE_MAX),
            ("names of a container", names.clone().count(), limits::NAMES_PER_CONTAINER_MAX),
            ("networks of a container", guest.held().count(), limits::NETWORKS_PER_CONTAINER_MAX),
        ] {
            if count > max {
                return Err(Refusal::Full { what, max });
            }
        }
        if let Some(name) = names.into_iter().find(|name| !is_servable_name(name)) {
            return refuse(ErrorCode::Invalid, format!("{name:?} is no name for a container"));
        }
        let mut others: Vec<&Network> = Vec::new();
        for one in guest.held() {
            let network =
                self.network(one.network).ok_or_else(|| missing("network", &one.network))?;
            let name = &network.spec.name;
            if !network.spec.attachable {
                let message = format!("network {name} not manually attachable");
                return refuse(ErrorCode::PermissionDenied, message);
            }
            if others.iter().any(|other| other.id == network.id) {
                return refuse(ErrorCode::Invalid, format!("network {name} is named twice"));
            }
            check_apart(network, others.iter().copied())?;
            others.push(network);
        }
        Ok(())
    }

    pub(crate) fn set_guest(
        &mut self,
        stamp: Stamp,
        guest: &Guest,
        events: &mut Vec<Event>,
    ) -> Result<(), Refusal> {
        self.check_guest(guest)?;
        self.remove_guest(stamp, guest.id, events);
        if guest.connections.is_empty() {
            return Ok(());
        }
        let mut cursors = Cursors::new();
        for one in guest.held() {
            self.check_attachment(guest.id, one, &mut cursors)?;
        }
        self.move_cursors(&cursors);
        self.net.index_guest(&Arc::new(Guest { version: stamp.index, ..guest.clone() }), true);
        events.push(Event::Guest(guest.id));
        Ok(())
    }

    fn remove_guest(&mut self, stamp: Stamp, id: TaskId, events: &mut Vec<Event>) {
        let Some(guest) = self.guest(id).cloned() else { return };
        self.net.index_guest(&guest, false);
        for one in guest.held() {
            for address in one.addresses() {
                self.net.rest_now(stamp.time, Resting::Address(one.network, address));
            }
        }
        events.push(Event::Guest(id));
    }

    pub(crate) fn remove_guests_of(&mut self, stamp: Stamp, node: NodeId, events: &mut Vec<Event>) {
        for id in self.guests_on_node(node).map(|guest| guest.id).collect::<Vec<_>>() {
            self.remove_guest(stamp, id, events);
        }
    }

    /// Detaches the endpoints of lost nodes from a network that is being removed. Any other
    /// endpoint blocks the removal.
    pub(crate) fn evict_guests(
        &mut self,
        stamp: Stamp,
        network: &Network,
        events: &mut Vec<Event>,
    ) -> Result<(), Refusal> {
        for guest in self.guests_on_network(network.id).cloned().collect::<Vec<_>>() {
            if !self.node(guest.node).is_some_and(|node| node.is_lost()) {
                let (name, container, node) =
                    (&network.spec.name, guest.name(), self.node_name(guest.node));
                let message =
                    format!("network {name} is in use by container {container} on node {node}");
                return Err(conflict("", message));
            }
            let mut rest = Guest::clone(&guest);
            rest.connections.retain(|one| one.attachment.network != network.id);
            self.set_guest(stamp, &rest, events)?;
        }
        Ok(())
    }
}
