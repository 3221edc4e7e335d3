//! Creates, repairs and deletes the host's devices for local networks: bridges, and the parents of
//! macvlan and ipvlan links.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use ipnet::IpNet;
use linux_net::devices::{self, ChildLink, Device};
use linux_net::netns::enter;
use linux_net::route::{self, ABSENT, Link, V4, V6};
use linux_net::sysctl;
use netplan::{GATEWAY_MAC, MacAddress, UsedSubnets, task_mac};
use types::daemon::AddressPool;
use types::{
    ErrorCode, Fault, IpFamily, IpamPool, LocalNetwork, NetworkDriver, NetworkId, NetworkSpec,
    Subnet, local_option,
};

use super::LocalDevices;

/// A snapshot of the host's links and their addresses.
pub(super) struct HostLinks {
    pub(super) links: Vec<Link>,
    addresses: Vec<(u32, IpNet)>,
}

const BRIDGE_LINK_LOCAL: IpNet =
    IpNet::V6(ipnet::Ipv6Net::new_assert(std::net::Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1), 64));

impl LocalDevices<'_> {
    /// Chooses subnets for a new network that overlap nothing on this node.
    pub(crate) fn plan_local(
        &mut self,
        spec: &NetworkSpec,
        pools: &[AddressPool],
    ) -> io::Result<Result<Vec<Subnet>, Fault>> {
        let links = self.host.refresh_links()?;
        let name = |index: u32| {
            let link = links.iter().find(|link| link.index == index);
            link.map_or_else(String::new, |link| link.name.clone())
        };
        let mut own: BTreeSet<String> = self.planner.bridges().keys().cloned().collect();
        let mut spec = spec.clone();
        own.extend(self.adopt_bridge_subnet(&mut spec, &links)?);

        let mut routes = Vec::new();
        for family in [V4, V6] {
            for route in self.host.route.routes(family)? {
                let link = name(route.link);
                // The subnets of local networks are known directly, so their routes are ignored.
                let counts = route.net.prefix_len() > 0
                    && route.kind == libc::RTN_UNICAST
                    && !own.contains(&link)
                    && !is_link_scoped(route.net);
                if counts {
                    routes.push((route.net, format!("host route ({link})")));
                }
            }
        }
        for part in self.planner.networks().chain(self.planner.ingress()) {
            let what = format!("network {}", part.name);
            routes.extend(part.subnets.iter().map(|(net, _)| (net.trunc(), what.clone())));
        }
        let around = UsedSubnets {
            networks: self.local.all().collect(),
            routes,
            v6: self.names.local_v6(),
            pools,
        };
        Ok(netplan::choose_subnets(&spec, &around))
    }

    /// If the default bridge is one that the administrator has created, it keeps its IPv4 subnet
    /// unless the settings name another. Returns the bridge's name in that case.
    fn adopt_bridge_subnet(
        &mut self,
        spec: &mut NetworkSpec,
        links: &[Link],
    ) -> io::Result<Option<String>> {
        let name = spec.options.get(local_option::BRIDGE_NAME).filter(|_| spec.name == "bridge");
        let Some(name) = name.cloned() else { return Ok(None) };
        let Some(link) = links.iter().find(|link| link.name == name) else {
            tracing::warn!(name, "the setting bridge names no existing interface; creating it");
            return Ok(None);
        };

        let pool = spec.pools_of(IpFamily::V4).next().cloned().unwrap_or_default();
        let fits = |(index, address): &(u32, IpNet)| {
            *index == link.index
                && address.addr().is_ipv4()
                && pool.subnet.is_none_or(|subnet| address.contains(&subnet))
                && pool.gateway.is_none_or(|gateway| gateway == address.addr())
        };
        let found = self.host.route.addresses()?.into_iter().find(fits);
        let Some((_, address)) = found.filter(|_| link.alias != self.names.alias) else {
            return Ok(None);
        };

        let range = pool.range.or(pool.subnet);
        let adopted = IpamPool {
            subnet: Some(address.trunc()),
            range,
            gateway: Some(address.addr()),
            ..pool
        };
        // The first pool of each family counts.
        spec.ipam.insert(0, adopted);
        Ok(Some(name))
    }

    /// Deletes the devices of all networks at shutdown. The caller keeps the list of networks.
    pub(crate) fn delete_local_devices(&mut self) -> io::Result<()> {
        for network in std::mem::take(&mut self.local.networks).into_values() {
            self.delete_devices(&network)?;
        }
        Ok(())
    }

    pub(super) fn check_local(&self, network: &LocalNetwork, links: &[Link]) -> Result<(), Fault> {
        let find = |name: &str| links.iter().find(|link| link.name == name);
        let bad = |text: String| Err(Fault::invalid("--opt", text));
        match (network.spec.driver, network.bridge_name(), network.parent()) {
            (NetworkDriver::Bridge, Some(name), _) => {
                let taken = |other: &&LocalNetwork| other.bridge_name() == Some(name);
                if let Some(other) = self.local.all().find(taken) {
                    let other = &other.spec.name;
                    return bad(format!("bridge name {name} is already used by network {other}"));
                }
                match find(name) {
                    Some(link) if link.kind != "bridge" => {
                        bad(format!("host interface {name} is not a bridge"))
                    }
                    _ => Ok(()),
                }
            }
            (NetworkDriver::Macvlan | NetworkDriver::Ipvlan, _, Some(parent)) => {
                let is_vlan = split_vlan(parent).is_some_and(|(base, _)| find(base).is_some());
                match find(parent) {
                    Some(link) if link.name == netplan::link::LOOPBACK => {
                        bad("the loopback interface cannot be the parent of a network".to_owned())
                    }
                    None if !is_vlan => {
                        bad(format!("parent={parent}: this host has no such interface"))
                    }
                    Some(_) | None => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }

    /// Repairs the networks' devices and the containers' bridge ports, and returns the number of
    /// differences on each network.
    pub(crate) fn repair_local(&mut self) -> BTreeMap<NetworkId, io::Result<usize>> {
        let mut results = BTreeMap::new();
        let all: Vec<LocalNetwork> = self.local.all().cloned().collect();
        // One listing serves all networks, until one of them needs a repair.
        let mut seen = None;
        for network in all {
            let repaired = seen.take().map_or_else(|| self.host_links(), Ok).and_then(|host| {
                let created = self.ensure_local(&network, &host)?;
                let differing =
                    usize::from(created) + self.reattach_to_bridge(&network, &host.links)?;
                seen = (differing == 0).then_some(host);
                Ok(differing)
            });
            results.insert(network.id, repaired);
        }
        results
    }

    pub(super) fn host_links(&mut self) -> io::Result<HostLinks> {
        Ok(HostLinks { links: self.host.refresh_links()?, addresses: self.host.route.addresses()? })
    }

    /// Creates a network's device if it is missing, and returns whether anything differed.
    pub(super) fn ensure_local(
        &mut self,
        network: &LocalNetwork,
        host: &HostLinks,
    ) -> io::Result<bool> {
        if network.spec.driver == NetworkDriver::Plugin {
            return Ok(false);
        }
        let HostLinks { links, addresses } = host;
        let name = self.names.local_device(network);
        let there = links.iter().find(|link| link.name == name);
        if network.spec.driver != NetworkDriver::Bridge {
            return self.ensure_parent(network, &name, links);
        }
        let mut differs = false;
        let index = match there {
            Some(link) => bridge_index(link)?,
            None => {
                differs = true;
                self.add_device(&name, Device::Bridge(bridge_mac(network)))?
            }
        };
        let ours = there.is_none_or(|link| link.alias == self.names.alias);
        if ours {
            self.ignore_routers_on(&name)?;
        }
        let mtu = network.spec.mtu().unwrap_or(self.uplink_mtu);
        if ours && there.is_none_or(|link| !link.up || link.mtu != mtu) {
            differs = true;
            let all = vec![
                route::harden_link(index, false),
                route::configure_link(index, &self.names.alias, mtu),
            ];
            self.host.route.batch(all, &[])?;
        }
        let routed = network.subnets.iter().filter(|it| network.is_host_the_gateway(it.family()));
        let mut wanted: Vec<IpNet> =
            routed.flat_map(|subnet| IpNet::new(subnet.gateway, subnet.net.prefix_len())).collect();
        if wanted.iter().any(|net| net.addr().is_ipv6())
            && !enter(self.namespace, || Ok(sysctl::has_ipv6(&name)))?
        {
            wanted.retain(|net| net.addr().is_ipv4());
        }

        // Without a link-local address, the kernel sends no neighbor solicitation for a packet that
        // it forwards.
        if ours && wanted.iter().any(|net| net.addr().is_ipv6()) {
            wanted.push(BRIDGE_LINK_LOCAL);
        }
        for net in wanted {
            if !addresses.contains(&(index, net)) {
                differs = true;
                self.host.route.request(route::add_connected_address(index, net))?;
            } else if ours {
                differs |= self.host.route.restore_prefix_route(index, net)?;
            }
        }
        Ok(differs)
    }

    /// Creates a parent that is a VLAN of another link, or a dummy link if no parent was given.
    fn ensure_parent(
        &mut self,
        network: &LocalNetwork,
        name: &str,
        links: &[Link],
    ) -> io::Result<bool> {
        if links.iter().any(|link| link.name == name && link.up) {
            return Ok(false);
        }
        let there = links.iter().find(|link| link.name == name);
        let index = match (there, network.parent().and_then(split_vlan)) {
            // The administrator decides whether a host interface is up.
            (Some(link), _) if link.alias != self.names.alias => return Ok(false),
            (Some(link), _) => link.index,
            (None, Some((base, tag))) => {
                let Some(base) = links.iter().find(|link| link.name == base) else {
                    return Ok(false);
                };
                self.add_device(name, Device::Vlan { parent: base.index, tag })?
            }
            (None, None) if network.parent().is_some() => return Ok(false),
            (None, None) => self.add_device(name, Device::Dummy)?,
        };
        self.ignore_routers_on(name)?;
        self.host.route.request(route::set_up(index))?;
        Ok(true)
    }

    fn add_device(&mut self, name: &str, device: Device) -> io::Result<u32> {
        // Until its alias marks it as ours, it has a recognisable name, so crash leftovers are
        // removed.
        let first = self.link_names.generate(self.planner);
        let first = format!("{}{first}", self.names.link_prefix);
        self.host.route.request(devices::add_device(&first, device))?;
        let Some(index) = self.host.index_of(&first)? else {
            return Err(io::Error::other(format!("{first} disappeared")));
        };
        let whose = devices::set_alias(index, &self.names.alias);
        if let Err(error) = self.host.route.batch(vec![whose, devices::rename(index, name)], &[]) {
            self.host.route.delete_links(&[index], self.names.group)?;
            return Err(error);
        }
        Ok(index)
    }

    /// Checks that the kernel supports such links on this parent, by creating one.
    pub(super) fn try_child_link(
        &mut self,
        network: &LocalNetwork,
    ) -> io::Result<Result<(), Fault>> {
        let parent = self.names.local_device(network);
        let Some(parent) = self.host.index_of(&parent)? else {
            return Err(io::Error::other(format!("parent {parent} does not exist")));
        };
        let name = format!("{}try", self.names.link_prefix);
        let part = ChildLink { name: &name, parent, mac: [0; 6], mtu: 0, namespace: None };
        if let Some(left) = self.host.index_of(&name)? {
            self.host.route.batch(vec![route::delete_link(left)], ABSENT)?;
        }
        if let Err(error) = self.host.route.request(devices::add_child_link(network, &part)) {
            return Ok(Err(creation_failed(network, &error)));
        }
        if let Some(created) = self.host.index_of(&name)? {
            self.host.route.batch(vec![route::delete_link(created)], ABSENT)?;
        }
        Ok(Ok(()))
    }

    /// Removes the devices that were created for a network, and keeps those that already existed.
    pub(super) fn delete_devices(&mut self, network: &LocalNetwork) -> io::Result<()> {
        let name = self.names.local_device(network);
        let shared = self
            .local
            .all()
            .any(|other| other.id != network.id && self.names.local_device(other) == name);
        let links = self.host.refresh_links()?.into_iter();
        let mut ours = links.filter(|link| link.name == name && link.alias == self.names.alias);
        match ours.next().filter(|_| !shared) {
            Some(link) => self.host.route.delete_links(&[link.index], self.names.group),
            // The firewall no longer guards a bridge that the administrator created.
            None if network.spec.driver == NetworkDriver::Bridge => enter(self.namespace, || {
                sysctl::route_loopback(&name, false);
                Ok(())
            }),
            None => Ok(()),
        }
    }
}

/// Fails if another kind of link has taken the name of a network's bridge.
pub(super) fn bridge_index(link: &Link) -> io::Result<u32> {
    let Link { name, kind, .. } = link;
    if kind == "bridge" {
        return Ok(link.index);
    }

    let kind = if kind.is_empty() { "physical" } else { kind };
    Err(io::Error::other(format!(
        "its bridge needs the name {name}, which a {kind} interface on this host has taken: rename \
         that interface, or remove it with `ip link delete {name}`"
    )))
}

pub(super) fn creation_failed(network: &LocalNetwork, error: &io::Error) -> Fault {
    let driver = network.spec.driver.name();
    let name = &network.spec.name;
    let parent = network.parent().map_or_else(String::new, |parent| format!(" on {parent}"));
    let what = match error.raw_os_error() {
        Some(libc::EOPNOTSUPP) if network.parent().is_none() && driver != "bridge" => {
            return Fault::invalid(
                "--opt",
                "parent: specify the host interface to attach the network to",
            )
            .hint(
                "this kernel does not support dummy interfaces, which a network without a parent \
                 needs",
            );
        }
        Some(libc::EOPNOTSUPP) => format!("this kernel does not support {driver} interfaces"),
        Some(libc::EBUSY) => {
            "the parent is in exclusive use by a network of another type or mode".to_owned()
        }
        _ => error.to_string(),
    };
    let message = format!("network {name}: cannot create {driver}{parent}: {what}");
    Fault { field: "--driver".into(), ..Fault::new(ErrorCode::FailedPrecondition, message) }
}

/// Splits `eth0.50` into the link and the VLAN ID.
fn split_vlan(name: &str) -> Option<(&str, u16)> {
    let (base, tag) = name.rsplit_once('.')?;
    let tag: u16 = tag.parse().ok()?;
    ((1..4095).contains(&tag) && !base.is_empty()).then_some((base, tag))
}

/// Returns a fixed MAC address, so that the bridge's does not change with its ports.
fn bridge_mac(network: &LocalNetwork) -> MacAddress {
    let gateway = network.subnets.first().map(|subnet| subnet.gateway);
    match gateway {
        Some(IpAddr::V4(v4)) => task_mac(Some(v4), None),
        Some(IpAddr::V6(v6)) => task_mac(None, Some(v6)),
        None => GATEWAY_MAC,
    }
}

/// Every link has such a route, so it says nothing about which addresses are in use.
fn is_link_scoped(net: IpNet) -> bool {
    match net.addr() {
        IpAddr::V4(v4) => v4.is_link_local() || v4.is_multicast() || v4.is_loopback(),
        IpAddr::V6(v6) => v6.is_unicast_link_local() || v6.is_multicast() || v6.is_loopback(),
    }
}
