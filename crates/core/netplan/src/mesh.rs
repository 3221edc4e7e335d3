//! Plans a node's routing mesh: published ports, outbound traffic of containers, and the host's
//! nftables table.
//!
//! The host forwards a port to the mesh namespace if it is published and not taken by another
//! process. Whether a task answers on it is decided inside the mesh.

mod subnets;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use types::port_access::address_of_host;
use types::{
    EndpointPart, PeerPart, PortBinding, PortPart, PortProtocol, PublishMode, ServiceId, TaskId,
};

pub(crate) use self::subnets::ALIASES_MAX;
pub use self::subnets::MeshSubnets;
use self::subnets::{ALIAS_PREFIX_V4, ALIAS_PREFIX_V6};
use crate::element_keys::{ElementBytes, KeyBuilder};
use crate::network_map::NetworkTable;
use crate::node_addresses::{HOST_MAC, MESH_MAC, RETURN_HOP, RETURN_MAC};
use crate::overlay::{Frontend, MAIN_TABLE, NetworkPlan, addresses, host_net, serving};
use crate::planner::{LocalContainer, LocalLink};
use crate::state::{DesiredState, ElementValue, Elements, RouteKey, RouteTarget, StateChanges};
use crate::{link, set};

/// A published port.
type Port = (PortProtocol, u16);

/// The desired state of the mesh namespace.
#[derive(Clone, Debug)]
pub(crate) struct MeshPlan {
    pub(crate) fabric: NetworkPlan,
    links: MeshSubnets,
    /// Ports published by each service.
    published: BTreeMap<ServiceId, BTreeSet<Port>>,
    /// The node's ports that each lead to a single container.
    host_ports: BTreeSet<Port>,
    /// Addresses and ports that other nodes may reach at each task of this node.
    targets: BTreeMap<TaskId, BTreeSet<(IpAddr, PortProtocol, u16)>>,
}

impl MeshPlan {
    pub(crate) fn new(links: MeshSubnets) -> Self {
        let mut mesh = Self {
            fabric: NetworkPlan::with_balancing(),
            links,
            published: BTreeMap::new(),
            host_ports: BTreeSet::new(),
            targets: BTreeMap::new(),
        };
        let wanted = &mut mesh.fabric.desired;
        let none = &mut StateChanges::default();
        let pairs: [(IpAddr, IpAddr, IpNet); 2] = [
            (links.mesh_v4().into(), links.host_v4().into(), links.v4.into()),
            (links.mesh_v6().into(), links.host_v6().into(), links.v6.into()),
        ];
        for (own, host, net) in pairs {
            wanted.set_address(link::UP, up_net(own), true, none);
            wanted.set_neighbour(link::UP, host, Some(HOST_MAC), none);
            let everything = if own.is_ipv4() { DEFAULT_V4 } else { DEFAULT_V6 };
            let key = RouteKey { table: MAIN_TABLE, net: everything };
            wanted.set_route(key, Some(RouteTarget::via(link::UP, host)), none);
            let key = RouteKey { table: MAIN_TABLE, net: net.trunc() };
            wanted.set_route(key, Some(RouteTarget::UNREACHABLE), none);
        }
        // This lets the host send from loopback to the aliases of its addresses.
        for v6 in [false, true] {
            let host = pairs[usize::from(v6)].1;
            if let Some(own) = links.alias(0, v6) {
                let key = RouteKey { table: MAIN_TABLE, net: host_net(own) };
                wanted.set_route(key, Some(RouteTarget::via(link::UP, host)), none);
            }
        }
        for gateway in [links.gateway_v4().into(), links.gateway_v6().into()] {
            wanted.set_address(link::LOOPBACK, host_net(gateway), true, none);
        }
        mesh
    }

    /// Returns the addresses that the host forwards published ports to.
    pub(crate) fn addresses(&self) -> [IpAddr; 2] {
        [self.links.mesh_v4().into(), self.links.mesh_v6().into()]
    }

    /// Sets the routes for replies to traffic from near and from far nodes.
    pub(crate) fn set_return_routes(
        &mut self,
        ingress: Option<&NetworkTable>,
        changes: &mut StateChanges,
    ) {
        let far = ingress.filter(|it| !it.far.is_empty() && !it.part.encrypted);

        let wanted = &mut self.fabric.desired;
        for (device, table, network) in
            [(link::VXLAN, RETURN_TABLE, ingress), (link::FAR_VXLAN, FAR_RETURN_TABLE, far)]
        {
            for net in [DEFAULT_V4, DEFAULT_V6] {
                let mtu = network
                    .map(|it| if device == link::VXLAN { it.return_mtu(net.addr()) } else { 0 });
                let to = mtu.map(|mtu| RouteTarget { mtu, ..RouteTarget::via(device, RETURN_HOP) });
                wanted.set_route(RouteKey { table, net }, to, changes);
            }
            wanted.set_neighbour(device, RETURN_HOP.into(), network.map(|_| RETURN_MAC), changes);
        }
    }

    /// Sets the routes to outside hosts that use the same addresses as the ingress network.
    pub(crate) fn set_host_routes(
        &mut self,
        subnets: &[(IpNet, IpAddr)],
        present: bool,
        changes: &mut StateChanges,
    ) {
        for (net, _) in subnets {
            let to = match net {
                IpNet::V4(_) => RouteTarget::via(link::UP, self.links.host_v4()),
                IpNet::V6(_) => RouteTarget::via(link::UP, self.links.host_v6()),
            };
            let key = RouteKey { table: HOST_TABLE, net: net.trunc() };
            self.fabric.desired.set_route(key, present.then_some(to), changes);
        }
    }

    /// Removes the ports that a service no longer publishes.
    pub(crate) fn withdraw(
        &mut self,
        table: &NetworkTable,
        service: ServiceId,
        changes: &mut StateChanges,
    ) {
        let Some(before) = self.published.remove(&service) else { return };
        let now: BTreeSet<Port> = published_by(table, service).map(number_of_port).collect();
        for port in before.difference(&now) {
            self.forward_if_free(*port, |_| BTreeSet::new(), changes);
        }
        if !now.is_empty() {
            self.published.insert(service, now);
        }
    }

    /// Balances a service's published ports over its serving tasks. Call `withdraw` first.
    pub(crate) fn publish(
        &mut self,
        table: &NetworkTable,
        service: ServiceId,
        changes: &mut StateChanges,
    ) {
        let mut now = BTreeSet::new();
        for port in published_by(table, service) {
            now.insert(number_of_port(port));
            let backends = |v6| {
                serving(table, service, v6)
                    .map(|(task, address)| (address, task.target_of(port)))
                    .collect()
            };
            self.forward_if_free(number_of_port(port), backends, changes);
        }
        if !now.is_empty() {
            self.published.insert(service, now);
        }
    }

    /// Does nothing if a single container has the port.
    fn forward_if_free(
        &mut self,
        port: Port,
        backends: impl Fn(bool) -> BTreeSet<(IpAddr, u16)>,
        changes: &mut StateChanges,
    ) {
        if !self.host_ports.contains(&port) {
            self.forward_port(port.0, port.1, backends, changes);
        }
    }

    fn forward_port(
        &mut self,
        protocol: PortProtocol,
        port: u16,
        backends: impl Fn(bool) -> BTreeSet<(IpAddr, u16)>,
        changes: &mut StateChanges,
    ) {
        let NetworkPlan { balancers, desired, .. } = &mut self.fabric;
        for v6 in [false, true] {
            let front = Frontend::Port(v6, protocol, port);
            balancers.set_backends(front, &backends(v6), desired, changes);
        }
    }

    /// Lets other nodes reach a local task on the target ports of the mesh and of the proxy.
    pub(crate) fn open_targets(
        &mut self,
        table: Option<&NetworkTable>,
        task: TaskId,
        own: Option<u32>,
        changes: &mut StateChanges,
    ) {
        let part = table.and_then(|table| table.endpoints.get(&task));
        let part = part.filter(|part| Some(part.number) == own);
        let service = part.and_then(|part| table?.services.get(&part.service?));
        let now: BTreeSet<(IpAddr, PortProtocol, u16)> = part
            .into_iter()
            .flat_map(|part: &EndpointPart| addresses(part.v4, part.v6))
            .flat_map(|address| {
                let ports = service.into_iter().flat_map(|service| &service.ports);
                // Older nodes forward to the service's target, whichever version the task has.
                let ports = ports.chain(part.into_iter().flat_map(|part| &part.own_ports));
                let targets = ports.filter(|port| port.mode == PublishMode::Ingress);
                targets.map(move |port| (address, port.protocol, port.target))
            })
            .collect();
        let before = self.targets.remove(&task).unwrap_or_default();
        let wanted = &mut self.fabric.desired;
        for target in before.difference(&now) {
            let (set, key) = target_key(*target);
            wanted.delete(set, key, &mut changes.edits);
        }
        for target in &now {
            let (set, key) = target_key(*target);
            wanted.put(set, key, ElementValue::Member, &mut changes.edits);
        }
        if !now.is_empty() {
            self.targets.insert(task, now);
        }
    }

    /// Adds a container's link to the mesh.
    pub(crate) fn add_container(
        &mut self,
        end: &LocalLink,
        outward: bool,
        changes: &mut StateChanges,
    ) {
        let wanted = &mut self.fabric.desired;
        for address in addresses(end.v4, end.v6) {
            let (set, key) = source_key(&end.link, address);
            wanted.put(set, key, ElementValue::Member, &mut changes.edits);
        }
        if outward {
            let key = KeyBuilder::new().link(&end.link).finish();
            wanted.put(set::OUTWARD, key, ElementValue::Member, &mut changes.edits);
        }
    }

    pub(crate) fn remove_container(&mut self, end: &LocalLink, changes: &mut StateChanges) {
        let wanted = &mut self.fabric.desired;
        for address in addresses(end.v4, end.v6) {
            let (set, key) = source_key(&end.link, address);
            wanted.delete(set, key, &mut changes.edits);
        }
        wanted.delete(set::OUTWARD, KeyBuilder::new().link(&end.link).finish(), &mut changes.edits);
    }

    /// Updates the mappings from the node's addresses and their aliases, with a port, to single
    /// containers.
    pub(crate) fn set_host_ports(
        &mut self,
        held: impl Iterator<Item = (PortBinding, Option<IpAddr>, IpAddr, u16)>,
        changes: &mut StateChanges,
    ) {
        let mut v4 = Elements::new();
        let mut v6 = Elements::new();
        for (binding, alias, to, target) in held {
            let elements = if to.is_ipv4() { &mut v4 } else { &mut v6 };
            for address in binding.address.into_iter().chain(alias) {
                let key = KeyBuilder::new()
                    .address(address)
                    .protocol(binding.protocol)
                    .port(binding.port);
                let value = KeyBuilder::new().address(to).port(target).finish();
                elements.insert(key.finish(), ElementValue::Bytes(value));
            }
        }
        self.fabric.desired.sync(set::HELD4, v4, &mut changes.edits);
        self.fabric.desired.sync(set::HELD6, v6, &mut changes.edits);
    }

    /// Sets the ports that containers find only at these addresses, and not at every node's.
    pub(crate) fn set_bound_ports(
        &mut self,
        bound: &BTreeSet<PortBinding>,
        changes: &mut StateChanges,
    ) {
        let mut ports = Elements::new();
        let mut v4 = Elements::new();
        let mut v6 = Elements::new();
        for binding in bound {
            let port = KeyBuilder::new().protocol(binding.protocol).port(binding.port).finish();
            ports.insert(port, ElementValue::Member);
            let Some(address) = binding.address else { continue };
            let elements = if address.is_ipv4() { &mut v4 } else { &mut v6 };
            let key =
                KeyBuilder::new().address(address).protocol(binding.protocol).port(binding.port);
            elements.insert(key.finish(), ElementValue::Member);
        }
        self.fabric.desired.sync(set::NARROW, ports, &mut changes.edits);
        self.fabric.desired.sync(set::OPEN4, v4, &mut changes.edits);
        self.fabric.desired.sync(set::OPEN6, v6, &mut changes.edits);
    }

    /// Forwards one of the node's ports to a single container, or with `None` stops doing so.
    pub(crate) fn forward_host_port(
        &mut self,
        protocol: PortProtocol,
        port: u16,
        to: Option<(&LocalLink, u16)>,
        changes: &mut StateChanges,
    ) {
        let backends = |v6| {
            let addresses = to.into_iter().flat_map(|(end, target)| {
                addresses(end.v4, end.v6).map(move |address| (address, target))
            });
            addresses.filter(|(address, _)| address.is_ipv6() == v6).collect()
        };
        self.forward_port(protocol, port, backends, changes);
        let port = (protocol, port);
        match to {
            Some(_) => self.host_ports.insert(port),
            None => self.host_ports.remove(&port),
        };
    }

    /// Returns the service that publishes a port.
    pub(crate) fn publisher(&self, protocol: PortProtocol, port: u16) -> Option<ServiceId> {
        let mut all = self.published.iter();
        all.find(|(_, ports)| ports.contains(&(protocol, port))).map(|(service, _)| *service)
    }

    /// Blocks containers from the managers, and from the given `ports` of all nodes.
    pub(crate) fn guard(
        &mut self,
        managers: &BTreeSet<SocketAddr>,
        mut ports: Elements,
        changes: &mut StateChanges,
    ) {
        let mut v4 = Elements::new();
        let mut v6 = Elements::new();
        for manager in managers {
            let port = KeyBuilder::new().protocol(PortProtocol::Tcp).port(manager.port()).finish();
            ports.insert(port, ElementValue::Member);
            let elements = if manager.is_ipv4() { &mut v4 } else { &mut v6 };
            elements.insert(KeyBuilder::new().address(manager.ip()).finish(), ElementValue::Member);
        }
        self.fabric.desired.sync(set::GUARDED, ports, &mut changes.edits);
        self.fabric.desired.sync(set::MANAGERS4, v4, &mut changes.edits);
        self.fabric.desired.sync(set::MANAGERS6, v6, &mut changes.edits);
    }

    /// Sets the addresses at which containers may reach the ports of nodes.
    pub(crate) fn set_node_addresses<'a>(
        &mut self,
        peers: impl Iterator<Item = &'a PeerPart>,
        own: impl Iterator<Item = IpAddr>,
        changes: &mut StateChanges,
    ) {
        let mut v4 = Elements::new();
        let mut v6 = Elements::new();
        for address in peers.map(|peer| peer.address).chain(own) {
            if address.is_loopback() || address.is_unspecified() {
                continue;
            }
            let elements = if address.is_ipv4() { &mut v4 } else { &mut v6 };
            elements.insert(KeyBuilder::new().address(address).finish(), ElementValue::Member);
        }
        self.fabric.desired.sync(set::NODES4, v4, &mut changes.edits);
        self.fabric.desired.sync(set::NODES6, v6, &mut changes.edits);
    }
}

/// The desired contents of the host's nftables table.
#[derive(Clone, Debug, Default)]
pub(crate) struct HostPlan {
    pub(crate) wanted: DesiredState,
    /// Port bindings that would be published if none were unavailable.
    pub(crate) bindings: BTreeSet<PortBinding>,
    links: Option<MeshSubnets>,
    gateway: String,
    /// The host's addresses that have their own published ports, by alias number.
    aliases: BTreeMap<IpAddr, usize>,
}

impl HostPlan {
    pub(crate) fn new(links: MeshSubnets, gateway: &str) -> Self {
        let gateway = gateway.to_owned();
        let mut host = Self { links: Some(links), gateway, ..Self::default() };
        let gateway = host.gateway.clone();
        let none = &mut StateChanges::default();
        let gateway = gateway.as_str();
        for address in [links.host_v4().into(), links.host_v6().into()] {
            host.wanted.set_address(gateway, up_net(address), true, none);
        }
        for address in [links.mesh_v4().into(), links.mesh_v6().into()] {
            host.wanted.set_neighbour(gateway, address, Some(MESH_MAC), none);
        }
        host
    }

    /// Accepts VXLAN packets that `peer` sends for the network `vni`.
    pub(crate) fn allow_peer(&mut self, vni: u32, peer: IpAddr, changes: &mut StateChanges) {
        let (set, key) = member_key(vni, peer);
        self.wanted.put(set, key, ElementValue::Member, &mut changes.edits);
    }

    pub(crate) fn remove_peer(&mut self, vni: u32, peer: IpAddr, changes: &mut StateChanges) {
        let (set, key) = member_key(vni, peer);
        self.wanted.delete(set, key, &mut changes.edits);
    }

    pub(crate) fn guard(&mut self, vni: u32, present: bool, changes: &mut StateChanges) {
        let key = KeyBuilder::new().vni(vni).finish();
        match present {
            true => self.wanted.put(set::VNIS, key, ElementValue::Member, &mut changes.edits),
            false => self.wanted.delete(set::VNIS, key, &mut changes.edits),
        }
    }

    /// Gives each of these host addresses an alias while there are any left. Existing aliases stay.
    pub(crate) fn assign_aliases(&mut self, bound: &BTreeSet<IpAddr>, changes: &mut StateChanges) {
        let gone: Vec<IpAddr> =
            self.aliases.keys().filter(|address| !bound.contains(address)).copied().collect();
        for address in gone {
            self.route_alias(address, false, changes);
            self.aliases.remove(&address);
        }
        for address in bound {
            let taken: BTreeSet<usize> = self.aliases.values().copied().collect();
            let free = (1..=ALIASES_MAX).find(|number| !taken.contains(number));
            if let (false, Some(number)) = (self.aliases.contains_key(address), free) {
                self.aliases.insert(*address, number);
                self.route_alias(*address, true, changes);
            }
        }
        for v6 in [false, true] {
            let own = self.links.and_then(|links| links.alias(0, v6));
            let prefix = if v6 { ALIAS_PREFIX_V6 } else { ALIAS_PREFIX_V4 };
            let Some(own) = own.and_then(|own| IpNet::new(own, prefix).ok()) else { continue };
            let present = self.aliases.keys().any(|address| address.is_ipv6() == v6);
            let gateway = self.gateway.clone();
            self.wanted.set_address(&gateway, own, present, changes);
        }
    }

    fn route_alias(&mut self, address: IpAddr, present: bool, changes: &mut StateChanges) {
        let gateway = self.gateway.clone();
        let hardware = present.then_some(MESH_MAC);
        if let Some(alias) = self.alias(address) {
            self.wanted.set_neighbour(&gateway, alias, hardware, changes);
        }
    }

    /// Returns `None` if the address has no ports of its own, or too many addresses do.
    pub(crate) fn alias(&self, address: IpAddr) -> Option<IpAddr> {
        self.links?.alias(*self.aliases.get(&address)?, address.is_ipv6())
    }

    /// Publishes all bindings that no other process holds. Those of a single container go to the
    /// alias of their address, and the others to the mesh's own address.
    pub(crate) fn publish(
        &mut self,
        bindings: BTreeSet<PortBinding>,
        held: &BTreeSet<PortBinding>,
        unavailable: &BTreeSet<PortBinding>,
        changes: &mut StateChanges,
    ) {
        let mut ports = Elements::new();
        let mut v4 = Elements::new();
        let mut v6 = Elements::new();
        for binding in bindings.difference(unavailable) {
            let key = KeyBuilder::new();
            let (elements, key, value) = match (binding.address, self.links) {
                (Some(address), Some(links)) => {
                    let alias = self.alias(address).filter(|_| held.contains(binding));
                    let mesh = match address {
                        IpAddr::V4(_) => links.mesh_v4().into(),
                        IpAddr::V6(_) => links.mesh_v6().into(),
                    };
                    let to = KeyBuilder::new().address(alias.unwrap_or(mesh)).finish();
                    let elements = if address.is_ipv4() { &mut v4 } else { &mut v6 };
                    (elements, key.address(address), ElementValue::Bytes(to))
                }
                _ => (&mut ports, key, ElementValue::Member),
            };
            elements.insert(key.protocol(binding.protocol).port(binding.port).finish(), value);
        }
        self.bindings = bindings;
        self.wanted.sync(set::PORTS, ports, &mut changes.edits);
        self.wanted.sync(set::BOUND4, v4, &mut changes.edits);
        self.wanted.sync(set::BOUND6, v6, &mut changes.edits);
    }
}

/// Returns the bindings of a port that is published on `host`, which names one address, an
/// interface or all addresses. A missing interface has none. An interface's link-local IPv6
/// addresses are left out, because their traffic can't be forwarded to a container.
pub(crate) fn bindings_of(
    protocol: PortProtocol,
    port: u16,
    host: &str,
    own: &BTreeMap<String, Vec<IpAddr>>,
) -> Vec<PortBinding> {
    let binding = |address| PortBinding { protocol, port, address };
    if is_all_addresses(host) {
        return vec![binding(None)];
    }
    match address_of_host(host) {
        Some(address) => vec![binding(Some(address))],
        None => {
            let addresses = own.get(host).into_iter().flatten().copied();
            let routed = addresses.filter(|address| address.is_loopback() || is_routable(*address));
            routed.map(|address| binding(Some(address))).collect()
        }
    }
}

/// Returns `true` if packets for this address can be forwarded.
#[must_use]
pub fn is_routable(address: IpAddr) -> bool {
    !address.is_loopback() && !matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local())
}

/// Returns `true` if `host` names neither an address nor an interface.
pub(crate) fn is_all_addresses(host: &str) -> bool {
    host.is_empty() || address_of_host(host).is_some_and(|address| address.is_unspecified())
}

/// Returns all mesh ports that the services of a network publish.
pub(crate) fn mesh_ports(table: &NetworkTable) -> impl Iterator<Item = &PortPart> + '_ {
    table.services.values().flat_map(|service| service.ports.iter().filter(|port| is_mesh(port)))
}

fn published_by(table: &NetworkTable, service: ServiceId) -> impl Iterator<Item = &PortPart> + '_ {
    let part = table.services.get(&service);
    part.into_iter().flat_map(|part| part.ports.iter().filter(|port| is_mesh(port)))
}

fn number_of_port(port: &PortPart) -> Port {
    (port.protocol, port.published)
}

pub(crate) fn is_mesh(port: &PortPart) -> bool {
    port.mode == PublishMode::Ingress && port.published != 0
}

/// Returns the node's end of a container's link to the mesh.
pub(crate) fn mesh_endpoint(container: &LocalContainer) -> Option<&LocalLink> {
    container.link(None)
}

fn up_net(address: IpAddr) -> IpNet {
    let prefix = if address.is_ipv4() { 30 } else { 126 };
    IpNet::new(address, prefix).unwrap_or_else(|_| host_net(address))
}

fn target_key(
    (address, protocol, port): (IpAddr, PortProtocol, u16),
) -> (&'static str, ElementBytes) {
    let set = if address.is_ipv4() { set::LOCAL4 } else { set::LOCAL6 };
    (set, KeyBuilder::new().address(address).protocol(protocol).port(port).finish())
}

fn source_key(link: &str, address: IpAddr) -> (&'static str, ElementBytes) {
    let set = if address.is_ipv4() { set::SOURCE4 } else { set::SOURCE6 };
    (set, KeyBuilder::new().link(link).address(address).finish())
}

pub(crate) fn member_key(vni: u32, peer: IpAddr) -> (&'static str, ElementBytes) {
    let set = if peer.is_ipv4() { set::MEMBERS4 } else { set::MEMBERS6 };
    (set, KeyBuilder::new().address(peer).vni(vni).finish())
}

const DEFAULT_V4: IpNet = IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::UNSPECIFIED, 0));
const DEFAULT_V6: IpNet = IpNet::V6(Ipv6Net::new_assert(Ipv6Addr::UNSPECIFIED, 0));

/// The routing table for replies to other nodes.
pub const RETURN_TABLE: u32 = 100;
pub const FAR_RETURN_TABLE: u32 = 101;
/// The routing table for outside addresses that lie in the ingress network's subnets.
pub const HOST_TABLE: u32 = 102;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_on_an_interface_leaves_out_its_link_local_address() {
        let addresses = ["192.0.2.1", "2001:db8::1", "fe80::1"].map(|it| it.parse().unwrap());
        let own = BTreeMap::from([("eth0".to_owned(), addresses.to_vec())]);

        let bindings = bindings_of(PortProtocol::Tcp, 8080, "eth0", &own);
        let bound: Vec<IpAddr> = bindings.iter().filter_map(|it| it.address).collect();
        assert_eq!(bound, addresses[..2]);
    }
}
