//! The links of the host by which packets leave it, and come to it from other nodes.
//!
//! Owns: finding them. Does not know: what depends on them.
//! Invariant: a link of our own is never one of them.

use std::net::IpAddr;

use ipnet::IpNet;

use crate::kernel::nft::packet;
use crate::kernel::route::{Link, Route};
use crate::node::Node;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Uplink {
    pub(crate) link: packet::Link,
    /// Of its packets.
    pub(crate) mtu: u32,
}

impl Node {
    /// Of links to containers whose packets leave by the host: the size that the uplink takes, so
    /// that none has to be cut or refused on its way.
    pub(crate) fn uplink_mtu(&self) -> u32 {
        self.around.uplink.as_ref().map_or(ETHERNET_MTU, |uplink| uplink.mtu)
    }
}

/// Where the default route leads, IPv4's before IPv6's; `own` is our link to the mesh.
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

/// The link that has an address of the host.
pub(crate) fn find_holder(
    links: &[Link],
    addresses: &[(u32, IpNet)],
    address: Option<IpAddr>,
) -> Option<packet::Link> {
    let (index, _) = addresses.iter().find(|(_, net)| Some(net.addr()) == address)?;
    links.iter().find(|link| link.index == *index).map(named)
}

fn named(link: &Link) -> packet::Link {
    packet::Link { name: link.name.clone(), index: link.index }
}

/// Without an uplink.
const ETHERNET_MTU: u32 = 1500;
