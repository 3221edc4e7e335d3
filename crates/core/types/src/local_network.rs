//! A network that exists on a single node: a bridge, macvlan or ipvlan.
//!
//! Its ID differs from every cluster network's, unless it is this node's instance of one. The three
//! predefined networks have the same IDs on every node.

use std::net::IpAddr;

use base::Timestamp;
use ipnet::IpNet;

use crate::{IpFamily, NetworkDriver, NetworkId, NetworkSpec, Subnet};

/// A network that exists only on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalNetwork {
    pub id: NetworkId,
    pub created: Timestamp,
    pub spec: NetworkSpec,
    /// At most one per address family. Unless specified, they are chosen when the network is
    /// created.
    pub subnets: Vec<Subnet>,
    /// Set if this is the node's instance of a cluster network.
    pub swarm: bool,
}

/// How a bridge's addresses of one family relate to the network around the host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum GatewayMode {
    /// Outbound traffic uses the host's address, and only published ports are reachable.
    #[default]
    Nat,
    /// The same, but hosts with a route to the subnet reach every port.
    NatUnprotected,
    /// There is no NAT. Hosts with a route to the subnet reach the published ports.
    Routed,
    /// The host has no address on the bridge. This is for internal networks only.
    Isolated,
}

impl GatewayMode {
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        match name {
            "nat" => Some(Self::Nat),
            "nat-unprotected" => Some(Self::NatUnprotected),
            "routed" => Some(Self::Routed),
            "isolated" => Some(Self::Isolated),
            _ => None,
        }
    }
}

/// Docker's option names for local networks.
pub mod local_option {
    pub const BRIDGE_NAME: &str = "com.docker.network.bridge.name";
    pub const MASQUERADE: &str = "com.docker.network.bridge.enable_ip_masquerade";
    pub const ENABLE_ICC: &str = "com.docker.network.bridge.enable_icc";
    pub const HOST_BINDING: &str = "com.docker.network.bridge.host_binding_ipv4";
    pub const ENABLE_IPV6: &str = "com.docker.network.enable_ipv6";
    pub const ENABLE_IPV4: &str = "com.docker.network.enable_ipv4";
    pub const GATEWAY_MODE: &str = "com.docker.network.bridge.gateway_mode_ipv4";
    pub const GATEWAY_MODE_V6: &str = "com.docker.network.bridge.gateway_mode_ipv6";
    pub const INHIBIT_IPV4: &str = "com.docker.network.bridge.inhibit_ipv4";
    pub const HOST_IPV4: &str = "com.docker.network.host_ipv4";
    pub const HOST_IPV6: &str = "com.docker.network.host_ipv6";
    pub const INTERFACE_PREFIX: &str = "com.docker.network.container_iface_prefix";
    pub const DEFAULT_BRIDGE: &str = "com.docker.network.bridge.default_bridge";
    pub const PARENT: &str = "parent";
    pub const MACVLAN_MODE: &str = "macvlan_mode";
    pub const IPVLAN_MODE: &str = "ipvlan_mode";
    pub const IPVLAN_FLAG: &str = "ipvlan_flag";
    pub const MACVLAN_MODES: [&str; 4] = ["bridge", "private", "vepa", "passthru"];
    pub const IPVLAN_MODES: [&str; 3] = ["l2", "l3", "l3s"];
    pub const IPVLAN_FLAGS: [&str; 3] = ["bridge", "private", "vepa"];
}

impl LocalNetwork {
    /// The network `bridge` that every node has, before it has a subnet.
    #[must_use]
    pub fn predefined_bridge() -> Self {
        let spec = NetworkSpec {
            name: "bridge".into(),
            driver: NetworkDriver::Bridge,
            ipv4: true,
            ..NetworkSpec::default()
        };
        Self {
            id: NetworkId::BRIDGE,
            created: Timestamp(0),
            spec,
            subnets: Vec::new(),
            swarm: false,
        }
    }

    fn option(&self, key: &str) -> Option<&str> {
        self.spec.options.get(key).map(String::as_str)
    }

    /// Reads a boolean option that defaults to on.
    fn is_enabled(&self, key: &str) -> bool {
        self.option(key) != Some("false")
    }

    /// Name that the bridge is to have in the host's namespace.
    #[must_use]
    pub fn bridge_name(&self) -> Option<&str> {
        self.option(local_option::BRIDGE_NAME)
    }

    /// `true` if packets that leave through the host get the host's address.
    #[must_use]
    pub fn masquerades(&self) -> bool {
        !self.spec.internal && self.is_enabled(local_option::MASQUERADE)
    }

    /// `true` if its containers can reach each other.
    #[must_use]
    pub fn allows_icc(&self) -> bool {
        self.is_enabled(local_option::ENABLE_ICC)
    }

    /// The host address for published ports that don't name one.
    #[must_use]
    pub fn host_binding(&self) -> Option<IpAddr> {
        // As in Docker, this option's default `0.0.0.0` doesn't limit the ports to IPv4.
        let address: IpAddr = self.option(local_option::HOST_BINDING)?.parse().ok()?;
        Some(address).filter(|address| !address.is_unspecified())
    }

    #[must_use]
    pub fn gateway_mode(&self, family: IpFamily) -> GatewayMode {
        let key = match family {
            IpFamily::V4 => local_option::GATEWAY_MODE,
            IpFamily::V6 => local_option::GATEWAY_MODE_V6,
        };
        self.option(key).and_then(GatewayMode::from_name).unwrap_or_default()
    }

    /// `true` if the host puts the gateway's address on the bridge. Otherwise the gateway is
    /// another machine, or there is none.
    #[must_use]
    pub fn is_host_the_gateway(&self, family: IpFamily) -> bool {
        let is_inhibited =
            family == IpFamily::V4 && self.option(local_option::INHIBIT_IPV4) == Some("true");
        !is_inhibited && self.gateway_mode(family) != GatewayMode::Isolated
    }

    /// The host address that outbound traffic comes from, if the user has chosen one.
    #[must_use]
    pub fn outbound_address(&self, family: IpFamily) -> Option<IpAddr> {
        let key = match family {
            IpFamily::V4 => local_option::HOST_IPV4,
            IpFamily::V6 => local_option::HOST_IPV6,
        };
        self.option(key)?.parse().ok()
    }

    /// How the names of containers' interfaces begin, if not with `eth`.
    #[must_use]
    pub fn interface_prefix(&self) -> Option<&str> {
        self.option(local_option::INTERFACE_PREFIX)
    }

    /// The parent interface on the host.
    #[must_use]
    pub fn parent(&self) -> Option<&str> {
        self.option(local_option::PARENT)
    }

    /// The mode of its driver; Docker's defaults.
    #[must_use]
    pub fn mode(&self) -> &str {
        match self.spec.driver {
            NetworkDriver::Macvlan => self.option(local_option::MACVLAN_MODE).unwrap_or("bridge"),
            NetworkDriver::Ipvlan => self.option(local_option::IPVLAN_MODE).unwrap_or("l2"),
            _ => "",
        }
    }

    #[must_use]
    pub fn flag(&self) -> &str {
        self.option(local_option::IPVLAN_FLAG).unwrap_or("bridge")
    }

    /// The subnet that an address lies in.
    #[must_use]
    pub fn subnet_of(&self, address: IpAddr) -> Option<&Subnet> {
        self.subnets.iter().find(|subnet| subnet.net.contains(&address))
    }

    #[must_use]
    pub fn subnet(&self, family: IpFamily) -> Option<&Subnet> {
        self.subnets.iter().find(|subnet| subnet.family() == family)
    }

    /// Addresses reserved with `--aux-address`.
    pub fn reserved(&self) -> impl Iterator<Item = IpAddr> {
        self.spec.ipam.iter().flat_map(|pool| pool.aux.values().copied())
    }

    /// `true` if the address may be given to a container, provided that it is free.
    #[must_use]
    pub fn is_assignable(&self, address: IpAddr) -> bool {
        // A point-to-point link without a gateway needs both of its addresses.
        let is_bare_pair = |subnet: &Subnet| {
            subnet.net.prefix_len() + 1 == subnet.net.max_prefix_len()
                && self.spec.internal
                && !self.is_host_the_gateway(subnet.family())
                && self.spec.pools_of(subnet.family()).all(|pool| pool.gateway.is_none())
        };
        self.subnet_of(address).is_some_and(|it| it.is_assignable(address) || is_bare_pair(it))
            && self.reserved().all(|other| other != address)
    }

    /// The first address of a family that is not `taken`.
    pub fn first_free(&self, family: IpFamily, taken: impl Fn(IpAddr) -> bool) -> Option<IpAddr> {
        let subnet = self.subnet(family)?;
        (0..subnet.size().min(SEARCHED_MAX))
            .map(|offset| subnet.address_at(offset))
            .find(|address| self.is_assignable(*address) && !taken(*address))
    }

    /// The default gateway. There is none on an internal network, or with ipvlan in l3 mode, which
    /// routes through the link itself.
    #[must_use]
    pub fn gateway(&self, family: IpFamily) -> Option<IpAddr> {
        let routed = self.spec.driver == NetworkDriver::Ipvlan && self.mode() != "l2";
        let subnet = self.subnet(family).filter(|_| !self.spec.internal && !routed)?;
        Some(subnet.gateway)
    }

    pub fn nets(&self) -> impl Iterator<Item = IpNet> {
        self.subnets.iter().map(|subnet| subnet.net)
    }
}

/// More containers than a node can have.
const SEARCHED_MAX: u64 = 1 << 17;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::IpamPool;

    #[test]
    fn addresses_are_the_first_free_ones() {
        let mut network = LocalNetwork::predefined_bridge();
        network.subnets = vec![Subnet::new("10.1.0.0/29".parse().unwrap(), None, None)];
        let aux = [("router".to_owned(), "10.1.0.3".parse().unwrap())].into();
        network.spec.ipam = vec![IpamPool { aux, ..IpamPool::default() }];
        let mut taken: Vec<IpAddr> = Vec::new();
        while let Some(next) = network.first_free(IpFamily::V4, |address| taken.contains(&address))
        {
            taken.push(next);
        }
        let texts: Vec<String> = taken.iter().map(ToString::to_string).collect();
        assert_eq!(texts, ["10.1.0.2", "10.1.0.4", "10.1.0.5", "10.1.0.6"]);
        assert_eq!(network.first_free(IpFamily::V6, |_| false), None);
        assert_eq!(network.gateway(IpFamily::V4), "10.1.0.1".parse().ok());
        network.spec.internal = true;
        assert_eq!((network.gateway(IpFamily::V4), network.masquerades()), (None, false));
    }
}
