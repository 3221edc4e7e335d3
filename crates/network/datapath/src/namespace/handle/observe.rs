//! Reads a namespace's state from the kernel, so that it can be compared with the plan.

use std::collections::BTreeMap;
use std::io;

use ipnet::IpNet;
use linux_net::route::{self, V4, V6};
use netplan::{DesiredState, Elements, LinkName, RouteKey, link};

use super::{NamespaceHandle, Ownership};

impl NamespaceHandle {
    /// Reads everything in the kernel that could be ours: addresses, neighbours, routes and
    /// forwarding entries.
    pub(super) fn observe(&mut self) -> io::Result<DesiredState> {
        let names: BTreeMap<u32, String> =
            self.refresh_links()?.into_iter().map(|link| (link.index, link.name)).collect();
        let ours = |index: u32| {
            let name = names.get(&index)?;
            match &self.kind {
                Ownership::Host { link } if link != name => None,
                _ => Some(name.clone()),
            }
        };
        let mut seen = DesiredState::default();
        for (index, net) in self.route.addresses()? {
            if let Some(name) = ours(index).filter(|_| !net.addr().is_loopback()) {
                seen.addresses.insert((name, net));
            }
        }
        for family in [V4, V6] {
            for neighbour in self.route.neighbours(family)? {
                if let Some(name) = ours(neighbour.link).filter(|name| name != link::LOOPBACK) {
                    seen.neighbours.insert((name, neighbour.address), neighbour.mac);
                }
            }
            if matches!(self.kind, Ownership::Host { .. }) {
                continue;
            }
            for route in self.route.routes(family)? {
                if self.kind.is_ours(route.protocol) {
                    let to = netplan::RouteTarget {
                        link: names
                            .get(&route.link)
                            .filter(|_| is_led(&route))
                            .map(|name| LinkName::new(name)),
                        via: route.via,
                        source: route.source,
                        mtu: route.mtu,
                    };
                    seen.routes.insert(RouteKey { table: route.table, net: route.net }, to);
                }
            }
        }
        let devices = [link::VXLAN, link::FAR_VXLAN].map(|name| self.links.get(name).copied());
        for index in devices.into_iter().flatten().filter(|_| self.kind == Ownership::Own) {
            seen.forwarding.extend(self.route.forwarding(index)?);
        }
        Ok(seen)
    }

    /// Counts the addresses whose route to their own prefix has been deleted.
    pub(crate) fn missing_prefix_routes(&mut self, desired: &DesiredState) -> io::Result<usize> {
        let routes = [self.route.routes(V4)?, self.route.routes(V6)?].concat();
        let is_missing = |(index, address): &(u32, IpNet)| {
            !routes.iter().any(|route| route.link == *index && route.net == address.trunc())
        };
        Ok(self
            .prefixed_addresses(&self.supported_part(desired))
            .into_iter()
            .filter(is_missing)
            .count())
    }

    /// Returns the addresses for which the kernel adds a route, with their links' indexes.
    pub(super) fn prefixed_addresses(&self, desired: &DesiredState) -> Vec<(u32, IpNet)> {
        let routed = desired.addresses.iter().filter(|(name, address)| {
            self.kind != Ownership::Container
                && name != link::LOOPBACK
                && address.prefix_len() < address.max_prefix_len()
        });
        routed.filter_map(|(name, address)| Some((*self.links.get(name)?, *address))).collect()
    }

    pub(super) fn observe_elements(&mut self) -> io::Result<BTreeMap<&'static str, Elements>> {
        let Some(filter) = &mut self.filter else { return Ok(BTreeMap::new()) };
        let Some(first) = filter.tables.first() else { return Ok(BTreeMap::new()) };
        match filter.socket.elements(&first.table) {
            // A table of an earlier build may lack a set.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeMap::new()),
            elements => elements,
        }
    }
}

fn is_led(route: &route::Route) -> bool {
    route.kind == libc::RTN_UNICAST
}
