//! Tracks which nodes are on which networks, and publishes them as each other's peers.
//!
//! A node is on the ingress network, and on the networks of its tasks. Two nodes without tasks on
//! the ingress network never exchange traffic, so in a large cluster they don't learn of each
//! other.

use std::collections::{BTreeMap, BTreeSet};

use slices::{EncodedPart, Item};
use state::Snapshot;
use types::{NetworkId, NodeId, limits};

use crate::slice_table::{Feed, Place};
use crate::{NetworkMap, Urgency, parts};

/// An allocated network, and the nodes on it.
#[derive(Debug, Default)]
pub(crate) struct Network {
    pub(crate) mtu: u32,
    /// Each node has its own instance, so there are no peers, services or remote endpoints.
    pub(crate) is_per_node: bool,
    /// A member has no place until its address is known.
    pub(crate) members: BTreeMap<NodeId, Option<Place>>,
    /// The number of endpoints on each member that has any.
    pub(crate) endpoints_on: BTreeMap<NodeId, u32>,
}

impl Network {
    pub(crate) fn is_full_mesh(&self) -> bool {
        self.members.len() <= limits::FULL_MESH_NODES_MAX
    }

    pub(crate) fn needs_idle_peers(&self, node: NodeId) -> bool {
        self.is_full_mesh() || self.endpoints_on.contains_key(&node)
    }
}

impl NetworkMap {
    pub(crate) fn join(&mut self, view: &Snapshot, id: NetworkId, node: NodeId) {
        let Some(network) = self.networks.get_mut(&id) else { return };
        if self.memberships.entry(node).or_default().insert(id) {
            let was_full_mesh = network.is_full_mesh();
            network.members.insert(node, None);
            self.note_membership_change(id, node, was_full_mesh);
        }
        self.refresh_peer(view, id, node);
    }

    pub(crate) fn leave(&mut self, id: NetworkId, node: NodeId) {
        let Some(network) = self.networks.get_mut(&id) else { return };
        let was_full_mesh = network.is_full_mesh();
        let Some(place) = network.members.remove(&node) else { return };
        if let Some(place) = place {
            self.table.put(place, node.0, None);
        }
        self.forget_membership(id, node);
        self.note_membership_change(id, node, was_full_mesh);
    }

    pub(crate) fn forget_membership(&mut self, id: NetworkId, node: NodeId) {
        if let Some(networks) = self.memberships.get_mut(&node) {
            networks.remove(&id);
        }
        if self.memberships.get(&node).is_some_and(BTreeSet::is_empty) {
            self.memberships.remove(&node);
        }
    }

    fn note_membership_change(&mut self, id: NetworkId, node: NodeId, was_full_mesh: bool) {
        self.mark_nodes([node], Urgency::Routine);
        if let Some(network) = self.networks.get(&id)
            && network.is_full_mesh() != was_full_mesh
        {
            self.mark_nodes(Vec::from_iter(network.members.keys().copied()), Urgency::Routine);
        }
    }

    /// Counts a new endpoint. A node joins a network with its first one.
    pub(crate) fn add_endpoint(&mut self, view: &Snapshot, id: NetworkId, node: NodeId) {
        let Some(network) = self.networks.get_mut(&id) else { return };
        let count = network.endpoints_on.entry(node).or_default();
        *count += 1;
        if *count == 1 {
            // It may already be a member, and only now need the idle peers.
            self.mark_nodes([node], Urgency::Routine);
            self.join(view, id, node);
        }
    }

    /// Counts a removed endpoint. A node leaves a network with its last one.
    pub(crate) fn remove_endpoint(&mut self, view: &Snapshot, id: NetworkId, node: NodeId) {
        let Some(network) = self.networks.get_mut(&id) else { return };
        let Some(count) = network.endpoints_on.get_mut(&node) else { return };
        *count -= 1;
        if *count > 0 {
            return;
        }

        network.endpoints_on.remove(&node);
        self.mark_nodes([node], Urgency::Urgent);
        match self.ingress == Some(id) && self.numbers.contains_key(&node) {
            true => self.refresh_peer(view, id, node),
            false => self.leave(id, node),
        }
    }

    pub(crate) fn refresh_peer(&mut self, view: &Snapshot, id: NetworkId, node: NodeId) {
        let Some(network) = self.networks.get_mut(&id).filter(|it| !it.is_per_node) else { return };
        let Some(known) = network.members.get_mut(&node) else { return };
        let part = parts::peer(view, id, node, network.mtu);
        let is_idle = !network.endpoints_on.contains_key(&node);
        let feed = if is_idle { Feed::IdlePeers(id) } else { Feed::Network(id) };
        let place = part.as_ref().map(|part| Place { feed, item: Item::peers(part.number) });

        // A peer that moves to another feed is no change for the nodes that have both.
        let old = std::mem::replace(known, place);
        if let Some(old) = old.filter(|old| Some(*old) != place) {
            let is_move = place.is_some_and(|new| new.item == old.item);
            let urgency = if is_move { Urgency::Routine } else { Urgency::Urgent };
            self.table.put_with(old, node.0, None, |_| urgency);
        }
        if let Some((place, part)) = place.zip(part) {
            let urgency = |usual| if part.encryption.is_some() { Urgency::Urgent } else { usual };
            self.table.put_with(place, node.0, Some(EncodedPart::peer(&part)), urgency);
        }
    }
}
