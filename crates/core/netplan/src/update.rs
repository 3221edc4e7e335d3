//! Applies an update of the managers' network map to a node's plan.
//!
//! A large update can be applied in two steps, so that the kernel gets its first routes while the
//! rest is still being planned. The result is the same as in one step.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use types::{
    NetworkDriver, NetworkId, NetworkMapUpdate, NetworkPart, PeerPart, ServiceId, ServicePart,
    TaskId,
};

use crate::network_map::{NetworkTable, as_increment};
use crate::overlay::{NetworkPlan, addresses, has_virtual_address};
use crate::planner::{LocalContainer, NamespaceChanges, NamespaceId, NetworkPlanner, Overlay};
use crate::state::{RouteKey, RouteTarget};
use crate::tunnel::{Membership, is_shared, memberships};

/// An update whose services and endpoints have not been applied yet.
#[derive(Debug)]
pub struct PendingUpdate<'a> {
    update: Cow<'a, NetworkMapUpdate>,
    renumbered: bool,
    all: NamespaceChanges,
}

impl PendingUpdate<'_> {
    /// Records that the namespace's changes so far have been applied.
    pub fn mark_applied(&mut self, scope: NamespaceId) {
        self.all.remove(&scope);
    }
}

/// See [`NetworkPlanner::finish_update`].
pub const ROUTES_AT_ONCE: usize = 4096;

impl NetworkPlanner {
    /// Applies an update in one step.
    pub fn update(&mut self, update: &NetworkMapUpdate) -> NamespaceChanges {
        let started = self.begin_update(update);
        self.finish_update(started, |_, _| {})
    }

    /// Applies everything except the update's services and endpoints, whether added or removed.
    /// This already decides whether each network is load-balanced.
    #[must_use = "services and endpoints are taken by finishing it"]
    pub fn begin_update<'a>(&mut self, update: &'a NetworkMapUpdate) -> PendingUpdate<'a> {
        let mut tables: BTreeMap<NetworkId, &NetworkTable> =
            self.overlays.iter().map(|(id, overlay)| (*id, &overlay.table)).collect();
        tables.extend(self.ingress.iter().map(|table| (table.part.id, table)));
        let update = as_increment(&tables, update);
        let mut all = NamespaceChanges::new();
        let before = self.own.as_ref().map(|own| own.number);
        if update.own.is_some() {
            self.own.clone_from(&update.own);
            self.guard_ports(&mut all);
        }
        let renumbered = self.own.as_ref().map(|own| own.number) != before;
        self.apply_removals(&update, &mut all);
        // This comes before the peers, so that a far one is never treated as near.
        if update.full || update.far.is_some() || renumbered {
            let kept = || if update.full { Default::default() } else { self.far.clone() };
            self.set_far(update.far.clone().unwrap_or_else(kept), &mut all);
        }
        for part in &update.networks {
            self.put_network(part, &mut all);
        }
        if renumbered {
            let parts: Vec<NetworkPart> = self.networks().chain(self.ingress()).cloned().collect();
            for part in parts {
                self.put_network(&part, &mut all);
            }
        }
        for part in &update.services {
            self.enable_balancing_for(part, &mut all);
        }
        for peer in &update.peers {
            self.put_peer(peer, &mut all);
        }
        if !(update.peers.is_empty() && update.removed_peers.is_empty()) {
            let changes = all.entry(NamespaceId::Mesh).or_default();
            self.mesh.set_return_routes(self.ingress.as_ref(), changes);
        }
        PendingUpdate { update, renumbered, all }
    }

    /// Applies the services and endpoints. Whenever a namespace has [`ROUTES_AT_ONCE`] new routes,
    /// `hand_over` may take them. The caller must install them in that order, and before the
    /// returned changes.
    pub fn finish_update(
        &mut self,
        started: PendingUpdate<'_>,
        hand_over: impl FnMut(NamespaceId, &mut Vec<(RouteKey, RouteTarget)>),
    ) -> NamespaceChanges {
        let PendingUpdate { update, renumbered, mut all } = started;
        let (services, tasks) = self.put_parts(&update, renumbered, &mut all, hand_over);
        // One service may take over what another one releases.
        for (network, service) in &services {
            self.withdraw(*network, *service, &mut all);
        }
        for (network, service) in services {
            self.rebalance(network, service, &mut all);
        }
        let own = self.own.as_ref().map(|own| own.number);
        for task in tasks {
            let changes = all.entry(NamespaceId::Mesh).or_default();
            self.mesh.open_targets(self.ingress.as_ref(), task, own, changes);
        }
        if touches_ports(&update) {
            self.update_ports(&mut all);
        }
        self.finalize(all)
    }

    /// Removes peers and networks. Their endpoints and services go with them.
    fn apply_removals(&mut self, update: &NetworkMapUpdate, all: &mut NamespaceChanges) {
        for id in &update.removed_networks {
            self.remove_network(*id, all);
        }
        for (network, node) in &update.removed_peers {
            let Some((scope, table, plan)) = self.network_mut(*network) else { continue };
            let Some(peer) = table.peers.remove(node) else { continue };
            let membership = Membership::of(table, &peer);
            plan.remove_peer(peer.number, all.entry(scope).or_default());
            if !is_shared(table, &membership) {
                self.disallow_peer(&membership, all);
            }
        }
    }

    fn remove_network(&mut self, id: NetworkId, all: &mut NamespaceChanges) {
        let table = match self.overlays.remove(&id) {
            Some(overlay) => {
                all.remove(&NamespaceId::Overlay(id));
                overlay.table
            }
            None if self.ingress.as_ref().is_some_and(|table| table.part.id == id) => {
                let Some(table) = self.ingress.take() else { return };
                self.leave_ingress(&table, all);
                table
            }
            None => return,
        };
        for peer in memberships(&table) {
            self.disallow_peer(&peer, all);
        }
        self.close_network(&table.part, all);
    }

    /// The mesh namespace outlives the ingress network, so each entry has to be removed separately.
    fn leave_ingress(&mut self, table: &NetworkTable, all: &mut NamespaceChanges) {
        let changes = all.entry(NamespaceId::Mesh).or_default();
        let empty = NetworkTable::new(table.part.clone());
        for service in table.services.keys() {
            self.mesh.withdraw(&empty, *service, changes);
        }
        for part in table.endpoints.values() {
            self.mesh.open_targets(None, part.task, None, changes);
            self.mesh.fabric.remove_remote(part, changes);
        }
        for peer in table.peers.values() {
            self.mesh.fabric.remove_peer(peer.number, changes);
        }
        self.mesh.fabric.remove_subnets(&table.part.subnets, changes);
        self.mesh.set_host_routes(&table.part.subnets, false, changes);
        self.mesh.fabric.leave(changes);
        self.mesh.fabric.set_far_device(None, changes);
        self.mesh.set_return_routes(None, changes);
    }

    pub(crate) fn put_network(&mut self, part: &NetworkPart, all: &mut NamespaceChanges) {
        if part.driver != NetworkDriver::Overlay {
            return;
        }
        let Some(own) = self.own.as_ref().map(|own| own.number) else { return };
        if part.ingress && self.ingress.as_ref().is_none_or(|table| table.part.id != part.id) {
            if let Some(before) = self.ingress.as_ref().map(|table| table.part.id) {
                self.remove_network(before, all);
            }
            self.ingress = Some(NetworkTable::new(part.clone()));
        } else if !part.ingress && !self.overlays.contains_key(&part.id) {
            let table = NetworkTable::new(part.clone());
            let plan = NetworkPlan::default();
            let overlay = Overlay { table, plan, vips: BTreeMap::new() };
            self.overlays.insert(part.id, overlay);
            self.reattach_containers(part.id, all);
        }
        let suspected = self.suspected.clone();
        let underlay_mtu = self.underlay_mtu;
        let far = self.far_numbers();
        let has_far_device = !far.is_empty() && !part.encrypted;
        let Some((scope, table, plan)) = self.network_mut(part.id) else { return };
        table.suspected = suspected;
        table.far = far;
        table.underlay_mtu = underlay_mtu;
        let earlier = memberships(table);
        let before = std::mem::replace(&mut table.part, part.clone());
        let peers = memberships(table);
        let changes = all.entry(scope).or_default();
        let gone: Vec<_> = before
            .subnets
            .iter()
            .filter(|subnet| !part.subnets.contains(subnet))
            .copied()
            .collect();
        plan.remove_subnets(&gone, changes);
        plan.add_base(part, own, changes);
        plan.set_far_device(has_far_device.then_some(own), changes);
        for (peer, to) in table.peers.values().zip(&peers) {
            plan.add_peer(to, table.mtu_towards(peer), changes);
        }
        if scope == NamespaceId::Mesh {
            self.mesh.set_host_routes(&gone, false, changes);
            self.mesh.set_host_routes(&part.subnets, true, changes);
            self.mesh.set_return_routes(self.ingress.as_ref(), changes);
        }
        if (before.vni, before.encrypted) != (part.vni, part.encrypted) {
            for peer in &earlier {
                self.disallow_peer(peer, all);
            }
            self.close_network(&before, all);
        }
        self.open_network(part, own, all);
        for peer in &peers {
            self.allow_peer(peer, all);
        }
    }

    /// A network is load-balanced from its first virtual IP on.
    fn enable_balancing_for(&mut self, part: &ServicePart, all: &mut NamespaceChanges) {
        let Some((scope, _, plan)) = self.network_mut(part.network) else { return };
        if !plan.is_balanced() && has_virtual_address(part) {
            plan.enable_balancing(all.entry(scope).or_default());
        }
    }

    /// Attaches the containers that arrived before their network did.
    fn reattach_containers(&mut self, network: NetworkId, all: &mut NamespaceChanges) {
        let containers: Vec<LocalContainer> = self.containers.values().cloned().collect();
        for end in containers.iter().flat_map(|container| &container.links) {
            if end.network == Some(network) {
                self.add_to_mesh(end, false, all);
            }
        }
    }

    fn put_peer(&mut self, peer: &PeerPart, all: &mut NamespaceChanges) {
        let Some((scope, table, plan)) = self.network_mut(peer.network) else { return };
        let changes = all.entry(scope).or_default();
        let before = table.peers.insert(peer.node, peer.clone());
        if let Some(before) = before.as_ref().filter(|before| before.number != peer.number) {
            plan.remove_peer(before.number, changes);
        }
        let membership = Membership::of(table, peer);
        plan.add_peer(&membership, table.mtu_towards(peer), changes);
        let before = before.map(|before| Membership::of(table, &before));
        if let Some(before) = before.filter(|before| !is_shared(table, before)) {
            self.disallow_peer(&before, all);
        }
        self.allow_peer(&membership, all);
    }

    /// Applies services and endpoints, and updates their routes at once. Returns the services to
    /// rebalance, and the ingress tasks that may have changed.
    fn put_parts(
        &mut self,
        update: &NetworkMapUpdate,
        renumbered: bool,
        all: &mut NamespaceChanges,
        mut hand_over: impl FnMut(NamespaceId, &mut Vec<(RouteKey, RouteTarget)>),
    ) -> (BTreeSet<(NetworkId, ServiceId)>, BTreeSet<TaskId>) {
        let mut services: BTreeSet<(NetworkId, ServiceId)> = BTreeSet::new();
        let mut tasks = BTreeSet::new();
        let mut departed = Vec::new();
        let ingress = self.ingress().map(|part| part.id);
        for (network, task) in &update.removed_endpoints {
            let Some((scope, table, plan)) = self.network_mut(*network) else { continue };
            let Some(gone) = table.remove_endpoint(*task) else { continue };
            plan.remove_remote(&gone, all.entry(scope).or_default());
            if gone.serving {
                departed.extend(addresses(gone.v4, gone.v6).map(|a| (scope, a)));
            }
            services.extend(gone.service.map(|service| (*network, service)));
            tasks.extend((Some(*network) == ingress).then_some(*task));
            self.note_removed(scope, &gone, update.closed_endpoints.contains(&(*network, *task)));
        }
        for key in &update.removed_services {
            let Some((_, table, _)) = self.network_mut(key.0) else { continue };
            table.services.remove(&key.1);
            services.insert(*key);
        }
        for part in &update.services {
            let Some((_, table, _)) = self.network_mut(part.network) else { continue };
            table.services.insert(part.service, part.clone());
            services.insert((part.network, part.service));
        }
        self.release_old_addresses(update, all);
        for part in &update.endpoints {
            let Some((scope, table, plan)) = self.network_mut(part.network) else { continue };
            let changes = all.entry(scope).or_default();
            let before = table.put_endpoint(part.clone());
            if let Some(before) = &before {
                if before.serving && !part.serving {
                    departed.extend(addresses(before.v4, before.v6).map(|a| (scope, a)));
                }
                services.extend(before.service.map(|service| (part.network, service)));
            }
            plan.add_remote(part, changes);
            if changes.routes.len() >= ROUTES_AT_ONCE {
                hand_over(scope, &mut changes.routes);
            }
            services.extend(part.service.map(|service| (part.network, service)));
            tasks.extend((Some(part.network) == ingress).then_some(part.task));
            if table.is_lost(part) {
                self.mark_lost(scope, part);
            }
            if let Some(before) = &before {
                self.note_replaced(scope, before, part);
            }
        }
        self.departed.extend(departed);
        if let Some(table) = &self.ingress {
            let id = table.part.id;
            let touched = services.iter().filter(|(network, _)| *network == id);
            tasks.extend(touched.flat_map(|(_, s)| table.endpoints_of(*s).map(|part| part.task)));
            if renumbered {
                tasks.extend(table.endpoints.keys());
            }
        }
        (services, tasks)
    }

    /// Endpoints whose addresses have changed release the old ones before other endpoints take
    /// them.
    fn release_old_addresses(&mut self, update: &NetworkMapUpdate, all: &mut NamespaceChanges) {
        for part in &update.endpoints {
            let Some((scope, table, plan)) = self.network_mut(part.network) else { continue };
            if let Some(before) = table.endpoints.get(&part.task)
                && (before.v4, before.v6, before.number) != (part.v4, part.v6, part.number)
            {
                plan.remove_remote(before, all.entry(scope).or_default());
            }
        }
    }

    /// Removes the addresses and ports that a service no longer has.
    fn withdraw(&mut self, network: NetworkId, service: ServiceId, all: &mut NamespaceChanges) {
        if let Some(overlay) = self.overlays.get_mut(&network) {
            let Overlay { table, plan, vips } = overlay;
            let Some(before) = vips.get(&service) else { return };
            let changes = all.entry(NamespaceId::Overlay(network)).or_default();
            plan.withdraw_service(table, service, before, changes);
        } else if let Some(table) = self.ingress.as_ref().filter(|t| t.part.id == network) {
            self.mesh.withdraw(table, service, all.entry(NamespaceId::Mesh).or_default());
        }
    }

    pub(crate) fn rebalance(
        &mut self,
        network: NetworkId,
        service: ServiceId,
        all: &mut NamespaceChanges,
    ) {
        if let Some(overlay) = self.overlays.get_mut(&network) {
            let Overlay { table, plan, vips } = overlay;
            let changes = all.entry(NamespaceId::Overlay(network)).or_default();
            let now = plan.balance_service(table, service, changes);
            match now.is_empty() {
                true => vips.remove(&service),
                false => vips.insert(service, now),
            };
        } else if let Some(table) = self.ingress.as_ref().filter(|t| t.part.id == network) {
            self.mesh.publish(table, service, all.entry(NamespaceId::Mesh).or_default());
        }
    }
}

/// Returns `true` if the update may change the published ports or the addresses of nodes.
fn touches_ports(update: &NetworkMapUpdate) -> bool {
    !(update.far.is_none()
        && update.services.is_empty()
        && update.removed_services.is_empty()
        && update.peers.is_empty()
        && update.removed_peers.is_empty()
        && update.networks.is_empty()
        && update.removed_networks.is_empty())
}

#[cfg(test)]
mod tests;
