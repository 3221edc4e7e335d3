//! Derives link names, table names and node-local subnets from a daemon's instance ID.
//!
//! Two instances never share a name.

use std::io;
use std::net::Ipv6Addr;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use netplan::{MeshSubnets, NetworkPlanner};
use types::limits::MESH_PREFIX;
use types::{LocalNetwork, NetworkDriver};

use crate::DataPathError;

/// The names that are derived from the instance ID.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct InstanceNames {
    /// The six-byte prefix of links on the host.
    pub(crate) link_prefix: String,
    /// The host's end of its link to the mesh.
    pub(crate) gateway: String,
    pub(crate) alias: String,
    pub(crate) table: String,
    pub(crate) guard_table: String,
    pub(crate) bans_table: String,
    /// The link group that is used to delete many links in one step.
    pub(crate) group: u32,
    hash: u64,
}

impl InstanceNames {
    pub(crate) fn new(instance: &str) -> io::Result<Self> {
        let allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
        if instance.is_empty() || instance.len() > 32 || !instance.bytes().all(allowed) {
            return Err(io::Error::other(format!(
                "instance ID {instance:?} must be 1 to 32 letters, digits and hyphens"
            )));
        }
        let hash = fnv(instance);
        let link_prefix = format!("s{}-", base36(hash, 4));
        Ok(Self {
            gateway: format!("{link_prefix}gw"),
            link_prefix,
            alias: format!("shoal/{instance}"),
            table: format!("shoal-{instance}"),
            guard_table: format!("shoal-{instance}_guard"),
            bans_table: format!("shoal-{instance}_bans"),
            // Group 0 is the default for every link.
            group: hash as u32 | 1 << 31,
            hash,
        })
    }

    /// Returns the alias of a container's links.
    pub(crate) fn alias_of(&self, container: &str) -> String {
        format!("{}/{container}", self.alias)
    }

    /// Returns a unique local IPv6 subnet for this instance.
    fn v6(&self, attempt: u16) -> Ipv6Net {
        let [a, b, c, d, e, ..] = self.hash.to_be_bytes();
        Ipv6Net::new_assert(unique_local([a, b, c, d, e], attempt), 64)
    }

    /// Returns the prefix from which local networks get their IPv6 subnets.
    pub(crate) fn local_v6(&self) -> Ipv6Net {
        let [.., a, b, c, d, e] = self.hash.to_be_bytes();
        Ipv6Net::new_assert(unique_local([a, b, c, d, e], 0), 48)
    }

    /// Returns the name of the network's bridge or parent on the host.
    pub(crate) fn local_device(&self, network: &LocalNetwork) -> String {
        let own = |letter: char| {
            let id = network.id.to_string();
            format!("{}{letter}{}", self.link_prefix, &id[id.len() - ID_CHARS..])
        };
        match network.spec.driver {
            NetworkDriver::Bridge => {
                network.bridge_name().map_or_else(|| own('b'), ToOwned::to_owned)
            }
            // Its `parent` option is the plugin's business.
            NetworkDriver::Plugin => own('p'),
            _ => network.parent().map_or_else(|| own('d'), ToOwned::to_owned),
        }
    }
}

/// Generates the names of containers' links.
#[derive(Debug, Default)]
pub(crate) struct LinkNames {
    last: u64,
}

impl LinkNames {
    /// Returns a name that no container's link has had since this daemon started.
    pub(crate) fn generate(&mut self, planner: &NetworkPlanner) -> String {
        loop {
            self.last += 1;
            let name = task_link(self.last);
            let mut ends = planner.containers().values().flat_map(|container| &container.links);
            if !ends.any(|end| end.link.ends_with(&name)) {
                return name;
            }
        }
    }
}

fn unique_local([a, b, c, d, e]: [u8; 5], subnet: u16) -> Ipv6Addr {
    let word = |high, low| u16::from_be_bytes([high, low]);
    Ipv6Addr::new(word(0xfd, a), word(b, c), word(d, e), subnet, 0, 0, 0, 0)
}

/// Returns the subnets that this instance already uses, or else the first that overlap no route.
pub(crate) fn choose_mesh_subnets(
    names: &InstanceNames,
    own: &[IpNet],
    routes: &[IpNet],
    requested: Option<Ipv4Net>,
) -> Option<MeshSubnets> {
    let overlaps = |net: &IpNet| {
        let specific = routes.iter().filter(|other| other.prefix_len() > 0);
        specific.clone().any(|other| other.contains(net) || net.contains(other))
    };
    let used = |net: &IpNet| own.iter().any(|address| net.contains(&address.addr()));
    let choose = |candidates: &[IpNet]| {
        let chosen = candidates.iter().find(|net| used(net));
        chosen.or_else(|| candidates.iter().find(|net| !overlaps(net))).copied()
    };
    let in_use = own.iter().find_map(|address| match address {
        IpNet::V4(v4) => Some(Ipv4Net::new_assert(v4.addr(), MESH_PREFIX).trunc()),
        IpNet::V6(_) => None,
    });
    let mut candidates = match requested {
        Some(requested) => vec![requested],
        None => CANDIDATES.iter().filter_map(|text| text.parse().ok()).collect(),
    };
    candidates.retain(|net| !overlaps(&IpNet::V4(*net)));
    // Containers may depend on the subnet in use, so a new setting waits for a reboot.
    let v4 = in_use.or(candidates.first().copied())?;
    let candidates: Vec<IpNet> = (0..V6_CANDIDATES).map(|n| names.v6(n).into()).collect();
    match choose(&candidates)? {
        IpNet::V6(v6) => Some(MeshSubnets { v4, v6 }),
        IpNet::V4(_) => None,
    }
}

/// Returns the name of a container's link, from a number that only increases.
fn task_link(number: u64) -> String {
    format!("{}{}", netplan::link::TASK_PREFIX, base36(number, 10).trim_end_matches('0'))
}

/// Writes the least significant digit first.
fn base36(mut number: u64, length: usize) -> String {
    let mut out = String::with_capacity(length);
    for _ in 0..length {
        out.push(char::from(b"0123456789abcdefghijklmnopqrstuvwxyz"[(number % 36) as usize]));
        number /= 36;
    }
    out
}

/// FNV-1a.
fn fnv(text: &str) -> u64 {
    text.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

pub(crate) fn check_id(id: &str) -> Result<(), DataPathError> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-');
    if id.is_empty() || id.len() > 64 || !id.bytes().all(allowed) {
        return Err(DataPathError::InvalidId(id.to_owned()));
    }
    Ok(())
}

/// The ranges for node-local addresses, each with room for 4,086 containers. The first two are
/// reserved for benchmarks (RFC 2544), so they leave every private range to the user. A host keeps
/// the range that it already uses until it reboots.
pub const CANDIDATES: &[&str] = &[
    "198.19.224.0/20",
    "198.19.208.0/20",
    "172.30.240.0/20",
    "172.29.240.0/20",
    "172.28.240.0/20",
    "172.27.240.0/20",
    "172.26.240.0/20",
    "172.25.240.0/20",
    "10.213.240.0/20",
    "10.214.240.0/20",
    "192.168.240.0/20",
    "198.18.240.0/20",
];

const V6_CANDIDATES: u16 = 8;

/// Returns `true` for a link name of any Shoal daemon.
#[must_use]
pub fn is_own_link(name: &str) -> bool {
    let rest = name.strip_prefix('s').and_then(|rest| rest.split_once('-'));
    rest.is_some_and(|(hash, _)| {
        hash.len() == 4
            && hash.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
    })
}

/// Returns an instance's link prefix, if this is the name of its link to the mesh.
pub(crate) fn prefix_of_gateway(name: &str) -> Option<&str> {
    name.strip_suffix("gw").filter(|prefix| prefix.ends_with('-') && is_own_link(prefix))
}

/// How many characters of an ID go into a link's name.
const ID_CHARS: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subnets_without_routes_are_chosen() {
        let first = CANDIDATES[0];
        let second = CANDIDATES[1];
        for (own, routes, chosen) in [
            (vec![], vec![], first),
            (vec![], vec!["0.0.0.0/0", "::/0", "10.0.0.0/24"], first),
            (vec![], vec!["198.19.224.0/19"], second),
            (vec![], vec!["198.19.225.7/32"], second),
            (vec![], vec!["198.18.0.0/15"], "172.30.240.0/20"),
            (vec!["172.29.240.1/30"], vec!["172.29.240.0/30"], "172.29.240.0/20"),
            (vec!["10.99.0.1/30"], vec![], "10.99.0.0/20"),
        ] {
            let parse = |texts: Vec<&str>| -> Vec<IpNet> {
                texts.into_iter().map(|text| text.parse().unwrap()).collect()
            };
            let own = parse(own);
            let routes = parse(routes);
            let names = InstanceNames::new("a").unwrap();
            let links = choose_mesh_subnets(&names, &own, &routes, None).unwrap();
            assert_eq!(links.v4, chosen.parse().unwrap(), "{routes:?}");
            assert!(links.v6.network().is_unique_local());
        }
        let all: Vec<IpNet> =
            ["0.0.0.0/1", "128.0.0.0/1"].iter().map(|text| text.parse().unwrap()).collect();
        assert_eq!(choose_mesh_subnets(&InstanceNames::new("a").unwrap(), &[], &all, None), None);
    }

    #[test]
    fn names_carry_the_instance_and_fit() {
        let a = InstanceNames::new("node-a").unwrap();
        let b = InstanceNames::new("node-b").unwrap();
        assert_ne!(a.gateway, b.gateway);
        assert_eq!(a.link_prefix.len(), 6);
        assert_ne!(a.v6(0), b.v6(0));
        assert!(task_link(u64::MAX).len() <= 15);
        assert_ne!(task_link(36), task_link(1));
        for bad in ["", "a/b", "a b", &"x".repeat(33)] {
            assert!(InstanceNames::new(bad).is_err(), "{bad:?}");
        }
    }
}
