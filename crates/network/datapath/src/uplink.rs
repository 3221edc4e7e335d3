//! Reads the host's addresses and uplinks, which carry outbound traffic and traffic between nodes.
//!
//! Shoal's own links never count as uplinks.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use ipnet::IpNet;
use linux_net::nft::evaluate;
use linux_net::route::{Link, Route, V4, V6, family_of};

use crate::state::DataPathState;

/// The state of the host, apart from Shoal's own links and tables.
#[derive(Debug, Default)]
pub(crate) struct HostInfo {
    /// The source address of this node's VXLAN packets.
    pub(crate) address: Option<IpAddr>,
    /// The link that has this address.
    pub(crate) address_link: Option<evaluate::Link>,
    /// The link of the default route, if there is one.
    pub(crate) uplink: Option<Uplink>,
    pub(crate) routed_sources: Vec<RoutedSource>,
    /// The subnets that the host has an address in.
    pub(crate) attached_networks: Vec<IpNet>,
    /// The node has outbound IPv6.
    pub(crate) has_v6_route: bool,
    /// Other firewalls' tables that rejected Shoal's rules at the last attempt.
    pub(crate) closed_tables: BTreeSet<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Uplink {
    pub(crate) link: evaluate::Link,
    pub(crate) mtu: u32,
}

/// Addresses of the host that have their own routing rule, as those on a second uplink do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RoutedSource {
    pub(crate) subnet: IpNet,
    /// The index of the link with the main table's default route, or zero if there is none.
    pub(crate) default_link: u32,
}

impl DataPathState {
    /// Reads the host's own addresses and routes again. Returns `true` if the plan has changed.
    pub(crate) fn refresh_host_info(&mut self) -> io::Result<bool> {
        let links = self.host.refresh_links()?;
        let all = self.host.route.addresses()?;
        self.host_info.address_link = find_link_with_address(&links, &all, self.host_info.address);
        let underlay = self.host_info.address_link.as_ref().map(|link| link.index);
        let mtu = links.iter().find(|link| Some(link.index) == underlay).map_or(0, |link| link.mtu);
        let changes = self.planner.set_underlay_mtu(mtu);
        self.apply_changes(changes, &BTreeSet::new())?;

        let mut routes = self.host.route.routes(V4)?;
        routes.extend(self.host.route.routes(V6)?);
        self.host_info.uplink = find_uplink(&links, &routes, &self.names.gateway);
        self.host_info.routed_sources = self.find_routed_sources(&all, &routes)?;

        let changes = self.set_attached_networks(&all);
        self.apply_changes(changes, &BTreeSet::new())?;
        let floating = self.host.route.floating_addresses()?.into_iter().map(|(_, it)| it);
        let changes = self.planner.set_floating_addresses(floating.collect());
        self.apply_changes(changes, &BTreeSet::new())?;

        let names: BTreeMap<u32, String> =
            links.into_iter().map(|link| (link.index, link.name)).collect();
        let mut addresses: BTreeMap<String, Vec<IpAddr>> = BTreeMap::new();
        for (index, net) in all {
            if let Some(name) = names.get(&index).filter(|_| !self.links.is_alias(net.addr())) {
                addresses.entry(name.clone()).or_default().push(net.addr());
            }
        }
        self.host_info.has_v6_route = routes.iter().any(|route| {
            route.net.prefix_len() == 0
                && route.net.addr().is_ipv6()
                && route.kind == libc::RTN_UNICAST
                && names.get(&route.link) != Some(&self.names.gateway)
        });
        let changes = self.planner.set_node_addresses(addresses);
        let changed = !changes.is_empty();
        self.apply_changes(changes, &BTreeSet::new())?;
        Ok(changed)
    }

    /// Call this before the host's tables are first compared, or open connections would lose their
    /// rules for a moment.
    pub(crate) fn load_routed_sources(&mut self) -> io::Result<()> {
        let addresses = self.host.route.addresses()?;
        let routes = [self.host.route.routes(V4)?, self.host.route.routes(V6)?].concat();
        self.host_info.routed_sources = self.find_routed_sources(&addresses, &routes)?;
        // The first table is written whole, so it needs no list of changes.
        self.set_attached_networks(&addresses);
        Ok(())
    }

    fn set_attached_networks(
        &mut self,
        addresses: &[(u32, IpNet)],
    ) -> BTreeMap<netplan::NamespaceId, netplan::StateChanges> {
        let subnets = BTreeSet::from_iter(addresses.iter().map(|(_, net)| net.trunc()));
        self.host_info.attached_networks = subnets.into_iter().collect();
        self.planner.set_attached_networks(&self.host_info.attached_networks)
    }

    /// A source rule would otherwise send the host's own calls to published ports to the uplink.
    pub(crate) fn pin_routes_to_mesh(&mut self) -> io::Result<()> {
        let host = self.planner.desired(netplan::NamespaceId::Host);
        let Some(host) = host.filter(|_| !self.host_info.routed_sources.is_empty()) else {
            return Ok(());
        };

        for (name, address) in &host.addresses {
            let is_usable = self.host.has_ipv6 || address.addr().is_ipv4();
            if let Some(link) = self.host.index(name)?.filter(|_| is_usable) {
                self.host.route.pin_prefix_route(link, *address)?;
            }
        }
        Ok(())
    }

    fn find_routed_sources(
        &mut self,
        addresses: &[(u32, IpNet)],
        routes: &[Route],
    ) -> io::Result<Vec<RoutedSource>> {
        // There, nftables may not write to a packet's header.
        if linux_net::netns::is_in_user_namespace() {
            return Ok(Vec::new());
        }

        let mut sources = Vec::new();
        for family in [V4, V6] {
            let mut defaults = routes.iter().filter(|route| is_default(route));
            let default = defaults.find(|route| family_of(route.net.addr()) == family);
            let default_link = default.map_or(0, |route| route.link);

            let mut subnets = BTreeSet::from_iter(self.host.route.rule_sources(family)?);
            subnets.retain(|subnet| addresses.iter().any(|(_, own)| subnet.contains(&own.addr())));
            sources.extend(subnets.into_iter().map(|subnet| RoutedSource { subnet, default_link }));
        }
        Ok(sources)
    }

    /// Returns the MTU for containers whose packets leave through the host, so that none has to be
    /// fragmented or rejected on the way.
    pub(crate) fn uplink_mtu(&self) -> u32 {
        self.host_info.uplink.as_ref().map_or(ETHERNET_MTU, |uplink| uplink.mtu)
    }
}

/// Finds the link of the default route, preferring IPv4. `own` is Shoal's link to the mesh.
pub(crate) fn find_uplink(links: &[Link], routes: &[Route], own: &str) -> Option<Uplink> {
    let defaults = routes.iter().filter(|route| is_default(route));
    let mut found = defaults.filter_map(|route| links.iter().find(|link| link.index == route.link));
    let link = found.find(|link| link.name != own)?;
    Some(Uplink { link: named(link), mtu: link.mtu })
}

fn is_default(route: &Route) -> bool {
    let leads = route.kind == libc::RTN_UNICAST && route.table == netplan::MAIN_TABLE;
    leads && route.net.prefix_len() == 0
}

fn find_link_with_address(
    links: &[Link],
    addresses: &[(u32, IpNet)],
    address: Option<IpAddr>,
) -> Option<evaluate::Link> {
    let (index, _) = addresses.iter().find(|(_, net)| Some(net.addr()) == address)?;
    links.iter().find(|link| link.index == *index).map(named)
}

fn named(link: &Link) -> evaluate::Link {
    evaluate::Link { name: link.name.clone(), index: link.index }
}

/// The MTU to use if there is no uplink.
const ETHERNET_MTU: u32 = 1500;
