//! Plans the node's local networks: chooses their subnets, and fills the host firewall's sets for
//! their bridges.
//!
//! Two local networks never overlap, and a chosen subnet overlaps none of the host's routes.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::{IpNet, Ipv6Net};
use types::daemon::AddressPool;
use types::{
    ErrorCode, Fault, GatewayMode, IpFamily, LocalNetwork, NetworkDriver, NetworkSpec, Subnet,
    nets_overlap,
};

use crate::element_keys::KeyBuilder;
use crate::planner::{NamespaceChanges, NamespaceId, NetworkPlanner};
use crate::set;
use crate::state::{DesiredState, ElementValue, Elements, StateChanges};

/// How the host's firewall treats a bridge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BridgePolicy {
    /// Outbound traffic is masqueraded with the host's address.
    pub masquerades: bool,
    /// No traffic leaves or enters the network.
    pub internal: bool,
    pub v4: FamilyPolicy,
    pub v6: FamilyPolicy,
}

/// The part of a bridge's policy that can differ between IPv4 and IPv6.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FamilyPolicy {
    pub mode: GatewayMode,
    /// The source address for outbound traffic, instead of the one that the host would choose.
    pub outbound: Option<IpAddr>,
}

impl BridgePolicy {
    #[must_use]
    pub fn of(network: &LocalNetwork) -> Self {
        let masquerades = network.masquerades();
        let [v4, v6] = IpFamily::ALL.map(|family| FamilyPolicy {
            mode: network.gateway_mode(family),
            outbound: network.outbound_address(family).filter(|_| masquerades),
        });
        Self { masquerades, internal: network.spec.internal, v4, v6 }
    }
}

/// The networks and routes that a new network must not overlap.
#[derive(Clone, Debug, Default)]
pub struct UsedSubnets<'a> {
    pub networks: Vec<&'a LocalNetwork>,
    /// The routes of the host and of overlay networks, each with a name for error messages.
    pub routes: Vec<(IpNet, String)>,
    /// The /48 that IPv6 subnets are allocated from.
    pub v6: Ipv6Net,
    /// The administrator's address pools, which replace the built-in ones of the same family.
    pub pools: &'a [AddressPool],
}

/// Returns the subnets of a new network, and allocates those that the user did not specify. Fails
/// if one overlaps another network or a route, or if none is free.
pub fn choose_subnets(spec: &NetworkSpec, used: &UsedSubnets<'_>) -> Result<Vec<Subnet>, Fault> {
    let mut all = Vec::new();
    for family in IpFamily::ALL.into_iter().filter(|family| spec.has_family(*family)) {
        let pool = spec.pools_of(family).next();
        let size = pool.and_then(|pool| pool.size_request()).map(|net| net.prefix_len());
        let subnet =
            match pool.filter(|_| size.is_none()).and_then(|pool| Some((pool, pool.subnet?))) {
                Some((pool, net)) => {
                    check_requested(spec, net, used)?;
                    Subnet::new(net, pool.range, pool.gateway)
                }
                None => {
                    let mut usual = candidates(spec, family, used);
                    let free = match size {
                        Some(length) => resized(usual, length).find(|net| is_free(*net, used)),
                        None => usual.find(|net| is_free(*net, used)),
                    };
                    let net = free.ok_or_else(|| {
                        let message =
                            format!("no free {} subnet is left on this node", family.name());
                        Fault::new(ErrorCode::FailedPrecondition, message)
                            .hint("specify one with --subnet")
                    })?;
                    Subnet::new(net, None, None)
                }
            };
        all.push(subnet);
    }
    Ok(all)
}

/// Scripts that create networks look for Docker's message, and then try another subnet.
const POOL_OVERLAPS: &str =
    "invalid pool request: Pool overlaps with other one on this address space";

fn check_requested(spec: &NetworkSpec, net: IpNet, used: &UsedSubnets<'_>) -> Result<(), Fault> {
    let bad =
        |message| Err(Fault { code: ErrorCode::Conflict, ..Fault::invalid("--subnet", message) });
    for other in &used.networks {
        if let Some(theirs) = other.nets().find(|theirs| nets_overlap(*theirs, net)) {
            let name = &other.spec.name;
            return bad(format!(
                "subnet {net} overlaps with subnet {theirs} of network {name} ({POOL_OVERLAPS})"
            ));
        }
    }
    // A network on top of a host interface uses that interface's subnet.
    if spec.driver != NetworkDriver::Bridge {
        return Ok(());
    }
    match used.routes.iter().find(|(route, _)| nets_overlap(*route, net)) {
        Some((route, what)) => bad(format!("subnet {net} overlaps with {what} {route}")),
        None => Ok(()),
    }
}

fn is_free(net: IpNet, used: &UsedSubnets<'_>) -> bool {
    !used.networks.iter().flat_map(|other| other.nets()).any(|other| nets_overlap(other, net))
        && !used.routes.iter().any(|(route, _)| nets_overlap(*route, net))
}

/// Returns Docker's default pools and one small extra pool, split into 304 subnets of /20, since a
/// bridge has at most 1,023 ports. The `bridge` network gets Docker's subnet, which people have in
/// their configurations.
fn candidates(
    spec: &NetworkSpec,
    family: IpFamily,
    used: &UsedSubnets<'_>,
) -> Box<dyn Iterator<Item = IpNet>> {
    let mut configured = used.pools.to_vec();
    configured.retain(|pool| pool.base.addr().is_ipv4() == (family == IpFamily::V4));
    if !configured.is_empty() {
        let subnets = |pool: AddressPool| {
            pool.base.subnets(pool.size).into_iter().flatten().take(SUBNETS_PER_POOL_MAX)
        };
        return Box::new(configured.into_iter().flat_map(subnets));
    }
    let v4 = |a, b, c, length| {
        let net = ipnet::Ipv4Net::new([a, b, c, 0].into(), length);
        net.ok().map(IpNet::V4)
    };
    match family {
        IpFamily::V4 => {
            let usual = v4(172, 17, 0, 16).filter(|_| spec.name == "bridge");
            let pools = (18..32).map(|b| (172, b)).chain([(192, 168)]);
            let pools = pools.chain((208..212).map(|b| (10, b)));
            let cut = move |(a, b)| (0..16).filter_map(move |part| v4(a, b, part * 16, 20));
            Box::new(usual.into_iter().chain(pools.flat_map(cut)))
        }
        IpFamily::V6 => {
            let subnets = used.v6.subnets(64).into_iter().flatten();
            Box::new(subnets.take(SUBNETS_PER_POOL_MAX).map(IpNet::V6))
        }
    }
}

/// Divides the ranges that `subnets` cover into subnets of another size.
fn resized(subnets: impl Iterator<Item = IpNet>, length: u8) -> impl Iterator<Item = IpNet> {
    let subnets: Vec<IpNet> = subnets.collect();
    let mut ranges = IpNet::aggregate(&subnets);
    // The pools stay in their order of preference.
    ranges.sort_by_cached_key(|range| subnets.iter().position(|net| range.contains(net)));

    // A single used IPv6 subnet can cover more small ones than could ever be tried.
    let is_smaller = subnets.iter().all(|net| net.prefix_len() <= length);
    let (ranges, tries) =
        if is_smaller { (subnets, PARTS_PER_SUBNET_MAX) } else { (ranges, SUBNETS_PER_POOL_MAX) };
    ranges
        .into_iter()
        .flat_map(move |range| range.subnets(length).into_iter().flatten().take(tries))
        .take(SIZED_CANDIDATES_MAX)
}

/// These bound the search, which runs under the data path's lock.
const PARTS_PER_SUBNET_MAX: usize = 256;
const SIZED_CANDIDATES_MAX: usize = 1 << 18;

/// More than the number of networks that a node can have.
const SUBNETS_PER_POOL_MAX: usize = 65_536;

impl NetworkPlanner {
    /// Blocks containers on bridges from everything that containers on the mesh must not reach.
    pub(crate) fn guard_bridges(&mut self, all: &mut NamespaceChanges) {
        let changes = all.entry(NamespaceId::Host).or_default();
        let mut peers = self.ingress.iter().flat_map(|table| table.peers.values());
        let has_ipv6_peers = peers.any(|peer| peer.address.is_ipv6());
        for set in GUARD_SETS {
            // The host also needs these to protect the path MTU between nodes.
            let is_needed = set == set::NODES6 && has_ipv6_peers;
            let elements = match self.bridges.is_empty() && !is_needed {
                true => Elements::new(),
                false => self.mesh.fabric.desired.elements.get(set).cloned().unwrap_or_default(),
            };
            self.host.wanted.sync(set, elements, &mut changes.edits);
        }
    }

    #[must_use]
    pub fn bridges(&self) -> &BTreeMap<String, BridgePolicy> {
        &self.bridges
    }

    /// Sets the bridges of the node's local networks.
    pub fn set_bridges(&mut self, bridges: BTreeMap<String, BridgePolicy>) -> NamespaceChanges {
        let mut all = NamespaceChanges::new();
        if self.bridges != bridges {
            let changes = all.entry(NamespaceId::Host).or_default();
            sync_bridges(&bridges, &mut self.host.wanted, changes);
            self.bridges = bridges;
            self.guard_bridges(&mut all);
        }
        self.finalize(all)
    }
}

/// The sets that list what containers must not reach.
const GUARD_SETS: [&str; 5] =
    [set::GUARDED, set::MANAGERS4, set::MANAGERS6, set::NODES4, set::NODES6];

/// Updates the sets in the host's table that describe the bridges.
fn sync_bridges(
    bridges: &BTreeMap<String, BridgePolicy>,
    wanted: &mut DesiredState,
    changes: &mut StateChanges,
) {
    let members = |keep: &dyn Fn(&BridgePolicy) -> bool| -> Elements {
        let kept = bridges.iter().filter(|(_, bridge)| keep(bridge));
        kept.map(|(link, _)| (KeyBuilder::new().link(link).finish(), ElementValue::Member))
            .collect()
    };
    let within: Elements = bridges
        .keys()
        .map(|link| (KeyBuilder::new().link(link).link(link).finish(), ElementValue::Member))
        .collect();
    let outbound = |address: fn(&BridgePolicy) -> Option<IpAddr>| -> Elements {
        let element = |(link, bridge): (&String, &BridgePolicy)| {
            let value = KeyBuilder::new().address(address(bridge)?).finish();
            Some((KeyBuilder::new().link(link).finish(), ElementValue::Bytes(value)))
        };
        bridges.iter().filter_map(element).collect()
    };
    for (set, elements) in [
        (set::ROUTED4, members(&|bridge| bridge.v4.mode == GatewayMode::Routed)),
        (set::ROUTED6, members(&|bridge| bridge.v6.mode == GatewayMode::Routed)),
        (set::UNPROTECTED4, members(&|bridge| bridge.v4.mode == GatewayMode::NatUnprotected)),
        (set::UNPROTECTED6, members(&|bridge| bridge.v6.mode == GatewayMode::NatUnprotected)),
        (set::OUTBOUND4, outbound(|bridge| bridge.v4.outbound)),
        (set::OUTBOUND6, outbound(|bridge| bridge.v6.outbound)),
        (set::BRIDGES, members(&|_| true)),
        (set::CLOSED, members(&|bridge| bridge.internal)),
        (set::MASKED, members(&|bridge| bridge.masquerades)),
        (set::WITHIN, within),
    ] {
        wanted.sync(set, elements, &mut changes.edits);
    }
}

#[cfg(test)]
mod tests {
    use types::IpamPool;

    use super::*;

    fn around<'a>(networks: &[&'a LocalNetwork], routes: &[&str]) -> UsedSubnets<'a> {
        let route = |text: &&str| (text.parse().unwrap(), "route".to_owned());
        UsedSubnets {
            pools: &[],
            networks: networks.to_vec(),
            routes: routes.iter().map(route).collect(),
            v6: "fd00:1:2::/48".parse().unwrap(),
        }
    }

    fn bridge(subnet: &str) -> NetworkSpec {
        let ipam = subnet
            .parse()
            .map_or(Vec::new(), |net| vec![IpamPool { subnet: Some(net), ..IpamPool::default() }]);
        let spec = LocalNetwork::predefined_bridge().spec;
        NetworkSpec { ipam, ..spec }
    }

    fn chosen(spec: &NetworkSpec, used: &UsedSubnets<'_>) -> Result<Vec<String>, String> {
        let subnets = choose_subnets(spec, used).map_err(|fault| fault.message)?;
        Ok(subnets.iter().map(|s| format!("{} {}", s.net, s.gateway)).collect())
    }

    #[test]
    fn subnets_avoid_existing_networks_and_routes() {
        let mut first = LocalNetwork::predefined_bridge();
        assert_eq!(
            chosen(&bridge(""), &around(&[], &["172.16.0.0/15"])).unwrap(),
            ["172.18.0.0/20 172.18.0.1"]
        );
        first.subnets = choose_subnets(&bridge(""), &around(&[], &[])).unwrap();
        let both = NetworkSpec { ipv6: true, ..bridge("") };
        assert_eq!(
            chosen(&both, &around(&[&first], &["172.18.4.0/24", "172.18.16.9/32"])).unwrap(),
            ["172.18.32.0/20 172.18.32.1", "fd00:1:2::/64 fd00:1:2::1"]
        );
        let full =
            chosen(&bridge(""), &around(&[], &["172.0.0.0/8", "192.168.0.0/16", "10.0.0.0/8"]));
        assert!(full.unwrap_err().contains("no free IPv4 subnet is left"));
    }

    #[test]
    fn more_than_256_networks_fit_and_leave_the_default_bridge_its_subnet() {
        let spec = NetworkSpec { name: "own".into(), ..bridge("") };
        let mut used = around(&[], &["172.30.240.0/20", "192.168.1.0/24", "172.31.0.0/16"]);
        for _ in 0..=256 {
            let subnets = choose_subnets(&spec, &used).unwrap();
            used.routes.push((subnets[0].net, String::new()));
        }
        assert_eq!(chosen(&bridge(""), &used).unwrap(), ["172.17.0.0/16 172.17.0.1"]);
    }

    #[test]
    fn an_overlapping_subnet_is_rejected_with_the_conflict() {
        let mut other = LocalNetwork::predefined_bridge();
        other.subnets = vec![Subnet::new("10.1.0.0/16".parse().unwrap(), None, None)];
        let used = around(&[&other], &["10.9.0.0/16"]);
        let rejected = |spec: &NetworkSpec| chosen(spec, &used).unwrap_err();
        assert_eq!(
            rejected(&bridge("10.1.2.0/24")),
            format!(
                "subnet 10.1.2.0/24 overlaps with subnet 10.1.0.0/16 of network bridge \
                 ({POOL_OVERLAPS})"
            )
        );
        assert_eq!(
            rejected(&bridge("10.0.0.0/8")),
            format!(
                "subnet 10.0.0.0/8 overlaps with subnet 10.1.0.0/16 of network bridge \
                 ({POOL_OVERLAPS})"
            )
        );
        assert_eq!(
            rejected(&bridge("10.9.1.0/24")),
            "subnet 10.9.1.0/24 overlaps with route 10.9.0.0/16"
        );
        let lan = NetworkSpec { driver: NetworkDriver::Macvlan, ..bridge("10.9.1.0/24") };
        assert_eq!(chosen(&lan, &used).unwrap(), ["10.9.1.0/24 10.9.1.1"]);
    }

    #[test]
    fn configured_pools_replace_the_built_in_ones() {
        let pools = [AddressPool { base: "10.99.0.0/23".parse().unwrap(), size: 24 }];
        let spec = LocalNetwork::predefined_bridge().spec;
        let first = |routes: &[&str]| {
            let used = UsedSubnets { pools: &pools, ..around(&[], routes) };
            choose_subnets(&spec, &used).map(|subnets| subnets[0].net.to_string())
        };
        assert_eq!(first(&[]).unwrap(), "10.99.0.0/24");
        assert_eq!(first(&["10.99.0.7/32"]).unwrap(), "10.99.1.0/24");
        assert!(first(&["10.99.0.0/16"]).is_err(), "there is no fallback to 172.17.0.0/16");
    }

    #[test]
    fn a_subnet_can_be_requested_by_size_or_have_two_addresses() {
        let used = around(&[], &["172.18.0.0/26"]);
        for (subnet, expected) in [
            ("0.0.0.0/26", "172.18.0.64/26 172.18.0.65"),
            ("0.0.0.0/16", "172.19.0.0/16 172.19.0.1"),
            ("192.168.77.0/31", "192.168.77.0/31 192.168.77.0"),
        ] {
            let spec = NetworkSpec { name: "own".into(), ..bridge(subnet) };
            assert_eq!(types::validate_local_network_spec(&spec), Ok(()));
            assert_eq!(chosen(&spec, &used).unwrap(), [expected]);
        }
    }
}
