//! The defaults that a daemon's configuration sets for its local networks and containers.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};

use crate::{DnsConfig, LocalNetwork, NetworkSpec, Ulimit};

/// The address at which containers inside a container reach its resolver.
pub const NESTED_RESOLVER: Ipv4Addr = Ipv4Addr::new(169, 254, 0, 11);

/// A range from which local networks get their subnets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AddressPool {
    pub base: IpNet,
    /// The prefix length of each subnet.
    pub size: u8,
}

/// A node's settings for networks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkDefaults {
    /// The spec of the default bridge, if it differs from the built-in one.
    pub bridge: Option<NetworkSpec>,
    /// Containers get no network unless they name one.
    pub is_bridge_disabled: bool,
    pub address_pools: Vec<AddressPool>,
    /// Options for new bridge networks that don't set them.
    pub bridge_options: BTreeMap<String, String>,
    /// New bridge networks get IPv6 unless the request says otherwise.
    pub bridge_ipv6: bool,
    /// New bridge networks get no IPv4 unless the request says otherwise.
    pub bridge_without_ipv4: bool,
    /// At most one for each address family.
    pub host_gateways: Vec<IpAddr>,
    /// Overrides the host's `resolv.conf`.
    pub dns: DnsConfig,
    /// The subnet that connects the host to the routing mesh.
    pub mesh_subnet: Option<Ipv4Net>,
}

impl NetworkDefaults {
    /// Returns the default bridge, without its subnets.
    #[must_use]
    pub fn default_bridge(&self) -> LocalNetwork {
        let builtin = LocalNetwork::predefined_bridge();
        LocalNetwork { spec: self.bridge.clone().unwrap_or(builtin.spec), ..builtin }
    }

    /// Returns `true` if these settings could have produced this default bridge.
    #[must_use]
    pub fn describes(&self, bridge: &LocalNetwork) -> bool {
        let wanted = self.default_bridge().spec;
        let is_in_pools = |net: IpNet| {
            let same_family = |other: IpNet| other.addr().is_ipv4() == net.addr().is_ipv4();
            let bases = self.address_pools.iter().map(|pool| pool.base);
            let bases: Vec<IpNet> = bases.filter(|base| same_family(*base)).collect();
            wanted.ipam.iter().filter_map(|pool| pool.subnet).any(same_family)
                || bases.is_empty()
                || bases.iter().any(|base| base.contains(&net))
        };
        !self.is_bridge_disabled
            && wanted.ipam == bridge.spec.ipam
            && wanted.ipv6 == bridge.spec.ipv6
            && wanted.options == bridge.spec.options
            && bridge.nets().all(is_in_pools)
    }
}

/// A node's settings for containers that don't choose their own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ContainerDefaults {
    pub log_driver: Option<String>,
    pub log_options: BTreeMap<String, String>,
    /// How long a task's log is kept after its last line, once the task is gone.
    pub log_retention: Option<base::Millis>,
    pub ulimits: Vec<Ulimit>,
    pub shm_bytes: Option<u64>,
    pub cgroupns_mode: Option<String>,
    pub ipc_mode: Option<String>,
    pub init: bool,
    pub sandbox: crate::sandbox::SandboxSettings,
}

impl ContainerDefaults {
    /// Returns the default limits that `own` doesn't set.
    #[must_use]
    pub fn missing_ulimits(&self, own: &[Ulimit]) -> Vec<Ulimit> {
        let is_missing = |limit: &&Ulimit| own.iter().all(|own| own.name != limit.name);
        self.ulimits.iter().filter(is_missing).cloned().collect()
    }
}

/// Returns `true` if a kernel release such as `6.1.0-13-amd64` is recent enough for a node.
#[must_use]
pub fn is_supported_kernel(release: &str) -> bool {
    let mut numbers = release.split(['.', '-', '+']).map(|it| it.parse::<u32>().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) >= (5, 10)
}
