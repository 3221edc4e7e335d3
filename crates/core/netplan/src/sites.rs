//! Moves peers between the host's VXLAN and the tunnel when they become near or far.
//!
//! A far peer's packets go through a VXLAN device whose underlay is the tunnel namespace, so they
//! can't leave the host unencrypted, whatever else is missing.

use std::collections::BTreeSet;

use types::NetworkId;
use types::site::FarMap;

use crate::planner::{NamespaceChanges, NamespaceId, NetworkPlanner};
use crate::tunnel::memberships;

impl NetworkPlanner {
    /// Returns the tunnel between sites, if this node has one.
    #[must_use]
    pub fn far(&self) -> Option<&FarMap> {
        Some(&self.far).filter(|map| !map.peers.is_empty())
    }

    /// Returns `true` if unencrypted networks need their device for other sites.
    #[must_use]
    pub fn has_far_peers(&self) -> bool {
        self.far.peers.iter().any(|peer| peer.is_far)
    }

    /// The addresses of the host's interfaces.
    pub fn host_addresses(&self) -> impl Iterator<Item = std::net::IpAddr> {
        self.node_addresses.values().flatten().copied()
    }

    pub(crate) fn far_numbers(&self) -> BTreeSet<u32> {
        self.far.peers.iter().filter(|peer| peer.is_far).map(|peer| peer.number).collect()
    }

    pub(crate) fn set_far(&mut self, map: FarMap, all: &mut NamespaceChanges) {
        self.far = map;
        let far = self.far_numbers();
        let own = self.own.as_ref().map(|own| own.number).filter(|_| self.far().is_some());
        self.tunnel.set_far(own, far.clone(), all.entry(NamespaceId::Tunnel).or_default());
        let networks: Vec<NetworkId> =
            self.networks().chain(self.ingress()).map(|it| it.id).collect();
        for network in networks {
            let Some((_, table, _)) = self.network_mut(network) else { continue };
            if table.far == far {
                continue;
            }
            let earlier = memberships(table);
            table.far.clone_from(&far);
            let part = table.part.clone();
            // Several near peers can have one address, so those that stay are allowed again below.
            for peer in earlier.iter().filter(|it| it.is_far != far.contains(&it.number)) {
                self.disallow_peer(peer, all);
            }
            self.put_network(&part, all);
        }
    }
}
