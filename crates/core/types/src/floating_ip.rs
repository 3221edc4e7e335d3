//! Floating IPs: addresses that one node holds at a time, and that move when it fails.
//!
//! A cluster label lists the addresses. The leader stores a [`FloatingIp`] for each, which gives
//! the nodes their [`FloatingOrder`]s. They respond with [`FloatingReport`]s.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::labels::{FLOATING_IP, FLOATING_IPS};
use crate::{Cluster, ClusterSpec, NodeId, NodeSpec, limits};

/// The option that errors name.
pub const FLAG: &str = "--floating-ip";

/// Where one address is, and where it is moving.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FloatingIp {
    pub address: IpAddr,
    pub owner: Option<FloatingClaim>,
    /// It becomes the owner once it holds the address. Until then, the owner keeps serving.
    pub successor: Option<FloatingClaim>,
    /// The successor takes the address even if the owner still responds.
    pub must_move: bool,
    /// The leader's hook routes the address to its owner, which may be on any subnet.
    pub is_routed: bool,
    /// The site that the address stays in. It is empty until the address has had an owner.
    pub site: String,
}

/// A node's permission to hold an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FloatingClaim {
    pub node: NodeId,
    /// If two nodes hold the address, the higher generation wins.
    pub generation: u32,
}

/// Tells a node to hold an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FloatingOrder {
    pub address: IpAddr,
    pub generation: u32,
    /// A part of the cluster's ID, by which its nodes recognize each other's announcements.
    pub cluster_tag: u16,
    /// The node takes the address even if a node with a lower generation still responds.
    pub displaces: bool,
    pub is_routed: bool,
}

/// How far a node has come with an order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FloatingReport {
    pub address: IpAddr,
    pub generation: u32,
    pub state: FloatingState,
    /// The other host's MAC address in a conflict, or the reason for a failure.
    pub detail: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FloatingState {
    Probing = 1,
    Held = 2,
    /// The previous owner still responds.
    Waiting = 3,
    /// An unrelated host responds.
    Conflict = 4,
    /// A node with a higher generation has announced the address.
    Yielded = 5,
    Failed = 6,
}

impl FloatingState {
    #[must_use]
    pub fn from_number(number: u32) -> Option<Self> {
        [Self::Probing, Self::Held, Self::Waiting, Self::Conflict, Self::Yielded, Self::Failed]
            .into_iter()
            .find(|state| *state as u32 == number)
    }
}

/// Why an address doesn't accept connections, and what the user can do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FloatingOutage {
    pub reason: String,
    pub hint: String,
}

impl FloatingIp {
    #[must_use]
    pub fn new(address: IpAddr) -> Self {
        Self {
            address,
            owner: None,
            successor: None,
            must_move: false,
            is_routed: false,
            site: String::new(),
        }
    }

    #[must_use]
    pub fn is_owned_by(&self, node: NodeId) -> bool {
        self.owner.is_some_and(|owner| owner.node == node)
    }
}

impl FloatingOrder {
    #[must_use]
    pub fn report(&self, state: FloatingState, detail: String) -> FloatingReport {
        FloatingReport { address: self.address, generation: self.generation, state, detail }
    }
}

impl Cluster {
    /// Returns the addresses that a node should hold. A rehearsal must not take the real cluster's.
    #[must_use]
    pub fn floating_orders(&self, node: NodeId) -> Vec<FloatingOrder> {
        if self.restored.as_ref().is_some_and(|restored| restored.is_rehearsal) {
            return Vec::new();
        }

        let [.., high, low] = self.id.to_bytes();
        let order = |ip: &FloatingIp| {
            let claim = ip.successor.into_iter().chain(ip.owner).find(|it| it.node == node)?;
            Some(FloatingOrder {
                address: ip.address,
                generation: claim.generation,
                cluster_tag: u16::from_be_bytes([high, low]),
                displaces: ip.must_move || ip.is_owned_by(node),
                is_routed: ip.is_routed,
            })
        };
        self.floating_ips.iter().filter_map(order).collect()
    }
}

impl ClusterSpec {
    #[must_use]
    pub fn floating_ips(&self) -> BTreeSet<IpAddr> {
        self.labels.get(FLOATING_IPS).and_then(|list| parse_list(list).ok()).unwrap_or_default()
    }

    pub fn set_floating_ips(&mut self, addresses: &BTreeSet<IpAddr>) {
        let texts: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
        if texts.is_empty() {
            self.labels.remove(FLOATING_IPS);
        } else {
            self.labels.insert(FLOATING_IPS.to_owned(), texts.join(","));
        }
    }
}

impl NodeSpec {
    /// `false` if an administrator has excluded the node from holding floating IPs.
    #[must_use]
    pub fn accepts_floating_ips(&self) -> bool {
        self.labels.get(FLOATING_IP).is_none_or(|value| value != "false")
    }
}

/// # Errors
/// Fails unless the text is an address that other hosts can connect to.
pub fn parse_address(text: &str) -> Result<IpAddr, String> {
    let Ok(address) = text.trim().parse::<IpAddr>().map(|it| it.to_canonical()) else {
        return Err(format!("`{text}`: use an IP address without a prefix, such as 192.168.1.50"));
    };

    let is_special = match address {
        IpAddr::V4(v4) => v4.is_link_local() || v4.is_broadcast(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    };
    if is_special || address.is_unspecified() || address.is_loopback() || address.is_multicast() {
        return Err(format!("{address} is reserved: use a free address on the nodes' subnet"));
    }
    Ok(address)
}

pub(crate) fn parse_list(list: &str) -> Result<BTreeSet<IpAddr>, String> {
    let parts = list.split(',').filter(|part| !part.trim().is_empty());
    let addresses = parts.map(parse_address).collect::<Result<BTreeSet<_>, _>>()?;
    if addresses.len() > limits::FLOATING_IPS_MAX {
        return Err(format!("a cluster can have at most {} addresses", limits::FLOATING_IPS_MAX));
    }
    Ok(addresses)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_label_takes_only_host_addresses_and_needs_level_5() {
        let spec = |list: &str| ClusterSpec {
            labels: [(FLOATING_IPS.to_owned(), list.to_owned())].into(),
            ..ClusterSpec::default()
        };
        let valid = spec("10.0.0.5, fd00::5,::ffff:10.0.0.5");
        assert_eq!(valid.floating_ips().len(), 2);
        assert_eq!(crate::validate_cluster_spec(&valid), Ok(()));

        let many = (1..=17).map(|host| format!("10.0.0.{host}")).collect::<Vec<_>>().join(",");
        for list in ["10.0.0.5/24", "name", "127.0.0.1", "::", "fe80::1", "224.0.0.1", &many] {
            assert_eq!(
                crate::validate_cluster_spec(&spec(list)).unwrap_err().field,
                FLAG,
                "{list}"
            );
        }
    }
}
