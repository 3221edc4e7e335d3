//! The [`NetworkPlanner`], which turns the network map and the node's containers into changes for
//! each namespace.
//!
//! After every call, the desired states match the inputs, and the returned changes lead there from
//! the previous states. The planner does not know whether they were applied.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use types::port_access::PortAccess;
use types::{
    LocalNodePart, NetworkId, NetworkMapUpdate, NetworkPart, PortBinding, PortProtocol, ServiceId,
};

use crate::access::HostFirewall;
use crate::local_networks::BridgePolicy;
use crate::mesh::{HostPlan, MeshPlan, MeshSubnets, is_all_addresses, mesh_endpoint};
use crate::network_map::NetworkTable;
use crate::overlay::{LocalEndpoint, NetworkPlan, addresses, drop_stale_deletions};
use crate::probes::PeerTransport;
use crate::publications::YieldedPorts;
use crate::sources::SourceLists;
use crate::state::{DesiredState, MacAddress, StateChanges};
use crate::tunnel::TunnelPlan;

/// One of the node's network namespaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NamespaceId {
    /// The WireGuard tunnel to other nodes, which all encrypted networks share.
    Tunnel,
    /// One overlay network.
    Overlay(NetworkId),
    Mesh,
    Host,
}

/// A container of this node, and its network attachments.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalContainer {
    /// In the order in which they were requested.
    pub links: Vec<LocalLink>,
    /// It may open outbound connections.
    pub outward: bool,
    pub host_ports: Vec<HostPortPlan>,
    /// Who may connect to those ports.
    pub access: PortAccess,
    /// Its DNS names on local networks. The first is the container's name.
    pub names: Vec<String>,
    /// The DNS servers that it uses instead of the host's.
    pub nameservers: Vec<String>,
    /// The search domains for its `resolv.conf`.
    pub search: Vec<String>,
    pub dns_options: Vec<String>,
    /// It does not belong to a task, so the cleanup after tasks must leave it alone.
    pub standalone: bool,
    /// The `host` or `none` network, if it uses one of them. It then has no links.
    pub linkless: Option<NetworkId>,
}

/// Who attached a container to a network.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum AttachedBy {
    /// Its service, when the container was created.
    #[default]
    Service,
    /// A user, who connected it to a cluster network.
    Managers,
    /// A user, who connected it to a local network.
    Node,
}

/// One of a container's links, seen from the end in Shoal's namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalLink {
    /// `None` for the link to the mesh.
    pub network: Option<NetworkId>,
    pub asked_by: AttachedBy,
    /// The interface's name inside the container.
    pub interface: String,
    /// The name of Shoal's end. It is empty if there is none.
    pub link: String,
    pub v4: Option<Ipv4Addr>,
    pub v6: Option<Ipv6Addr>,
    /// The MAC address inside the container. If it is zero, the kernel chooses.
    pub hardware: MacAddress,
    /// The container's additional names on this local network.
    pub aliases: Vec<String>,
    pub options: LinkOptions,
}

/// Settings that only some links have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LinkOptions {
    /// The network's name, for a daemon that has not reached the managers yet.
    pub network_name: String,
    /// The link with the highest one has the default route.
    pub gateway_priority: i64,
    pub link_local: Vec<IpAddr>,
    /// Names of other containers, each with an alias that only this container sees.
    pub peer_aliases: Vec<(String, String)>,
    /// Paths below `/proc/sys`, with `IFNAME` for the interface, and their values.
    pub sysctls: Vec<(String, String)>,
    /// The host forwards the container's published ports straight to this link on a bridge.
    pub has_ports: bool,
    /// Set on a network whose driver is a plugin.
    pub plugin: Option<Box<PluginLink>>,
}

/// An interface that a network plugin has created for a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PluginLink {
    /// Its name while it is in the host's namespace.
    pub host_name: String,
    /// Its addresses, with their prefix lengths.
    pub addresses: Vec<ipnet::IpNet>,
    /// Destinations with their next hops, including the default routes. A destination without a
    /// next hop is directly on the link.
    pub routes: Vec<(ipnet::IpNet, Option<IpAddr>)>,
}

impl LocalContainer {
    /// Returns its link to a network, or with `None` to the mesh.
    #[must_use]
    pub fn link(&self, network: Option<NetworkId>) -> Option<&LocalLink> {
        self.links.iter().find(|end| end.network == network)
    }

    /// Returns the link to a bridge on which its published ports arrive. Without one, they go
    /// through the mesh.
    #[must_use]
    pub fn port_link(&self) -> Option<&LocalLink> {
        self.links.iter().find(|end| end.options.has_ports)
    }

    /// Returns the ports that the mesh forwards from all of the host's addresses.
    pub(crate) fn wildcard_mesh_ports(&self) -> impl Iterator<Item = &HostPortPlan> {
        let is_bridged = self.port_link().is_some();
        self.host_ports.iter().filter(move |port| !is_bridged && port.is_on_all_addresses())
    }
}

/// A port of the node that is forwarded to a single container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPortPlan {
    pub protocol: PortProtocol,
    pub published: u16,
    pub target: u16,
    /// The address or interface that it is bound to. If it is empty, all addresses.
    pub host: String,
}

impl HostPortPlan {
    #[must_use]
    pub fn is_on_all_addresses(&self) -> bool {
        is_all_addresses(&self.host)
    }
}

impl LocalLink {
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> + use<> {
        addresses(self.v4, self.v6)
    }

    /// Returns its address of the same family as `address`.
    pub(crate) fn address_like(&self, address: IpAddr) -> Option<IpAddr> {
        match address {
            IpAddr::V4(_) => self.v4.map(IpAddr::V4),
            IpAddr::V6(_) => self.v6.map(IpAddr::V6),
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Overlay {
    pub(crate) table: NetworkTable,
    pub(crate) plan: NetworkPlan,
    pub(crate) vips: BTreeMap<ServiceId, BTreeSet<IpAddr>>,
}

/// Holds the desired state of all of the node's network namespaces.
#[derive(Clone, Debug)]
pub struct NetworkPlanner {
    pub(crate) own: Option<LocalNodePart>,
    pub(crate) overlays: BTreeMap<NetworkId, Overlay>,
    pub(crate) ingress: Option<NetworkTable>,
    pub(crate) mesh: MeshPlan,
    pub(crate) host: HostPlan,
    pub(crate) tunnel: TunnelPlan,
    pub(crate) far: types::site::FarMap,
    /// Where managers listen.
    pub(crate) managers: BTreeSet<SocketAddr>,
    pub(crate) containers: BTreeMap<String, LocalContainer>,
    /// The addresses of the host's interfaces.
    pub(crate) node_addresses: BTreeMap<String, Vec<IpAddr>>,
    pub(crate) floating_addresses: Vec<IpAddr>,
    pub(crate) underlay_mtu: u32,
    /// The bindings that services and containers ask for.
    pub(crate) requested: BTreeSet<PortBinding>,
    pub(crate) yielded: YieldedPorts,
    pub(crate) unavailable: BTreeSet<PortBinding>,
    pub(crate) firewall: Option<Arc<dyn HostFirewall>>,
    pub(crate) attached_networks: Vec<ipnet::IpNet>,
    pub(crate) former_lists: crate::access::FormerLists,
    /// The keys of the ports that had a list when the last daemon stopped.
    pub(crate) inherited_lists: BTreeSet<crate::ElementBytes>,
    pub(crate) bans: crate::PortBans,
    pub(crate) source_lists: SourceLists,
    /// Local networks, by bridge name.
    pub(crate) bridges: BTreeMap<String, BridgePolicy>,
    /// Peers that don't respond to probes.
    pub(crate) suspected: BTreeSet<PeerTransport>,
    /// Addresses that no longer get new connections, each with its namespace.
    pub(crate) departed: Vec<(NamespaceId, IpAddr)>,
    /// Addresses on other nodes that will never respond again.
    pub(crate) lost: Vec<crate::LostEndpoint>,
}

/// The changes for each namespace.
pub(crate) type NamespaceChanges = BTreeMap<NamespaceId, StateChanges>;

impl NetworkPlanner {
    /// `gateway` is the host's end of its link to the mesh.
    #[must_use]
    pub fn new(links: MeshSubnets, gateway: &str) -> Self {
        Self {
            own: None,
            overlays: BTreeMap::new(),
            ingress: None,
            mesh: MeshPlan::new(links),
            host: HostPlan::new(links, gateway),
            tunnel: TunnelPlan::default(),
            far: types::site::FarMap::default(),
            managers: BTreeSet::new(),
            containers: BTreeMap::new(),
            node_addresses: BTreeMap::new(),
            floating_addresses: Vec::new(),
            underlay_mtu: 0,
            requested: BTreeSet::new(),
            yielded: YieldedPorts::new(),
            unavailable: BTreeSet::new(),
            firewall: None,
            attached_networks: Vec::new(),
            former_lists: BTreeMap::new(),
            inherited_lists: BTreeSet::new(),
            bans: BTreeMap::new(),
            source_lists: SourceLists::default(),
            bridges: BTreeMap::new(),
            suspected: BTreeSet::new(),
            departed: Vec::new(),
            lost: Vec::new(),
        }
    }

    /// Gives each peer a routing table for the mesh's replies, on a node that can't rewrite their
    /// MAC addresses. Call it before the first update.
    pub fn use_peer_tables(&mut self) {
        self.mesh.fabric.has_peer_tables = true;
    }

    /// Returns the addresses that updates removed from load balancers, with their namespaces.
    /// Connectionless flows to them must be removed from conntrack.
    pub fn take_removed_backends(&mut self) -> Vec<(NamespaceId, IpAddr)> {
        std::mem::take(&mut self.departed)
    }

    #[must_use]
    pub fn own(&self) -> Option<&LocalNodePart> {
        self.own.as_ref()
    }

    /// Returns the networks that have their own namespace on this node.
    pub fn networks(&self) -> impl Iterator<Item = &NetworkPart> + '_ {
        self.overlays.values().map(|overlay| &overlay.table.part)
    }

    #[must_use]
    pub fn network(&self, id: NetworkId) -> Option<&NetworkPart> {
        self.overlays.get(&id).map(|overlay| &overlay.table.part)
    }

    /// Returns the peers, services and endpoints of one network.
    #[must_use]
    pub fn members(&self, id: NetworkId) -> NetworkMapUpdate {
        let Some((_, table)) = self.tables().find(|(_, table)| table.part.id == id) else {
            return NetworkMapUpdate::default();
        };
        NetworkMapUpdate {
            peers: table.peers.values().cloned().collect(),
            services: table.services.values().cloned().collect(),
            endpoints: table.endpoints.values().cloned().collect(),
            ..NetworkMapUpdate::default()
        }
    }

    /// Returns `true` if the network's virtual IPs are load-balanced.
    #[must_use]
    pub fn is_balanced(&self, id: NetworkId) -> bool {
        self.overlays.get(&id).is_some_and(|overlay| overlay.plan.is_balanced())
    }

    /// Keeps load balancing enabled in a namespace that may still carry connections to virtual IPs
    /// that are no longer known. The caller must then compare the namespace's whole desired state.
    pub fn keep_balanced(&mut self, id: NetworkId) {
        if let Some(overlay) = self.overlays.get_mut(&id) {
            overlay.plan.enable_balancing(&mut StateChanges::default());
        }
    }

    #[must_use]
    pub fn ingress(&self) -> Option<&NetworkPart> {
        self.ingress.as_ref().map(|table| &table.part)
    }

    /// Returns `None` if the node has no such namespace.
    #[must_use]
    pub fn desired(&self, scope: NamespaceId) -> Option<&DesiredState> {
        match scope {
            NamespaceId::Tunnel => self.tunnel.is_needed().then_some(&self.tunnel.desired),
            NamespaceId::Overlay(id) => self.overlays.get(&id).map(|overlay| &overlay.plan.desired),
            NamespaceId::Mesh => Some(&self.mesh.fabric.desired),
            NamespaceId::Host => Some(&self.host.wanted),
        }
    }

    #[must_use]
    pub fn containers(&self) -> &BTreeMap<String, LocalContainer> {
        &self.containers
    }

    /// Returns the ports that must be reserved against the host's own processes.
    #[must_use]
    pub fn bindings(&self) -> &BTreeSet<PortBinding> {
        &self.host.bindings
    }

    /// Adds a container, or updates it.
    pub fn attach(&mut self, id: &str, container: LocalContainer) -> NamespaceChanges {
        let mut all = NamespaceChanges::new();
        let mut ports = !container.host_ports.is_empty();
        if let Some(before) = self.containers.remove(id)
            && before != container
        {
            ports |= !before.host_ports.is_empty();
            self.release_container(&before, &mut all);
        }
        for end in &container.links {
            self.add_to_mesh(end, container.outward, &mut all);
        }
        for port in container.wildcard_mesh_ports() {
            let to = mesh_endpoint(&container).map(|end| (end, port.target));
            let changes = all.entry(NamespaceId::Mesh).or_default();
            self.mesh.forward_host_port(port.protocol, port.published, to, changes);
        }
        self.set_hairpin(&container, true, &mut all);
        self.containers.insert(id.to_owned(), container);
        if ports {
            self.update_ports(&mut all);
        }
        self.finalize(all)
    }

    pub fn detach(&mut self, id: &str) -> NamespaceChanges {
        let mut all = NamespaceChanges::new();
        if let Some(container) = self.containers.remove(id) {
            self.release_container(&container, &mut all);
            if !container.host_ports.is_empty() {
                self.update_ports(&mut all);
            }
        }
        self.finalize(all)
    }

    pub(crate) fn add_to_mesh(
        &mut self,
        end: &LocalLink,
        outward: bool,
        all: &mut NamespaceChanges,
    ) {
        let inner = LocalEndpoint { link: end.link.clone(), mac: end.hardware };
        let (scope, plan) = match end.network {
            None => {
                let changes = all.entry(NamespaceId::Mesh).or_default();
                self.mesh.add_container(end, outward, changes);
                (NamespaceId::Mesh, &mut self.mesh.fabric)
            }
            Some(network) => {
                let Some(overlay) = self.overlays.get_mut(&network) else { return };
                (NamespaceId::Overlay(network), &mut overlay.plan)
            }
        };
        for address in addresses(end.v4, end.v6) {
            plan.add_local(address, &inner, all.entry(scope).or_default());
        }
    }

    fn release_container(&mut self, container: &LocalContainer, all: &mut NamespaceChanges) {
        self.set_hairpin(container, false, all);
        for end in &container.links {
            let inner = LocalEndpoint { link: end.link.clone(), mac: end.hardware };
            let (scope, plan) = match end.network {
                None => {
                    self.mesh.remove_container(end, all.entry(NamespaceId::Mesh).or_default());
                    (NamespaceId::Mesh, &mut self.mesh.fabric)
                }
                Some(network) => {
                    let Some(overlay) = self.overlays.get_mut(&network) else { continue };
                    (NamespaceId::Overlay(network), &mut overlay.plan)
                }
            };
            for address in addresses(end.v4, end.v6) {
                plan.remove_local(address, &inner, all.entry(scope).or_default());
            }
        }
        for port in container.wildcard_mesh_ports() {
            self.free_port(port, all);
        }
    }

    /// A service may have published the port meanwhile.
    fn free_port(&mut self, port: &HostPortPlan, all: &mut NamespaceChanges) {
        let changes = all.entry(NamespaceId::Mesh).or_default();
        self.mesh.forward_host_port(port.protocol, port.published, None, changes);
        let service = self.mesh.publisher(port.protocol, port.published);
        if let Some((table, service)) = self.ingress.as_ref().zip(service) {
            self.mesh.publish(table, service, changes);
        }
    }

    /// Sets the addresses of the host's interfaces, without Shoal's own.
    pub fn set_node_addresses(
        &mut self,
        addresses: BTreeMap<String, Vec<IpAddr>>,
    ) -> NamespaceChanges {
        if self.node_addresses == addresses {
            return NamespaceChanges::new();
        }
        self.node_addresses = addresses;
        self.replan_ports()
    }

    /// Sets the floating IPs that the host has at the moment.
    pub fn set_floating_addresses(&mut self, addresses: Vec<IpAddr>) -> NamespaceChanges {
        if self.floating_addresses == addresses {
            return NamespaceChanges::new();
        }
        self.floating_addresses = addresses;
        self.replan_ports()
    }

    /// Sets where the managers listen. Containers cannot reach these ports, on these or any other
    /// addresses of a node.
    pub fn set_managers(&mut self, managers: &BTreeSet<SocketAddr>) -> NamespaceChanges {
        let mut all = NamespaceChanges::new();
        self.managers.clone_from(managers);
        self.guard_ports(&mut all);
        self.finalize(all)
    }

    /// Sets the ports that another process holds, which are therefore not published.
    pub fn set_unavailable(&mut self, unavailable: BTreeSet<PortBinding>) -> NamespaceChanges {
        if self.unavailable == unavailable {
            return NamespaceChanges::new();
        }
        self.unavailable = unavailable;
        self.replan_ports()
    }

    pub(crate) fn network_mut(
        &mut self,
        network: NetworkId,
    ) -> Option<(NamespaceId, &mut NetworkTable, &mut NetworkPlan)> {
        if let Some(overlay) = self.overlays.get_mut(&network) {
            return Some((NamespaceId::Overlay(network), &mut overlay.table, &mut overlay.plan));
        }
        let table = self.ingress.as_mut().filter(|table| table.part.id == network)?;
        Some((NamespaceId::Mesh, table, &mut self.mesh.fabric))
    }

    pub(crate) fn finalize(&self, mut all: NamespaceChanges) -> NamespaceChanges {
        all.retain(|scope, changes| {
            let Some(wanted) = self.desired(*scope) else { return false };
            wanted.drop_undone(changes);
            drop_stale_deletions(wanted, changes);
            !changes.is_empty()
        });
        all
    }
}
