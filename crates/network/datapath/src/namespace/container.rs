//! Computes the addresses, routes and host names inside a container's network namespace.
//!
//! The same request always gives the same result, so addresses and chosen ports are kept.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use interfaces::network::{ContainerNetwork, HostPort};
use ipnet::IpNet;
use linux_net::source_rule::{RulePriority, SourceRule};
use netplan::{
    AttachedBy, DesiredState, GATEWAY_MAC, LocalContainer, LocalLink, MAIN_TABLE, MeshSubnets,
    RETURN_TABLE, RouteKey, RouteTarget, StateChanges, device_mtu, route_mtu, task_mac,
};
use types::{Attachment, InterfaceOptions, IpFamily, LocalNetwork, NetworkDriver, NetworkPart};

use crate::namespace::handle::NamespaceHandle;

/// The configuration of one of a container's interfaces.
#[derive(Clone, Debug)]
pub(crate) struct Interface {
    pub(crate) name: String,
    /// If it is zero, the parent's MTU applies.
    pub(crate) mtu: u32,
    /// The MTU of its IPv4 routes through Shoal's namespaces, or zero for the interface's.
    ipv4_mtu: u32,
    /// Each address, with its prefix length and its next hop.
    addresses: Vec<(IpAddr, u8, IpAddr)>,
    /// Destination subnets that are reached by this interface, of the same family as the next hop.
    nets: Vec<IpNet>,
    routing: Routing,
    gateway_priority: i64,
    link_local: Vec<IpAddr>,
    /// Further routes that a network plugin has asked for.
    routes: Vec<(IpNet, RouteTarget)>,
}

/// How packets leave through an interface.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Routing {
    /// Through a sandbox as the next hop, to its own network only.
    Network,
    /// Through the mesh as the next hop, to any destination.
    Mesh,
    /// Directly to neighbours on the link, and to anywhere else through these gateways.
    Link(Vec<(IpNet, RouteTarget)>),
}

impl Interface {
    /// Creates an interface on an overlay network.
    pub(crate) fn overlay(end: &LocalLink, part: &NetworkPart) -> Self {
        let own = end.v4.map(IpAddr::V4).into_iter().chain(end.v6.map(IpAddr::V6));
        Self {
            name: end.interface.clone(),
            mtu: device_mtu(part.mtu),
            ipv4_mtu: route_mtu(part.mtu),
            addresses: own.filter_map(|a| with_subnet(a, part)).collect(),
            nets: part.subnets.iter().map(|(net, _)| net.trunc()).collect(),
            routing: Routing::Network,
            gateway_priority: 0,
            link_local: Vec::new(),
            routes: Vec::new(),
        }
    }

    /// Creates an interface on a local network. Traffic from a bridge leaves through the node's
    /// uplink.
    pub(crate) fn local(end: &LocalLink, network: &LocalNetwork, uplink_mtu: u32) -> Self {
        if let Some(link) = &end.options.plugin {
            return Self::plugin(end, link, network);
        }
        let own = end.v4.map(IpAddr::V4).into_iter().chain(end.v6.map(IpAddr::V6));
        let placed = |address: IpAddr| {
            let subnet = network.subnet_of(address)?;
            Some((address, subnet.net.prefix_len(), subnet.gateway))
        };
        let routed = network.spec.driver == NetworkDriver::Ipvlan && network.mode() != "l2";
        let out = |family: IpFamily| {
            let subnet = network.subnet(family)?;
            let to = match network.gateway(family) {
                Some(hop) => RouteTarget::via(&end.interface, hop),
                None if routed && !network.spec.internal => RouteTarget::link(&end.interface),
                None => return None,
            };
            Some((default_net(subnet.family() == IpFamily::V4), to))
        };
        let default = if network.spec.driver == NetworkDriver::Bridge { uplink_mtu } else { 0 };
        Self {
            name: end.interface.clone(),
            mtu: network.spec.mtu().unwrap_or(default),
            ipv4_mtu: 0,
            addresses: own.filter_map(placed).collect(),
            nets: network.nets().collect(),
            routing: Routing::Link(IpFamily::ALL.into_iter().filter_map(out).collect()),
            gateway_priority: end.options.gateway_priority,
            link_local: end.options.link_local.clone(),
            routes: Vec::new(),
        }
    }

    /// Creates an interface with the addresses and routes that a network plugin has chosen.
    fn plugin(end: &LocalLink, link: &netplan::PluginLink, network: &LocalNetwork) -> Self {
        let route = |(net, via): &(IpNet, Option<IpAddr>)| {
            (*net, RouteTarget { via: *via, ..RouteTarget::link(&end.interface) })
        };
        let (defaults, routes): (Vec<_>, Vec<_>) =
            link.routes.iter().map(route).partition(|(net, _)| net.prefix_len() == 0);
        Self {
            name: end.interface.clone(),
            mtu: 0,
            ipv4_mtu: 0,
            addresses: link
                .addresses
                .iter()
                .map(|net| (net.addr(), net.prefix_len(), net.addr()))
                .collect(),
            nets: link
                .addresses
                .iter()
                .filter(|net| net.prefix_len() < net.max_prefix_len())
                .map(IpNet::trunc)
                .collect(),
            routing: Routing::Link(if network.spec.internal { Vec::new() } else { defaults }),
            gateway_priority: end.options.gateway_priority,
            link_local: end.options.link_local.clone(),
            routes,
        }
    }

    /// Creates the interface to the mesh, with an ingress or a node-local address.
    pub(crate) fn mesh(
        end: &LocalLink,
        ingress: Option<&NetworkPart>,
        links: MeshSubnets,
        uplink_mtu: u32,
    ) -> Self {
        let own = |address: IpAddr| match address {
            IpAddr::V4(_) => (address, links.v4.prefix_len(), links.gateway_v4().into()),
            IpAddr::V6(_) => (address, links.v6.prefix_len(), links.gateway_v6().into()),
        };
        let all = end.v4.map(IpAddr::V4).into_iter().chain(end.v6.map(IpAddr::V6));
        let addresses = all
            .map(|address| {
                ingress.and_then(|part| with_subnet(address, part)).unwrap_or_else(|| own(address))
            })
            .collect();
        let mtu = ingress.map_or(uplink_mtu, |part| part.mtu);
        Self {
            name: end.interface.clone(),
            mtu: device_mtu(mtu),
            ipv4_mtu: route_mtu(mtu),
            addresses,
            nets: Vec::new(),
            routing: Routing::Mesh,
            gateway_priority: 0,
            link_local: Vec::new(),
            routes: Vec::new(),
        }
    }

    /// Adds the addresses, neighbours and routes that this interface needs.
    fn add_to(&self, wanted: &mut DesiredState) {
        for (net, to) in &self.routes {
            wanted.routes.insert(RouteKey { table: MAIN_TABLE, net: *net }, *to);
        }
        for own in &self.link_local {
            let net = IpNet::new_assert(*own, if own.is_ipv4() { 16 } else { 64 });
            wanted.addresses.insert((self.name.clone(), net));
            let key = RouteKey { table: MAIN_TABLE, net: net.trunc() };
            wanted.routes.insert(key, RouteTarget::link(&self.name));
        }
        for (own, prefix, hop) in &self.addresses {
            if let Ok(net) = IpNet::new(*own, *prefix) {
                wanted.addresses.insert((self.name.clone(), net));
            }
            let to = match self.routing {
                Routing::Link(_) => RouteTarget::link(&self.name),
                Routing::Network | Routing::Mesh => {
                    wanted.neighbours.insert((self.name.clone(), *hop), GATEWAY_MAC);
                    self.route_via(*hop)
                }
            };
            let to = RouteTarget { source: Some(*own), ..to };
            for net in self.nets_of(*own) {
                wanted.routes.insert(RouteKey { table: MAIN_TABLE, net: *net }, to);
            }
        }
    }

    fn route_via(&self, hop: IpAddr) -> RouteTarget {
        let mtu = if hop.is_ipv4() { self.ipv4_mtu } else { 0 };
        RouteTarget { mtu, ..RouteTarget::via(&self.name, hop) }
    }

    fn nets_of(&self, own: IpAddr) -> impl Iterator<Item = &IpNet> {
        self.nets.iter().filter(move |net| net.addr().is_ipv4() == own.is_ipv4())
    }

    fn default_routes(&self) -> Vec<(IpNet, RouteTarget)> {
        match &self.routing {
            Routing::Network => Vec::new(),
            Routing::Link(routes) => routes.clone(),
            Routing::Mesh => {
                let route = |(_, _, hop): &(IpAddr, u8, IpAddr)| {
                    (default_net(hop.is_ipv4()), self.route_via(*hop))
                };
                self.addresses.iter().map(route).collect()
            }
        }
    }
}

/// Returns the addresses, neighbours, routes and routing rules of a container's namespace. The
/// default route uses the mesh if the container may send outbound traffic through it, or else the
/// first local network with the highest priority that has a gateway. Replies leave through the
/// interface on which the request arrived. If the node has no outbound IPv6, only replies go out
/// over IPv6.
pub(crate) fn desired_state(
    interfaces: &[Interface],
    outward: bool,
    v6_outwards: bool,
) -> (DesiredState, Vec<SourceRule>) {
    let mut wanted = DesiredState::default();
    let mut rules = Vec::new();
    let mesh = interfaces.iter().position(|item| item.routing == Routing::Mesh);
    let link = (0..interfaces.len())
        .filter(
            |at| matches!(&interfaces[*at].routing, Routing::Link(routes) if !routes.is_empty()),
        )
        .min_by_key(|at| std::cmp::Reverse(interfaces[*at].gateway_priority));
    let default = if outward { mesh.or(link) } else { link.or(mesh) };
    for (number, interface) in interfaces.iter().enumerate() {
        interface.add_to(&mut wanted);
        for (net, to) in interface.default_routes() {
            let v4 = net.addr().is_ipv4();
            let (table, order) = match Some(number) == default {
                true if v4 || v6_outwards => (MAIN_TABLE, None),
                true => (RETURN_TABLE, Some(RulePriority::After)),
                false => (REPLY_TABLES + number as u32, Some(RulePriority::Before)),
            };
            wanted.routes.insert(RouteKey { table, net }, to);
            let own = interface.addresses.iter().map(|(own, ..)| *own);
            for source in own.filter(|own| own.is_ipv4() == v4) {
                rules.extend(order.map(|order| SourceRule { source, table, order }));
                if order == Some(RulePriority::Before)
                    && matches!(interface.routing, Routing::Link(_))
                {
                    let to =
                        RouteTarget { source: Some(source), ..RouteTarget::link(&interface.name) };
                    for net in interface.nets_of(source) {
                        wanted.routes.insert(RouteKey { table, net: *net }, to);
                    }
                }
            }
        }
    }
    (wanted, rules)
}

/// Routes the replies of published ports through the mesh, even if the client's address lies in the
/// subnet of another interface.
///
/// Other clients are left to the main table. The kernel records a path's MTU in the route that
/// matches the reply's source address, but a wildcard UDP socket sends by the main table's route.
pub(crate) fn route_replies_through_mesh(
    interfaces: &[Interface],
    wanted: &mut DesiredState,
    rules: &mut Vec<SourceRule>,
) {
    let Some(number) = interfaces.iter().position(|it| it.routing == Routing::Mesh) else { return };
    let mesh = &interfaces[number];
    let table = REPLY_TABLES + number as u32;

    for (source, _, hop) in &mesh.addresses {
        let others: Vec<&IpNet> = interfaces.iter().flat_map(|it| it.nets_of(*source)).collect();
        let rule = SourceRule { source: *source, table, order: RulePriority::Before };
        if !others.is_empty() && !rules.contains(&rule) {
            let route = |net: &IpNet| (RouteKey { table, net: *net }, mesh.route_via(*hop));
            wanted.routes.extend(others.into_iter().map(route));
            rules.push(rule);
        }
    }
}

/// Returns the address with the prefix length and the gateway of its subnet.
fn with_subnet(address: IpAddr, part: &NetworkPart) -> Option<(IpAddr, u8, IpAddr)> {
    let (net, gateway) = part.subnets.iter().find(|(net, _)| net.contains(&address))?;
    Some((address, net.prefix_len(), *gateway))
}

/// Returns the lines for `/etc/hosts`: the host name with its addresses on each network, and the
/// user's entries.
pub(crate) fn host_lines(
    wanted: &ContainerNetwork,
    container: &LocalContainer,
) -> io::Result<Vec<(IpAddr, String)>> {
    let mut lines = Vec::new();
    let own: Vec<IpAddr> = match container.links.first() {
        Some(first) if first.network.is_none() => first.addresses().collect(),
        Some(_) => {
            let networks = container.links.iter().filter(|end| end.network.is_some());
            networks.flat_map(LocalLink::addresses).collect()
        }
        // With the `host` or `none` network, the container's address is loopback.
        None => vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()],
    };
    if !wanted.hostname.is_empty() {
        lines.extend(own.into_iter().map(|address| (address, wanted.hostname.clone())));
    }
    lines.extend(extra_hosts(&wanted.hosts)?);
    Ok(lines)
}

/// Parses lines for `/etc/hosts` that are given as `name:address`.
pub fn extra_hosts(hosts: &[String]) -> io::Result<Vec<(IpAddr, String)>> {
    let mut lines = Vec::new();
    for line in hosts {
        let (name, address) = line
            .split_once(['=', ':'])
            .ok_or_else(|| io::Error::other(format!("host {line:?} must be NAME:ADDRESS")))?;
        let text = address.trim_matches(['[', ']']);
        let address = text
            .parse::<IpAddr>()
            .map_err(|_| io::Error::other(format!("host {line:?}: {text:?} is not an address")))?;
        lines.push((address, name.to_owned()));
    }
    Ok(lines)
}

/// Creates a container's link to a network, without the names of its ends.
pub(crate) fn local_link(attachment: &Attachment, asked_by: AttachedBy) -> LocalLink {
    LocalLink {
        network: Some(attachment.network),
        asked_by,
        v4: attachment.v4,
        v6: attachment.v6,
        hardware: task_mac(attachment.v4, attachment.v6),
        ..LocalLink::default()
    }
}

/// Returns the requested host ports, with the ports that were chosen for them.
#[must_use]
pub fn chosen_ports(container: &LocalContainer) -> Vec<HostPort> {
    let port = |port: &netplan::HostPortPlan| HostPort {
        protocol: port.protocol,
        target: port.target,
        published: port.published,
        host: port.host.clone(),
    };
    container.host_ports.iter().map(port).collect()
}

/// Returns the changes that build a state from nothing.
pub(crate) fn additions(wanted: &DesiredState) -> StateChanges {
    wanted.changes_from(&DesiredState::default(), netplan::SurplusPolicy::Keep)
}

/// The result of connecting a container.
#[derive(Debug, Default)]
pub(crate) struct ConnectResult {
    /// The number of differences inside the namespace.
    pub(crate) differing: usize,
    /// The container's namespace, if links were created.
    pub(crate) inside: Option<NamespaceHandle>,
}

impl ConnectResult {
    /// Waits briefly until the IPv6 addresses are usable. The kernel activates one some time after
    /// it was added, once its lock on links is free, and drops packets for it until then.
    pub(crate) fn wait_for_addresses(self, container: &LocalContainer) -> io::Result<()> {
        let Some(mut inside) = self.inside.filter(|it| it.has_ipv6) else { return Ok(()) };
        let mut looks = 0..ADDRESS_POLLS;
        for address in container.links.iter().filter_map(|end| end.v6) {
            // Let the kernel's worker thread run on this CPU.
            std::thread::yield_now();
            while !inside.route.is_local(address.into())?
                && let Some(look) = looks.next()
            {
                match look < ADDRESS_POLLS_WITHOUT_SLEEP {
                    true => std::thread::yield_now(),
                    false => std::thread::sleep(ADDRESS_PERIOD),
                }
            }
        }
        Ok(())
    }
}

/// Applies a service's driver options to the planned links. The links of a running container stay
/// as they are.
pub(crate) fn apply_driver_options(
    wanted: &ContainerNetwork,
    known: &LocalContainer,
    plan: &mut LocalContainer,
) -> io::Result<()> {
    if wanted.driver_options.is_empty() {
        return Ok(());
    }

    for end in &mut plan.links {
        let options = end.network.and_then(|network| wanted.driver_options.get(&network));
        let options = options.map(InterfaceOptions::parse).unwrap_or_default();
        (end.interface, end.options.sysctls) = match known.link(end.network) {
            Some(known) => (known.interface.clone(), known.options.sysctls.clone()),
            None => (options.name.unwrap_or_default(), options.sysctls),
        };
    }

    for at in 0..plan.links.len() {
        let name = plan.links[at].interface.as_str();
        if name.is_empty() {
            plan.links[at].interface = free_interface(plan, None);
        } else if name == "lo" || plan.links[..at].iter().any(|end| end.interface == name) {
            let message = format!("--network: the container already has an interface {name}");
            return Err(io::Error::other(message));
        }
    }
    Ok(())
}

/// Returns the first interface name that the container does not use.
pub(crate) fn free_interface(container: &LocalContainer, prefix: Option<&str>) -> String {
    let prefix = prefix.unwrap_or("eth");
    let taken = |name: &String| container.links.iter().any(|end| end.interface == *name);
    let mut names = (0..=container.links.len()).map(|number| format!("{prefix}{number}"));
    names.find(|name| !taken(name)).unwrap_or_default()
}

fn default_net(v4: bool) -> IpNet {
    if v4 { IpNet::V4(ipnet::Ipv4Net::default()) } else { IpNet::V6(ipnet::Ipv6Net::default()) }
}

/// The first of the routing tables for replies, one per interface.
const REPLY_TABLES: u32 = RETURN_TABLE + 1;

/// A tenth of a second in total, which is far more than is needed.
const ADDRESS_POLLS: u32 = 500;
/// A poll takes about 20 µs, and a sleep several times as long.
const ADDRESS_POLLS_WITHOUT_SLEEP: u32 = 10;
const ADDRESS_PERIOD: Duration = Duration::from_micros(200);
