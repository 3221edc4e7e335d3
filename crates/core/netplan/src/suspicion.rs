//! Keeps new connections away from peers that do not answer probes.
//!
//! A service is never left without a task that takes connections. Lifting the suspicion restores
//! exactly the previous state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use types::{EndpointPart, NetworkId, NetworkMapUpdate, ServiceId};

use crate::network_map::NetworkTable;
use crate::overlay::addresses;
use crate::planner::{NamespaceChanges, NamespaceId, NetworkPlanner};
use crate::probes::{AllPeers, NetworkPeers, PeerTransport, ProbePeer};
use crate::tunnel::Membership;

impl NetworkPlanner {
    /// Keeps new connections away from exactly these paths. The returned update lists
    /// the tasks whose availability changed, for the DNS server.
    pub fn set_suspected(
        &mut self,
        suspected: BTreeSet<PeerTransport>,
    ) -> (NamespaceChanges, NetworkMapUpdate) {
        let mut all = NamespaceChanges::new();
        let mut update = NetworkMapUpdate::default();
        let changed: BTreeSet<PeerTransport> =
            self.suspected.symmetric_difference(&suspected).copied().collect();
        if changed.is_empty() {
            return (all, update);
        }
        self.suspected.clone_from(&suspected);
        let mut services: Vec<(NetworkId, ServiceId)> = Vec::new();
        let mut departed = Vec::new();
        let mut lost = Vec::new();
        for (scope, table) in self.tables_mut() {
            let touched: BTreeSet<ServiceId> = table
                .endpoints
                .values()
                .filter(|part| changed.contains(&table.transport_to(part)))
                .filter_map(|part| part.service)
                .collect();
            let before: Vec<EndpointPart> =
                touched.iter().flat_map(|service| table.effective_endpoints(*service)).collect();
            table.suspected.clone_from(&suspected);
            let affected =
                table.endpoints.values().filter(|part| changed.contains(&table.transport_to(part)));
            lost.extend(affected.filter(|it| table.is_lost(it)).map(|it| (scope, it.clone())));
            let now = touched.iter().flat_map(|service| table.effective_endpoints(*service));
            for (before, now) in before.into_iter().zip(now).filter(|(before, now)| before != now) {
                if before.serving {
                    departed.extend(addresses(now.v4, now.v6).map(|address| (scope, address)));
                }
                update.endpoints.push(now);
            }
            services.extend(touched.into_iter().map(|service| (table.part.id, service)));
        }
        self.departed.extend(departed);
        lost.iter().for_each(|(scope, part)| self.mark_lost(*scope, part));
        for (network, service) in services {
            self.rebalance(network, service, &mut all);
        }
        (self.finalize(all), update)
    }

    /// Returns the tasks on suspected nodes, with whether they still take new connections.
    #[must_use]
    pub fn suspected_endpoints(&self) -> Vec<EndpointPart> {
        let mut all = Vec::new();
        for (_, table) in self.tables().filter(|_| !self.suspected.is_empty()) {
            let suspects = table.endpoints.values().filter(|it| table.is_suspected(it));
            for service in suspects.filter_map(|it| it.service).collect::<BTreeSet<_>>() {
                let judged = table.effective_endpoints(service).into_iter();
                all.extend(judged.filter(|it| table.is_suspected(it)));
            }
        }
        all
    }

    /// Returns the peers of all networks, for the path monitor. Networks that are not in `touched`
    /// are taken from `before`.
    #[must_use]
    pub fn peers(&self, before: &AllPeers, touched: impl Fn(NetworkId) -> bool) -> AllPeers {
        let mut all = BTreeMap::new();
        for (scope, table) in self.tables() {
            if let Some(known) = before.get(&scope).filter(|_| !touched(table.part.id)) {
                all.insert(scope, Arc::clone(known));
                continue;
            }
            let peer = |part: &types::PeerPart| {
                let membership = Membership::of(table, part);
                ProbePeer {
                    node: part.node,
                    mtu: match table.mtu_towards(part) {
                        0 => table.part.mtu,
                        mtu => mtu.min(table.part.mtu),
                    },
                    uses_far_device: membership.uses_far_device(),
                    is_far: membership.is_far,
                    // Every node is on the routing mesh, but only its tasks bring it onto an
                    // overlay. A tunnel needs traffic to keep its keys fresh.
                    is_in_use: scope != NamespaceId::Mesh
                        || table.part.encrypted
                        || table.hosts.contains_key(&part.number),
                }
            };
            let peers = NetworkPeers {
                network: table.part.id,
                mtu: table.part.mtu,
                is_encrypted: table.part.encrypted,
                peers: table.peers.values().map(|part| (part.number, peer(part))).collect(),
            };
            all.insert(scope, Arc::new(peers));
        }
        all
    }

    /// Returns the routing mesh's network if, since the last call, a node has got its first task
    /// there or lost its last.
    pub fn take_changed_mesh(&mut self) -> Option<NetworkId> {
        let table = self.ingress.as_mut()?;
        std::mem::take(&mut table.hosts_changed).then_some(table.part.id)
    }

    pub(crate) fn tables(&self) -> impl Iterator<Item = (NamespaceId, &NetworkTable)> {
        let overlays =
            self.overlays.iter().map(|(id, overlay)| (NamespaceId::Overlay(*id), &overlay.table));
        overlays.chain(self.ingress.iter().map(|table| (NamespaceId::Mesh, table)))
    }

    pub(crate) fn tables_mut(&mut self) -> impl Iterator<Item = (NamespaceId, &mut NetworkTable)> {
        let overlays = self
            .overlays
            .iter_mut()
            .map(|(id, overlay)| (NamespaceId::Overlay(*id), &mut overlay.table));
        overlays.chain(self.ingress.iter_mut().map(|table| (NamespaceId::Mesh, table)))
    }
}

#[cfg(test)]
mod tests;
