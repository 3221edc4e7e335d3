//! This node's guests: as the managers tell of them, beside what is attached here.
//!
//! Owns: reading them off the network map, and finding those that differ.
//! Does not know: how the managers are asked. Invariant: a node is told of every network that it
//! has a guest on, so the map shows whatever a crash or a late request left with the managers.

use std::collections::{BTreeMap, BTreeSet};

use datapath::AskedBy;
use types::{Attachment, EndpointPart, Guest, NetworkId, NetworkMapUpdate, NodeId, TaskId};

use crate::NodeNetwork;

/// Endpoints of this node that belong to no service, as far as the map is carried out.
#[derive(Debug, Default)]
pub(crate) struct ToldGuests {
    /// `None` until the managers have been heard.
    node: Option<NodeId>,
    index: u64,
    endpoints: BTreeMap<(NetworkId, TaskId), EndpointPart>,
}

impl ToldGuests {
    /// Takes an update in; `true` if somebody may wait for it.
    pub(crate) fn learn(&mut self, update: &NetworkMapUpdate) -> bool {
        if update.full {
            *self = Self::default();
        }
        self.index = update.index;
        self.node = update.own.as_ref().map(|own| own.node).or(self.node);
        self.endpoints.retain(|(network, _), _| !update.removed_networks.contains(network));
        for key in &update.removed_endpoints {
            self.endpoints.remove(key);
        }
        let own = update
            .endpoints
            .iter()
            .filter(|part| part.service.is_none() && Some(part.node) == self.node);
        self.endpoints.extend(own.map(|part| ((part.network, part.task), part.clone())));
        !self.endpoints.is_empty()
    }
}

impl NodeNetwork {
    /// Waits until data path and names know this version of a guest. The caller bounds the wait.
    pub async fn until_told(&self, guest: &Guest) {
        let is_told = |told: &ToldGuests| {
            told.index >= guest.version
                && guest.held().all(|one| told.endpoints.contains_key(&(one.network, guest.id)))
        };
        drop(self.guests.subscribe().wait_for(is_told).await);
    }

    /// Networks on which the managers have a guest.
    pub fn told_networks(&self, id: TaskId) -> Vec<NetworkId> {
        let told = self.guests.borrow();
        told.endpoints
            .keys()
            .filter(|(_, guest)| *guest == id)
            .map(|(network, _)| *network)
            .collect()
    }

    /// Guests that the managers have otherwise than they are attached here.
    pub fn stale_guests(&self) -> BTreeSet<TaskId> {
        let mut stale = BTreeSet::new();
        let told = self.guests.borrow();
        if told.node.is_none() {
            return stale;
        }
        let mut left: BTreeMap<_, _> = told.endpoints.iter().collect();
        for (id, container) in self.path.containers() {
            let Ok(id) = id.parse::<TaskId>() else { continue };
            for end in container.links.iter().filter(|end| end.asked_by == AskedBy::Managers) {
                let Some(network) = end.network else { continue };
                let held = Attachment { network, v4: end.v4, v6: end.v6 };
                let is_same = left.remove(&(network, id)).is_some_and(|part| {
                    held.grants(&Attachment { network, v4: part.v4, v6: part.v6 })
                        && part.names.iter().eq(container.names.iter().chain(&end.aliases))
                });
                stale.extend((container.standalone && !is_same).then_some(id));
            }
        }
        stale.extend(left.keys().map(|(_, id)| *id));
        stale
    }
}
