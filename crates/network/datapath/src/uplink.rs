//! Finds the host's uplinks, which carry outbound traffic and traffic between nodes.
//!
//! Shoal's own links never count as uplinks.

use std::net::IpAddr;

use ipnet::IpNet;
use linux_net::nft::evaluate;
use linux_net::route::{Link, Route};

use crate::state::DataPathState;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Uplink {
    pub(crate) link: evaluate::Link,
    pub(crate) mtu: u32,
}

impl DataPathState {
    /// Returns the MTU for containers whose packets leave through the host, so that none has to be
    /// fragmented or rejected on the way.
    pub(crate) fn uplink_mtu(&self) -> u32 {
        self.host_info.uplink.as_ref().map_or(ETHERNET_MTU, |uplink| uplink.mtu)
    }
}

/// Finds the link of the default route, preferring IPv4. `own` is Shoal's link to the mesh.
pub(crate) fn find_uplink(links: &[Link], routes: &[Route], own: &str) -> Option<Uplink> {
    let is_default = |route: &&Route| {
        let leads = route.kind == libc::RTN_UNICAST && route.table == netplan::MAIN_TABLE;
        leads && route.net.prefix_len() == 0
    };
    let defaults = routes.iter().filter(is_default);
    let mut found = defaults.filter_map(|route| links.iter().find(|link| link.index == route.link));
    let link = found.find(|link| link.name != own)?;
    Some(Uplink { link: named(link), mtu: link.mtu })
}

pub(crate) fn find_link_with_address(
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
