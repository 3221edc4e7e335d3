//! Compares this node's external endpoints in the network map with the containers that are attached
//! here.
//!
//! A node receives every network on which it has an external endpoint. The map therefore reveals
//! whatever a crash or a late request has left with the managers.

use std::collections::{BTreeMap, BTreeSet};

use datapath::AttachedBy;
use types::{
    Attachment, EndpointPart, ExternalEndpoint, NetworkId, NetworkMapUpdate, NodeId, TaskId,
};

use crate::NodeNetwork;

/// This node's endpoints that belong to no service, as of the last applied update.
#[derive(Debug, Default)]
pub(crate) struct KnownExternalEndpoints {
    /// `None` until the node has a network map.
    node: Option<NodeId>,
    index: u64,
    endpoints: BTreeMap<(NetworkId, TaskId), EndpointPart>,
}

impl KnownExternalEndpoints {
    /// Applies an update, and returns `true` if someone may be waiting for it.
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
    /// Waits until the data path and DNS know this version of an external endpoint. The caller sets
    /// the timeout.
    pub async fn wait_for_endpoint(&self, external: &ExternalEndpoint) {
        let is_told = |reported: &KnownExternalEndpoints| {
            reported.index >= external.version
                && external
                    .attachments()
                    .all(|item| reported.endpoints.contains_key(&(item.network, external.id)))
        };
        drop(self.external_endpoints.subscribe().wait_for(is_told).await);
    }

    /// Returns the networks on which the managers have this external endpoint.
    pub fn recorded_networks(&self, id: TaskId) -> Vec<NetworkId> {
        let reported = self.external_endpoints.borrow();
        reported
            .endpoints
            .keys()
            .filter(|(_, external)| *external == id)
            .map(|(network, _)| *network)
            .collect()
    }

    /// Returns the external endpoints whose record differs from what is attached here.
    pub fn stale_external_endpoints(&self) -> BTreeSet<TaskId> {
        let mut stale = BTreeSet::new();
        let reported = self.external_endpoints.borrow();
        if reported.node.is_none() {
            return stale;
        }
        let mut left: BTreeMap<_, _> = reported.endpoints.iter().collect();
        for (id, container) in self.path.containers() {
            let Ok(id) = id.parse::<TaskId>() else { continue };
            for end in container.links.iter().filter(|end| end.asked_by == AttachedBy::Managers) {
                let Some(network) = end.network else { continue };
                let held = Attachment { network, v4: end.v4, v6: end.v6 };
                let is_same = left.remove(&(network, id)).is_some_and(|part| {
                    held.satisfies(&Attachment { network, v4: part.v4, v6: part.v6 })
                        && part.names.iter().eq(container.names.iter().chain(&end.aliases))
                });
                stale.extend((container.standalone && !is_same).then_some(id));
            }
        }
        stale.extend(left.keys().map(|(_, id)| *id));
        stale
    }
}
