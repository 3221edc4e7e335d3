//! Decides which ports a node publishes, for the mesh and for single containers, and where each one
//! leads.
//!
//! Two containers never hold conflicting ports. The caller reports which ports other processes of
//! the host hold.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use types::{PortBinding, PortProtocol};

use crate::element_keys::KeyBuilder;
use crate::mesh::{bindings_of, is_all_addresses, is_routable, mesh_endpoint, mesh_ports};
use crate::overlay::Frontend;
use crate::planner::{
    HostPortPlan, LocalContainer, LocalLink, NamespaceChanges, NamespaceId, NetworkPlanner,
};
use crate::publications::{PortOwner, Publication};
use crate::set;
use crate::state::{DesiredState, ElementValue, Elements, StateChanges};

impl NetworkPlanner {
    /// Returns `true` if the port conflicts with one that the node already has, or with one in
    /// `besides`.
    #[must_use]
    pub fn is_taken(&self, port: &HostPortPlan, besides: &[HostPortPlan]) -> bool {
        let own = &self.node_addresses;
        let of = |port: &HostPortPlan| bindings_of(port.protocol, port.published, &port.host, own);
        let besides: Vec<PortBinding> = besides.iter().flat_map(of).collect();
        let all = || self.requested.iter().chain(&besides);
        of(port).iter().any(|wanted| all().any(|other| wanted.conflicts_with(other)))
    }

    /// Returns the name of the service that publishes a port on this node, through the mesh or in
    /// host mode.
    #[must_use]
    pub fn service_on(&self, binding: &PortBinding) -> Option<&str> {
        let conflicts =
            |it: &Publication<'_>| self.conflicts_with(binding, it.protocol, it.published, it.host);
        self.publications().filter(conflicts).find_map(|port| match port.owner {
            PortOwner::Service(name) => Some(name),
            PortOwner::Container(_) => None,
        })
    }

    /// Returns the UDP ports that the host forwards, and whether each leads to a container.
    #[must_use]
    pub fn forwarded_udp_ports(&self) -> BTreeMap<PortBinding, bool> {
        let protocol = PortProtocol::Udp;
        let forwarded = self.host.bindings.difference(&self.unavailable);
        let mut udp = forwarded.filter(|binding| binding.protocol == protocol).peekable();
        if udp.peek().is_none() {
            return BTreeMap::new();
        }

        let held = self.containers.values().flat_map(|container| &container.host_ports);
        let held: BTreeSet<u16> =
            held.filter(|port| port.protocol == protocol).map(|port| port.published).collect();
        let is_served = |port: u16| {
            held.contains(&port)
                || self.mesh.fabric.balancers.has_backends(Frontend::Port(false, protocol, port))
        };
        udp.map(|binding| (*binding, is_served(binding.port))).collect()
    }

    /// Returns the container that has a port of this node to itself.
    #[must_use]
    pub fn container_on(&self, binding: &PortBinding) -> Option<&LocalContainer> {
        self.containers.values().find(|container| {
            container
                .host_ports
                .iter()
                .any(|p| self.conflicts_with(binding, p.protocol, p.published, &p.host))
        })
    }

    fn conflicts_with(
        &self,
        binding: &PortBinding,
        protocol: PortProtocol,
        port: u16,
        host: &str,
    ) -> bool {
        bindings_of(protocol, port, host, &self.node_addresses)
            .iter()
            .any(|item| item.conflicts_with(binding))
    }

    /// Returns the ports that the mesh would publish if a local container did not already have
    /// them. The managers do not know which ports nodes have chosen when they assign one to a
    /// service.
    #[must_use]
    pub fn contested(&self) -> BTreeSet<PortBinding> {
        let own = &self.node_addresses;
        let all = self.containers.values().flat_map(|container| &container.host_ports);
        let bindings = all.flat_map(|p| bindings_of(p.protocol, p.published, &p.host, own));
        let singles: BTreeSet<PortBinding> = bindings.collect();
        let numbers: BTreeSet<_> = singles.iter().map(|item| (item.protocol, item.port)).collect();
        let published: Vec<PortBinding> = self
            .ingress
            .iter()
            .flat_map(mesh_ports)
            .filter(|port| numbers.contains(&(port.protocol, port.published)))
            .flat_map(|port| bindings_of(port.protocol, port.published, &port.host, own))
            .collect();
        let meets =
            |single: &PortBinding| published.iter().any(|other| single.conflicts_with(other));
        singles.into_iter().filter(meets).collect()
    }

    /// A container that connects to its own published port arrives from its bridge address. The
    /// mesh must masquerade that address, or the container would drop the packet as spoofed.
    pub(crate) fn set_hairpin(
        &mut self,
        container: &LocalContainer,
        present: bool,
        all: &mut NamespaceChanges,
    ) {
        let Some(mesh) = mesh_endpoint(container).filter(|_| container.standalone) else { return };
        let wanted = &mut self.mesh.fabric.desired;
        let edits = &mut all.entry(NamespaceId::Mesh).or_default().edits;
        let ends = container.links.iter().filter(|end| end.network.is_some());
        for from in ends.flat_map(LocalLink::addresses) {
            let Some(to) = mesh.address_like(from) else { continue };
            let set = if from.is_ipv4() { set::SELF4 } else { set::SELF6 };
            let key = KeyBuilder::new().address(from).address(to).finish();
            match present {
                true => wanted.put(set, key, ElementValue::Member, edits),
                false => wanted.delete(set, key, edits),
            }
        }
    }

    /// Returns the ports that local containers may only find at some of this node's addresses. At
    /// another node's address, the same port number may lead elsewhere.
    fn ports_on_own_addresses(&self) -> BTreeSet<PortBinding> {
        let own = &self.node_addresses;
        let published = self.ingress.iter().flat_map(mesh_ports);
        let mut bindings: BTreeSet<PortBinding> = published
            .filter(|port| !is_all_addresses(&port.host))
            .flat_map(|port| bindings_of(port.protocol, port.published, &port.host, own))
            .collect();

        let is_routed = |address: &&IpAddr| is_routable(**address);
        for port in self.containers.values().flat_map(LocalContainer::wildcard_mesh_ports) {
            bindings.extend(own.values().flatten().filter(is_routed).map(|address| PortBinding {
                protocol: port.protocol,
                port: port.published,
                address: Some(*address),
            }));
        }
        bindings
    }

    /// Updates the state that depends on the ports and addresses of all containers and services.
    pub(crate) fn update_ports(&mut self, all: &mut NamespaceChanges) {
        let narrow = self.ports_on_own_addresses();
        let mut requested = BTreeSet::new();
        let mut bindings = BTreeSet::new();
        let mut held = BTreeMap::new();
        let mut bridged = BTreeMap::new();
        for port in self.publications() {
            requested.extend(self.requested_bindings(port.protocol, port.published, port.host));
            let bound = self.remaining_bindings(&port);
            if let Some(end) = port.bridge() {
                let to = (end.addresses().collect(), port.target);
                bridged.extend(bound.iter().map(|binding| (*binding, to.clone())));
            } else if let Some(end) =
                port.container.and_then(mesh_endpoint).filter(|_| !is_all_addresses(port.host))
            {
                held.extend(bound.iter().filter_map(|binding| {
                    let to = end.address_like(binding.address?)?;
                    Some((*binding, (to, port.target)))
                }));
            }
            bindings.extend(bound);
        }
        self.requested = requested;
        let changes = all.entry(NamespaceId::Host).or_default();
        let addresses = held.keys().filter_map(|binding| binding.address).collect();
        self.host.assign_aliases(&addresses, changes);
        self.restrict_ports(changes);
        let mut not_for_mesh = self.unavailable.clone();
        not_for_mesh.extend(bridged.keys());
        self.host.publish(bindings, &held.keys().copied().collect(), &not_for_mesh, changes);
        bridged.retain(|binding, _| !self.unavailable.contains(binding));
        forward_to_bridges(&bridged, &mut self.host.wanted, changes);
        let host = &self.host;
        let held = held.into_iter().map(|(binding, (to, target))| {
            (binding, binding.address.and_then(|address| host.alias(address)), to, target)
        });
        let changes = all.entry(NamespaceId::Mesh).or_default();
        self.mesh.set_host_ports(held, changes);
        self.mesh.set_bound_ports(&narrow, changes);
        // Another site's private address is somebody else's here.
        let peers = self.ingress.iter().flat_map(|table| {
            table.peers.values().filter(|peer| !table.far.contains(&peer.number))
        });
        let own = self.node_addresses.values().flatten().copied();
        self.mesh.set_node_addresses(peers, own, all.entry(NamespaceId::Mesh).or_default());
        self.guard_bridges(all);
    }
}

/// Fills the host's maps from published ports to containers on bridges. If a container has no IPv6
/// address, IPv6 clients reach netd, which forwards them over IPv4.
fn forward_to_bridges(
    ports: &BTreeMap<PortBinding, (Vec<IpAddr>, u16)>,
    wanted: &mut DesiredState,
    changes: &mut StateChanges,
) {
    let sets = [
        set::BRIDGED4,
        set::BRIDGED6,
        set::BRIDGED_AT4,
        set::BRIDGED_AT6,
        set::DIRECT4,
        set::DIRECT6,
    ];
    let mut maps = BTreeMap::from(sets.map(|set| (set, Elements::new())));
    for (binding, (addresses, target)) in ports {
        for &to in addresses {
            if binding.address.is_none() {
                let direct = if to.is_ipv4() { set::DIRECT4 } else { set::DIRECT6 };
                let key = KeyBuilder::new().address(to).protocol(binding.protocol).port(*target);
                maps.entry(direct).or_default().insert(key.finish(), ElementValue::Member);
            }
            let (set, key) = match (binding.address, to) {
                (None, IpAddr::V4(_)) => (set::BRIDGED4, KeyBuilder::new()),
                (None, IpAddr::V6(_)) => (set::BRIDGED6, KeyBuilder::new()),
                (Some(at @ IpAddr::V4(_)), IpAddr::V4(_)) => {
                    (set::BRIDGED_AT4, KeyBuilder::new().address(at))
                }
                (Some(at @ IpAddr::V6(_)), IpAddr::V6(_)) if !at.is_loopback() => {
                    (set::BRIDGED_AT6, KeyBuilder::new().address(at))
                }
                (Some(_), _) => continue,
            };
            let key = key.protocol(binding.protocol).port(binding.port).finish();
            let value = KeyBuilder::new().address(to).port(*target).finish();
            maps.entry(set).or_default().insert(key, ElementValue::Bytes(value));
        }
    }
    for (set, elements) in maps {
        wanted.sync(set, elements, &mut changes.edits);
    }
}
