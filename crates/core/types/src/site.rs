//! Sites, which decide whether two nodes talk plain VXLAN or use the encrypted tunnel.
//!
//! Two nodes are *near* if they have the same site and address family. All other pairs are *far*.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
pub use traversal::is_private;

pub use crate::labels::{RELAY, SITE};
use crate::{DataPath, IpFamily, NetworkKey, Node, NodeId};

/// The site of nodes with a private address that reach the managers without NAT.
pub const DEFAULT_SITE: &str = "default";
/// The label's value for a node that is far from all others.
pub const NO_SITE: &str = "none";
/// The MTU between sites. It is the least that IPv6 allows, and fits PPPoE and mobile links.
pub const FAR_MTU: u32 = 1_280;

/// How the leader has placed a node that has no site label.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SiteOrigin {
    /// The node or the managers run a release without sites.
    #[default]
    Unknown,
    /// It was a member before there were sites, so it stays in the default site.
    Kept,
    Local,
    /// It has had a public or translated address. Another leader may see it without NAT, so this
    /// never changes back.
    Remote,
    /// It has only reached the leader through another manager, so it may be anywhere. It is far
    /// from all others until a direct session shows where it is. A node that advertises a private
    /// address that its host lacks is unconfirmed too.
    Unconfirmed,
}

impl SiteOrigin {
    pub const ALL: [Self; 5] =
        [Self::Unknown, Self::Kept, Self::Local, Self::Remote, Self::Unconfirmed];

    /// `seen` is the address that the node's session comes from. `is_passed_on` means that it is
    /// another manager's, so the node can't reach the leader and may be anywhere.
    #[must_use]
    pub fn decide(
        known: &DataPath,
        new: &DataPath,
        seen: Option<IpAddr>,
        is_passed_on: bool,
    ) -> Self {
        let is_public = new.address.is_some_and(|address| !is_private(address));
        // A node reports `Local` if its user has chosen a separate network for the data path, and
        // `Remote` if it advertises a router's address. It reports `Unconfirmed` if that address
        // may be a typo, so that it is placed again after a correction.
        let seen = seen.filter(|_| new.site != Self::Local);
        let is_passed_on = is_passed_on && seen.is_some() && seen != new.address;
        // A route to a public address proves nothing, since a VPN client adds such routes.
        let is_translated =
            seen.is_some_and(|seen| !is_private(seen) || new.is_translated_to(seen));
        match known.site {
            Self::Unknown if new.far_port == 0 => Self::Unknown,
            Self::Unknown if known.address.is_some() && known.far_port == 0 => Self::Kept,
            Self::Kept | Self::Remote => known.site,
            _ if is_public || new.site == Self::Remote => Self::Remote,
            _ if new.site == Self::Unconfirmed => Self::Unconfirmed,
            Self::Local if is_passed_on && known.address == new.address => Self::Local,
            _ if is_passed_on => Self::Unconfirmed,
            _ if is_translated => Self::Remote,
            _ => Self::Local,
        }
    }
}

impl DataPath {
    /// Returns `true` if there is NAT between the node and a manager that sees it at this address.
    /// A node with a separate network for its data path has a route to both addresses.
    #[must_use]
    pub fn is_translated_to(&self, seen: IpAddr) -> bool {
        let seen = seen.to_canonical();
        self.address.is_some_and(|own| IpFamily::of(seen) == IpFamily::of(own) && seen != own)
            && !seen.is_loopback()
            && !self.routes.iter().any(|net| net.contains(&seen))
    }
}

impl Node {
    /// Returns `None` if the node is far from all others.
    #[must_use]
    pub fn site(&self) -> Option<&str> {
        let origin = self.description.data_path.site;
        match self.spec.labels.get(SITE).map(String::as_str) {
            Some(NO_SITE) => None,
            Some("") | None if matches!(origin, SiteOrigin::Remote | SiteOrigin::Unconfirmed) => {
                None
            }
            Some("") | None => Some(DEFAULT_SITE),
            Some(site) => Some(site),
        }
    }

    /// Returns `None` if the node has no tunnel between sites, which makes it near to all others.
    #[must_use]
    pub fn site_group(&self) -> Option<SiteGroup> {
        let path = &self.description.data_path;
        let own = path.address.or_else(|| self.status.address.parse().ok());
        let own = own.filter(|_| self.number != 0 && path.far_port != 0)?;
        Some(match self.site() {
            Some(site) => SiteGroup::Shared { site: site.to_owned(), is_ipv6: own.is_ipv6() },
            None => SiteGroup::Alone,
        })
    }

    /// Returns `true` if the two nodes use the tunnel between sites.
    #[must_use]
    pub fn is_far_from(&self, other: &Self) -> bool {
        self.site_group().zip(other.site_group()).is_some_and(|(own, it)| own.is_far_from(&it))
    }
}

/// The nodes that are near to each other.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SiteGroup {
    /// A node without a site.
    Alone,
    Shared {
        site: String,
        is_ipv6: bool,
    },
}

impl SiteGroup {
    #[must_use]
    pub fn is_far_from(&self, other: &Self) -> bool {
        *self == Self::Alone || self != other
    }
}

/// The tunnel between sites, as one node needs it. Without peers, the node has no such tunnel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FarMap {
    /// The node's own UDP port.
    pub port: u16,
    pub is_relay: bool,
    /// Sorted by number.
    pub peers: Vec<FarPeer>,
}

/// A node at the other end of the tunnel between sites.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FarPeer {
    pub node: NodeId,
    pub name: String,
    pub number: u32,
    /// Its newest key, once it has published one.
    pub key: Option<NetworkKey>,
    /// Where it may be reached without a relay. For a manager, this is its TCP address too.
    pub endpoint: Option<SocketAddr>,
    /// Its own data path address. Older managers leave it out.
    pub address: Option<IpAddr>,
    /// If it isn't far, the pair is only connected because one of them is a relay.
    pub is_far: bool,
    pub is_relay: bool,
    pub is_manager: bool,
}

/// The path to a node in another site, in words for the user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PeerPath {
    #[serde(rename = "PeerID")]
    pub peer_id: String,
    pub peer: String,
    /// Such as `direct` or `relay vps (TCP)`.
    pub path: String,
    /// Why there is no direct UDP path. It is empty if there is one.
    pub reason: String,
    pub round_trip_ms: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::SiteOrigin::{Kept, Local, Remote, Unconfirmed, Unknown};
    use super::*;

    #[test]
    fn only_new_nodes_with_a_public_or_translated_address_become_remote() {
        // What was known, whether it had an address, the node's address, and what the leader sees.
        for (site, was_described, own, seen, is_passed_on, expected) in [
            (Unknown, false, "10.0.0.2", "10.0.0.2", false, Local),
            (Unknown, false, "100.100.0.2", "100.100.0.2", false, Local),
            (Unknown, false, "192.168.1.2", "203.0.113.9", false, Remote),
            (Unknown, false, "203.0.113.9", "203.0.113.9", false, Remote),
            (Unknown, false, "192.168.1.2", "2001:db8::2", false, Remote),
            (Unknown, false, "192.168.1.2", "10.0.0.3", true, Unconfirmed),
            (Unconfirmed, true, "10.0.0.2", "10.0.0.3", true, Unconfirmed),
            (Unconfirmed, true, "10.0.0.2", "10.0.0.2", false, Local),
            (Unconfirmed, true, "10.0.0.2", "203.0.113.9", false, Remote),
            (Unknown, true, "203.0.113.9", "203.0.113.9", false, Kept),
            (Kept, true, "192.168.1.2", "203.0.113.9", false, Kept),
            (Local, true, "192.168.1.2", "203.0.113.9", false, Remote),
            (Local, true, "10.0.1.2", "10.0.0.3", true, Local),
            (Remote, true, "192.168.1.2", "192.168.1.2", false, Remote),
        ] {
            let new = DataPath { address: own.parse().ok(), far_port: 2377, ..DataPath::default() };
            let address = new.address.filter(|_| was_described);
            let known = DataPath { site, address, ..DataPath::default() };
            let found = SiteOrigin::decide(&known, &new, seen.parse().ok(), is_passed_on);
            assert_eq!(found, expected, "{site:?} {own} {seen}");
        }
    }

    fn path(address: &str, site: SiteOrigin) -> DataPath {
        let routes = ["0.0.0.0/1", "128.0.0.0/1"].map(|net| net.parse().unwrap()).into();
        DataPath {
            address: address.parse().ok(),
            far_port: 2377,
            site,
            routes,
            ..Default::default()
        }
    }

    #[test]
    fn a_route_does_not_make_a_node_local_through_a_vpn_or_another_manager() {
        let new = path("10.0.0.7", Unknown);
        let decide = |known: &DataPath, seen: &str, is_passed_on| {
            SiteOrigin::decide(known, &new, seen.parse().ok(), is_passed_on)
        };
        assert_eq!(decide(&DataPath::default(), "10.1.0.7", false), Local);
        assert_eq!(decide(&DataPath::default(), "203.0.113.9", false), Remote);
        assert_eq!(decide(&DataPath::default(), "10.0.0.3", true), Unconfirmed);
        assert_eq!(decide(&path("10.0.0.7", Local), "10.0.0.3", true), Local);
        assert_eq!(decide(&path("10.0.0.8", Local), "10.0.0.3", true), Unconfirmed);
    }

    #[test]
    fn a_node_is_far_only_until_its_mistyped_address_is_corrected() {
        let mistyped = path("10.0.0.1", Unconfirmed);
        let seen = "10.9.0.1".parse().ok();
        assert_eq!(SiteOrigin::decide(&mistyped, &mistyped, seen, false), Unconfirmed);

        let corrected = path("10.0.0.1", Unknown);
        assert_eq!(SiteOrigin::decide(&mistyped, &corrected, corrected.address, false), Local);
    }

    #[test]
    fn the_first_manager_is_placed_like_any_other_node() {
        for (address, expected) in [("203.0.113.9", Remote), ("10.0.0.1", Local)] {
            let own = path(address, Unknown);
            assert_eq!(SiteOrigin::decide(&own, &own, own.address, false), expected);
        }
    }
}
