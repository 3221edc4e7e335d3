//! Maintains the network indexes, and quarantines addresses and ports when they are freed.
//!
//! After each `reindex_*` call, the indexes equal what rebuilding them from the tables would give.

use std::net::IpAddr;
use std::sync::Arc;

use base::Timestamp;
use ipnet::IpNet;
use types::{
    Attachment, ConditionCode, ExternalEndpoint, Network, NetworkDriver, NetworkId, Node, NodeId,
    Service, Task, TaskId, TaskState, limits,
};

use crate::index::rekey;
use crate::networks::NetworkTables;
use crate::{AddressOwner, Quarantined};

impl NetworkTables {
    /// Adds or replaces a network. The caller indexes its name and its VNI.
    pub(crate) fn store_network(&mut self, network: Network) {
        let new = Arc::new(network);
        let old = self.networks.insert(new.id, Arc::clone(&new));
        self.reindex_network(new.id, old.as_deref(), Some(&new));
    }

    pub(crate) fn remove_network(&mut self, id: NetworkId) {
        let old = self.networks.remove(&id);
        self.reindex_network(id, old.as_deref(), None);
    }

    fn reindex_network(&mut self, id: NetworkId, old: Option<&Network>, new: Option<&Network>) {
        let vni = |network: &Network| Some((network.spec.vni()?, id));
        rekey(&mut self.requested_vnis, old.and_then(vni), new.and_then(vni));

        let waits = |network: &Network| {
            (network.spec.driver == NetworkDriver::Overlay && !network.is_allocated()).then_some(id)
        };
        rekey(&mut self.unallocated, old.and_then(waits), new.and_then(waits));

        let nets =
            |network: Option<&Network>| Vec::from_iter(network.into_iter().flat_map(nets_of));
        self.subnets.replace(id.0, &nets(old), &nets(new));
    }

    /// Replaces the index entries of `old` with those of `new`.
    pub(crate) fn reindex_service(&mut self, old: Option<&Service>, new: Option<&Service>) {
        let same_spec = matches!((old, new), (Some(a), Some(b)) if Arc::ptr_eq(&a.spec, &b.spec));
        if let Some(service) = old {
            if !same_spec {
                self.index_requested(service, false);
            }
            self.index_allocated(service, false);
        }
        if let Some(service) = new {
            if !same_spec {
                self.index_requested(service, true);
            }
            self.index_allocated(service, true);
        }
    }

    /// Adds or removes the index entries of the networks, fixed addresses and ports that a
    /// service's spec asks for.
    fn index_requested(&mut self, service: &Service, add: bool) {
        let spec = &service.spec;
        let id = service.id;
        let ingress = self.ingress.filter(|_| spec.needs_ingress());
        for network in spec.networks().map(|(network, _)| network).chain(ingress) {
            match add {
                true => drop(self.users.insert((network, id))),
                false => drop(self.users.remove(&(network, id))),
            }
        }
        for (network, item) in spec.networks() {
            for address in item.addresses.iter().chain(&item.vips) {
                match add {
                    true => drop(self.fixed.insert((network, *address), id)),
                    false => drop(self.fixed.remove(&(network, *address))),
                }
            }
        }
        for port in spec.ports().iter().filter(|port| port.published != 0) {
            let key = (port.protocol, port.published, port.mode, id);
            match add {
                true => drop(self.requested_ports.insert(key)),
                false => drop(self.requested_ports.remove(&key)),
            }
        }
    }

    /// Adds or removes the index entries of the addresses and mesh ports that a service was given.
    fn index_allocated(&mut self, service: &Service, add: bool) {
        for (network, address) in service.virtual_addresses().flat_map(addresses_of) {
            self.index_owner(network, address, AddressOwner::Service(service.id), add);
        }
        for port in service.endpoint.iter().flat_map(|endpoint| endpoint.mesh_ports()) {
            let key = (port.protocol, port.published);
            match add {
                true => drop(self.mesh_ports.insert(key, service.id)),
                false => drop(self.mesh_ports.remove(&key)),
            }
        }
    }

    fn index_owner(
        &mut self,
        network: NetworkId,
        address: IpAddr,
        standby: AddressOwner,
        add: bool,
    ) {
        match add {
            true => drop(self.owners.insert((network, address), standby)),
            false => drop(self.owners.remove(&(network, address))),
        }
    }

    /// Updates the entries for a task's addresses and its node's presence.
    pub(crate) fn reindex_task(&mut self, old: Option<&Task>, new: Option<&Task>) {
        let none = |task: Option<&Task>| task.is_none_or(|task| task.network.is_none());
        if none(old) && none(new) {
            return;
        }
        let same = |a: &Task, b: &Task| {
            a.network == b.network
                && a.node == b.node
                && a.status.state.is_terminal() == b.status.state.is_terminal()
        };
        if matches!((old, new), (Some(a), Some(b)) if same(a, b)) {
            return;
        }
        old.into_iter().for_each(|task| self.index_task(task, false));
        new.into_iter().for_each(|task| self.index_task(task, true));
    }

    fn index_task(&mut self, task: &Task, add: bool) {
        self.index_attachments(task.id, task.node, task.held_network(), add);
    }

    fn index_attachments<'a>(
        &mut self,
        id: TaskId,
        node: Option<NodeId>,
        held: impl Iterator<Item = &'a Attachment>,
        add: bool,
    ) {
        for item in held {
            for (network, address) in addresses_of(item) {
                self.index_owner(network, address, AddressOwner::Task(id), add);
            }
            let fresh = match add {
                true => self.attached.insert((item.network, id)).is_none(),
                false => self.attached.remove(&(item.network, id)).is_some(),
            };
            if let (Some(node), true) = (node, fresh) {
                self.count_present(item.network, node, add);
            }
        }
    }

    /// Adds an external endpoint to the table and all indexes, or removes it.
    pub(crate) fn index_external_endpoint(&mut self, endpoint: &Arc<ExternalEndpoint>, add: bool) {
        if add {
            self.external.insert(endpoint.id, Arc::clone(endpoint));
            self.external_by_node.insert((endpoint.node, endpoint.id));
        } else {
            self.external.remove(&endpoint.id);
            self.external_by_node.remove(&(endpoint.node, endpoint.id));
        }
        self.index_attachments(endpoint.id, Some(endpoint.node), endpoint.attachments(), add);
    }

    fn count_present(&mut self, network: NetworkId, node: NodeId, add: bool) {
        let key = (network, node);
        let count = self.present.get(&key).copied().unwrap_or(0);
        let count = if add { count.saturating_add(1) } else { count.saturating_sub(1) };
        match count {
            0 => drop(self.present.remove(&key)),
            count => drop(self.present.insert(key, count)),
        }
    }

    /// Quarantines the addresses that `old` had and `new` doesn't.
    pub(crate) fn quarantine_freed_by_task(
        &mut self,
        now: Timestamp,
        old: &Task,
        new: Option<&Task>,
    ) {
        if old.network.is_none() || new.is_some_and(|new| new.status.state <= TaskState::Running) {
            return;
        }
        for (network, address) in old.held_network().flat_map(addresses_of) {
            self.start_quarantine(now, Quarantined::Address(network, address));
        }
    }

    /// Quarantines the addresses and ports that `old` had and `new` doesn't.
    pub(crate) fn quarantine_freed_by_service(
        &mut self,
        now: Timestamp,
        old: &Service,
        new: Option<&Service>,
    ) {
        let kept = |network, address| {
            let mut held =
                new.into_iter().flat_map(Service::virtual_addresses).flat_map(addresses_of);
            held.any(|other| other == (network, address))
        };
        for (network, address) in old.virtual_addresses().flat_map(addresses_of) {
            if !kept(network, address) {
                self.start_quarantine(now, Quarantined::Address(network, address));
            }
        }
        for port in old.endpoint.iter().flat_map(|endpoint| endpoint.mesh_ports()) {
            let mut ports = new.and_then(|new| new.endpoint.as_ref()).into_iter();
            let same = |other: &types::PortSpec| {
                (other.protocol, other.published) == (port.protocol, port.published)
            };
            let kept = ports.any(|endpoint| endpoint.mesh_ports().any(same));
            let dynamic = (limits::MESH_PORT_MIN..=limits::MESH_PORT_MAX).contains(&port.published);
            if dynamic && !kept {
                self.start_quarantine(now, Quarantined::Port(port.protocol, port.published));
            }
        }
    }

    /// Tracks which nodes are behind with their network map.
    pub(crate) fn reindex_node(&mut self, id: NodeId, new: Option<&Node>) {
        let behind =
            |node: &Node| !node.is_lost() && node.status.has(ConditionCode::DataPathBehind);
        match new.is_some_and(behind) {
            true => drop(self.behind.insert(id)),
            false => drop(self.behind.remove(&id)),
        }
    }

    /// Quarantines something that was just freed, and drops expired entries.
    pub(crate) fn start_quarantine(&mut self, now: Timestamp, what: Quarantined) {
        while let Some((until, past)) = self.quarantine_by_expiry.get_min().copied()
            && until <= now
            && self.behind.is_empty()
        {
            self.quarantine_by_expiry.remove(&(until, past));
            self.quarantine.remove(&past);
        }
        self.quarantine_until(what, now + limits::QUARANTINE_PERIOD);
    }

    pub(crate) fn quarantine_until(&mut self, what: Quarantined, until: Timestamp) {
        if let Some(before) = self.quarantine.insert(what, until) {
            self.quarantine_by_expiry.remove(&(before, what));
        }
        self.quarantine_by_expiry.insert((until, what));
    }

    /// Called when it gets a new owner.
    pub(crate) fn end_quarantine(&mut self, what: Quarantined) {
        if let Some(until) = self.quarantine.remove(&what) {
            self.quarantine_by_expiry.remove(&(until, what));
        }
    }
}

/// The subnets that a network has or has requested.
pub(crate) fn nets_of(network: &Network) -> impl Iterator<Item = IpNet> {
    let given = network.subnets.iter().map(|subnet| subnet.net);
    given.chain(network.spec.ipam.iter().filter_map(|pool| pool.subnet))
}

fn addresses_of(item: &Attachment) -> impl Iterator<Item = (NetworkId, IpAddr)> + use<> {
    let network = item.network;
    let item = *item;
    item.v4.map(IpAddr::V4).into_iter().chain(item.v6.map(IpAddr::V6)).map(move |at| (network, at))
}
