//! Allocates a network's VNI, subnets and MTU.
//!
//! A subnet never overlaps another network's, or a route that a node has reported.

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
        let requested = || view.networks_requesting_vni(*vni).next().is_some();
        view.network_of_vni(*vni).is_none() && !rests && !requested()
    };
    (next..=max).chain(min..next).find(free)
}

fn mtu(view: &Snapshot, spec: &NetworkSpec) -> u32 {
    if let Some(requested) = spec.mtu() {
        return requested;
    }
    let family = if view.has_ipv6_data_path() { IpFamily::V6 } else { IpFamily::V4 };
    view.smallest_mtu().unwrap_or(MTU_DEFAULT).saturating_sub(spec.overhead(family))
}

/// The first subnet in the cluster's pools that no network uses and no node has a route to.
fn next_free_subnet(view: &Snapshot, family: IpFamily, chosen: &[Subnet]) -> Option<Subnet> {
    let cluster = view.cluster()?;
    let taken = Vec::from_iter(chosen.iter().map(|it| it.net));
    let free = |pool: IpNet, length| view.free_subnet(pool, length, &taken);
    let net = match family {
        IpFamily::V4 => pools(cluster).find_map(|(pool, length)| free(pool.into(), length)),
        IpFamily::V6 => free(cluster.ula_prefix?.into(), PREFIX_V6),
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
        let taken = Vec::from_iter(fixed.filter_map(|pool| pool.subnet));
        let free = |pool: IpNet, length| view.free_subnet(pool, length, &taken);

        let free = view.cluster().and_then(|cluster| match request {
            IpNet::V4(_) => pools(cluster).find_map(|(pool, _)| free(pool.into(), length)),
            IpNet::V6(_) => free(cluster.ula_prefix?.into(), length),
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
