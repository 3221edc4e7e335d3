//! Allocates a network's VNI, subnets and MTU.
//!
//! A subnet never overlaps another network's, or a route that a node has reported.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use base::Timestamp;
use ipnet::{IpNet, Ipv4Net};
use state::{Change, ChangeAuthor, ChangeSet, Plan, Quarantined, Snapshot};
use types::{
    Cluster, ErrorCode, Fault, IpFamily, Network, NetworkDriver, NetworkId, NetworkSpec,
    POOL_DEFAULT, POOL_MASK, Subnet, limits,
};

/// The standard prefix length of a link (RFC 4291, section 2.5.4).
const PREFIX_V6: u8 = 64;
/// Ethernet's MTU, used until a node reports one.
const MTU_DEFAULT: u32 = 1_500;

/// Allocates whatever the network still lacks.
pub(crate) fn decide(view: &Snapshot, now: Timestamp, id: NetworkId) -> Plan {
    let mut plan = Plan::default();
    let (Some(network), Some(cluster)) = (view.network(id), view.cluster()) else { return plan };
    if network.is_allocated() || network.spec.driver != NetworkDriver::Overlay {
        return plan;
    }
    let name = &network.spec.name;
    let Some(vni) = network.spec.vni().or_else(|| free_vni(view, now, cluster)) else {
        plan.note("no-vni", None, format!("{name}: all VXLAN IDs are in use"));
        plan.wake_at = view.next_quarantine_expiry(now);
        return plan;
    };
    let mut subnets = Vec::new();
    for family in IpFamily::ALL.into_iter().filter(|family| network.spec.has_family(*family)) {
        let requested = network.spec.pools_of(family);
        let requested = requested.filter_map(|p| Some(Subnet::new(p.subnet?, p.range, p.gateway)));
        let before = subnets.len();
        subnets.extend(requested);
        if subnets.len() > before {
            continue;
        }
        match next_free_subnet(view, family, &subnets) {
            Some(subnet) => subnets.push(subnet),
            None => {
                let text =
                    format!("{name}: no {} subnet is left in the address pools", family.name());
                plan.note("no-subnet", None, text);
                return plan;
            }
        }
    }
    let change = Change::AllocateNetwork { id, vni, mtu: mtu(view, &network.spec), subnets };
    plan.change_sets.push(ChangeSet::one(ChangeAuthor::Allocator, change));
    plan
}

/// Returns the change that adds a subnet to a full network. `None` if the pools are exhausted, or
/// if the user chose the subnets.
pub(crate) fn extend(view: &Snapshot, network: &Network, family: IpFamily) -> Option<ChangeSet> {
    let chosen = network.spec.pools_of(family).next().is_some();
    if chosen || network.subnets.len() >= limits::SUBNETS_PER_NETWORK_MAX {
        return None;
    }
    let mut subnets = network.subnets.clone();
    subnets.push(next_free_subnet(view, family, &network.subnets)?);
    let Network { id, vni, mtu, .. } = *network;
    let change = Change::AllocateNetwork { id, vni, mtu, subnets };
    Some(ChangeSet::one(ChangeAuthor::Allocator, change))
}

fn free_vni(view: &Snapshot, now: Timestamp, cluster: &Cluster) -> Option<u32> {
    let min = limits::VNI_MIN;
    let max = limits::VNI_MAX;
    let next = cluster.next_vni.clamp(min, max);
    let free = |vni: &u32| {
        let rests = view.is_quarantined(Quarantined::Vni(*vni), now);
        let requested = || view.networks().any(|network| network.spec.vni() == Some(*vni));
        view.network_of_vni(*vni).is_none() && !rests && !requested()
    };
    (next..=max).chain(min..next).find(free)
}

fn mtu(view: &Snapshot, spec: &NetworkSpec) -> u32 {
    if let Some(requested) = spec.mtu() {
        return requested;
    }
    let known = view.nodes().map(|node| node.description.data_path.mtu).filter(|mtu| *mtu != 0);
    let is_v6 = view
        .nodes()
        .any(|node| node.description.data_path.address.is_some_and(|address| address.is_ipv6()));
    let overhead = spec.overhead(if is_v6 { IpFamily::V6 } else { IpFamily::V4 });
    known.min().unwrap_or(MTU_DEFAULT).saturating_sub(overhead)
}

/// The first subnet in the cluster's pools that no network uses and no node has a route to.
fn next_free_subnet(view: &Snapshot, family: IpFamily, chosen: &[Subnet]) -> Option<Subnet> {
    let cluster = view.cluster()?;
    let taken = UsedRanges::of(view, chosen.iter().map(|it| it.net));
    let net = match family {
        IpFamily::V4 => pools(cluster).find_map(|(pool, length)| taken.free(pool.into(), length)),
        IpFamily::V6 => taken.free(cluster.ula_prefix?.into(), PREFIX_V6),
    };
    net.map(|net| Subnet::new(net, None, None))
}

/// Rejects a new overlay that couldn't carry traffic, because the cluster has no subnet left for it
/// or its MTU would be too small for IPv6.
pub fn check_new_network(view: &Snapshot, spec: &NetworkSpec) -> Result<(), Fault> {
    if spec.driver != NetworkDriver::Overlay {
        return Ok(());
    }

    // The ingress network is dual-stack without being asked, and must exist for IPv4's sake.
    let mtu = mtu(view, spec);
    if spec.has_family(IpFamily::V6) && !spec.ingress && mtu < limits::MTU_V6_MIN {
        let missing = limits::MTU_V6_MIN - mtu;
        let message = format!(
            "IPv6 needs an MTU of {}, but the smallest link among the nodes leaves only {mtu}",
            limits::MTU_V6_MIN
        );
        let hint = format!("leave out --ipv6, or raise that link's MTU by {missing}");
        return Err(Fault::invalid("--ipv6", message).hint(hint));
    }

    let is_automatic = spec.has_family(IpFamily::V4)
        && spec.pools_of(IpFamily::V4).all(|pool| pool.subnet.is_none());
    if is_automatic && next_free_subnet(view, IpFamily::V4, &[]).is_none() {
        let message = "no IPv4 subnet is left in the cluster's address pools";
        return Err(Fault::new(ErrorCode::FailedPrecondition, message)
            .hint("specify one with --subnet, or remove an unused network"));
    }
    Ok(())
}

/// Replaces each subnet such as `0.0.0.0/26` with a free one of that size from the cluster's pools.
pub fn resolve_size_requests(view: &Snapshot, spec: &mut NetworkSpec) -> Result<(), Fault> {
    // Validation rejects a longer list.
    for at in 0..spec.ipam.len().min(limits::SUBNETS_PER_NETWORK_MAX) {
        let Some(request) = spec.ipam[at].size_request() else { continue };
        let length = request.prefix_len();
        let fixed = spec.ipam.iter().filter(|pool| pool.size_request().is_none());
        let taken = UsedRanges::of(view, fixed.filter_map(|pool| pool.subnet));

        let free = view.cluster().and_then(|cluster| match request {
            IpNet::V4(_) => pools(cluster).find_map(|(pool, _)| taken.free(pool.into(), length)),
            IpNet::V6(_) => taken.free(cluster.ula_prefix?.into(), length),
        });
        if free.is_none() {
            let message = format!("the cluster's address pools have no free /{length} subnet");
            return Err(Fault::invalid("--subnet", message).hint("ask for a smaller subnet"));
        }
        spec.ipam[at].subnet = free;
    }
    Ok(())
}

/// The pools with their subnet lengths. Invalid ones were rejected when they were set.
fn pools(cluster: &Cluster) -> impl Iterator<Item = (Ipv4Net, u8)> {
    let length = u8::try_from(cluster.address_pool_mask).ok().filter(|length| *length != 0);
    let length = length.unwrap_or(POOL_MASK as u8);
    let own = cluster.address_pools.iter().map(String::as_str);
    let default = cluster.address_pools.is_empty().then_some(POOL_DEFAULT);
    own.chain(default).filter_map(move |text| Some((text.parse().ok()?, length)))
}

/// Address ranges that are in use, keyed by their first address.
struct UsedRanges(BTreeMap<u128, u128>);

impl UsedRanges {
    fn of(view: &Snapshot, own: impl Iterator<Item = IpNet>) -> Self {
        let mut ranges: Vec<(u128, u128)> = Vec::new();
        let mut take = |net: IpNet| ranges.push((number(net.network()), number(net.broadcast())));
        for network in view.networks() {
            network.subnets.iter().for_each(|subnet| take(subnet.net));
            network.spec.ipam.iter().filter_map(|pool| pool.subnet).for_each(&mut take);
        }
        own.for_each(&mut take);
        for node in view.nodes() {
            // Default routes overlap everything, so they are ignored.
            let routes = node.description.data_path.routes.iter();
            routes.filter(|net| net.prefix_len() > 0).copied().for_each(&mut take);
        }
        ranges.sort_unstable();
        let mut joined: BTreeMap<u128, u128> = BTreeMap::new();
        for (first, last) in ranges {
            match joined.last_entry() {
                Some(mut before) if *before.get() >= first => {
                    *before.get_mut() = last.max(*before.get());
                }
                _ => drop(joined.insert(first, last)),
            }
        }
        Self(joined)
    }

    /// The first subnet of that length that overlaps with nothing. Looks at each range once.
    fn free(&self, pool: IpNet, length: u8) -> Option<IpNet> {
        if length < pool.prefix_len() {
            return None;
        }
        let size = 1_u128.checked_shl(u32::from(pool.max_prefix_len() - length))?;
        let end = number(pool.broadcast());
        let mut first = number(pool.network());
        while first <= end && end - first >= size - 1 {
            let last = first + (size - 1);
            let other = self.0.range(..=last).next_back().filter(|(_, other)| **other >= first);
            match other {
                None => return IpNet::new(address(pool, first), length).ok(),
                Some((_, other)) => first = (*other / size + 1).checked_mul(size)?,
            }
        }
        None
    }
}

/// IPv4 as its mapped form, so that the two families never meet.
fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(v4) => u128::from(u32::from(v4)) | MAPPED,
        IpAddr::V6(v6) => u128::from(v6),
    }
}

fn address(pool: IpNet, number: u128) -> IpAddr {
    match pool {
        IpNet::V4(_) => Ipv4Addr::from((number & u128::from(u32::MAX)) as u32).into(),
        IpNet::V6(_) => Ipv6Addr::from(number).into(),
    }
}

/// `::ffff:0:0/96` (RFC 4291, section 2.5.5.2).
const MAPPED: u128 = 0xffff << 32;

#[cfg(test)]
mod tests {
    use ipnet::Ipv6Net;

    use super::*;

    fn taken(nets: &[&str]) -> UsedRanges {
        let mut map = BTreeMap::new();
        for net in nets {
            let net: IpNet = net.parse().unwrap();
            map.insert(number(net.network()), number(net.broadcast()));
        }
        UsedRanges(map)
    }

    #[test]
    fn the_first_gap_is_used() {
        for (nets, pool, length, want) in [
            (&[][..], "10.0.0.0/8", 24, Some("10.0.0.0/24")),
            (&["10.0.0.0/24"], "10.0.0.0/8", 24, Some("10.0.1.0/24")),
            (&["10.0.0.0/24", "10.0.1.128/25"], "10.0.0.0/8", 24, Some("10.0.2.0/24")),
            (&["10.0.0.0/16"], "10.0.0.0/8", 24, Some("10.1.0.0/24")),
            (&["10.0.0.0/8"], "10.0.0.0/8", 24, None),
            (&["10.0.0.0/25"], "10.0.0.0/24", 25, Some("10.0.0.128/25")),
            (&["fd00::/64"], "fd00::/48", 64, Some("fd00:0:0:1::/64")),
            (&[], "10.0.0.0/24", 8, None),
        ] {
            let free = taken(nets).free(pool.parse().unwrap(), length);
            assert_eq!(free, want.map(|net| net.parse().unwrap()), "{nets:?} {pool}");
        }
    }

    #[test]
    fn address_families_do_not_overlap() {
        let pool: Ipv6Net = "fd00::/48".parse().unwrap();
        assert!(taken(&["0.0.0.0/1"]).free(pool.into(), 64).is_some());
    }
}
