//! Adapts a plan to a namespace that has no IPv6.
//!
//! IPv4 routes normally reach other nodes through IPv6 next hops. A next hop only selects a MAC
//! address, so replacing it with an IPv4 one changes nothing that other nodes can see.

use std::net::{IpAddr, Ipv4Addr};

use crate::node_addresses::{RETURN_HOP, link_v4, number_of};
use crate::state::{DesiredState, MacAddress, RouteKey, RouteTarget, StateChanges};

impl DesiredState {
    /// Set elements stay, because nftables accepts both families on every host.
    #[must_use]
    pub fn into_ipv4_only(mut self) -> Self {
        self.addresses.retain(|(_, net)| net.addr().is_ipv4());
        self.routes = self.routes.into_iter().filter_map(ipv4_route).collect();
        self.neighbours = self.neighbours.into_iter().filter_map(ipv4_neighbour).collect();
        self
    }
}

impl StateChanges {
    #[must_use]
    pub fn into_ipv4_only(mut self) -> Self {
        self.addresses.retain(|(_, net)| net.addr().is_ipv4());
        self.routes = self.routes.into_iter().filter_map(ipv4_route).collect();
        self.neighbours = self.neighbours.into_iter().filter_map(ipv4_neighbour).collect();

        self.addresses_gone.retain(|(_, net)| net.addr().is_ipv4());
        self.routes_gone.retain(|key| key.net.addr().is_ipv4());
        let gone = self.neighbours_gone.into_iter();
        self.neighbours_gone =
            gone.filter_map(|(link, hop)| Some((link, ipv4_hop(hop)?))).collect();
        self
    }
}

/// Returns `None` for a route that can't exist without IPv6.
#[must_use]
pub fn ipv4_route((key, mut to): (RouteKey, RouteTarget)) -> Option<(RouteKey, RouteTarget)> {
    if let Some(hop) = to.via {
        to.via = Some(ipv4_hop(hop)?);
    }
    key.net.addr().is_ipv4().then_some((key, to))
}

type Neighbour = ((String, IpAddr), MacAddress);

fn ipv4_neighbour(((link, hop), mac): Neighbour) -> Option<Neighbour> {
    Some(((link, ipv4_hop(hop)?), mac))
}

fn ipv4_hop(hop: IpAddr) -> Option<IpAddr> {
    match hop {
        IpAddr::V4(_) => Some(hop),
        IpAddr::V6(hop) if hop == RETURN_HOP => Some(RETURN_HOP_V4.into()),
        IpAddr::V6(hop) => number_of(hop).map(|number| link_v4(number).into()),
    }
}

/// Lies outside the range of [`link_v4`].
const RETURN_HOP_V4: Ipv4Addr = Ipv4Addr::new(241, 0, 0, 1);
