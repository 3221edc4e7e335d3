//! Keeps a small pool of container namespaces that are created ahead of time, with their links.
//!
//! Creating a namespace takes as long as the rest of connecting a container. A pooled one is held
//! only by descriptors, so it disappears with the daemon, along with its links. It is discarded if
//! the host's sysctls have changed since, or if one of its networks is gone.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use interfaces::network::ContainerNetwork;
use linux_net::devices::rename_up;
use linux_net::netns::{enter, in_new, own_namespace};
use linux_net::route;
use linux_net::sysctl::{self, SysctlDigest};
use netplan::{LocalLink, MacAddress, NamespaceId};
use types::NetworkId;

use crate::namespace::container::Interface;
use crate::namespace::handle::{NamespaceHandle, Ownership};
use crate::namespace::{dns_redirect, veth};
use crate::state::DataPathState;

/// A namespace with loopback up, a DNS redirect, and links to the networks that its container is
/// expected to join.
#[derive(Debug)]
pub(crate) struct PooledNamespace {
    pub(crate) namespace: OwnedFd,
    pub(crate) inside: NamespaceHandle,
    pub(crate) resolver_port: u16,
    pub(crate) links: Vec<PreparedPair>,
}

/// A veth pair that is not in use yet.
#[derive(Clone, Debug)]
pub(crate) struct PlannedPair {
    /// `None` for the link to the mesh.
    pub(crate) network: Option<NetworkId>,
    pub(crate) near: String,
    /// The name of the container's end.
    pub(crate) name: String,
    pub(crate) mtu: u32,
}

/// A planned pair that has been created, with both ends up.
#[derive(Debug)]
pub(crate) struct PreparedPair {
    pub(crate) planned: PlannedPair,
    /// The index of the container's end.
    pub(crate) far: u32,
    /// Its MAC address, which the kernel chose.
    pub(crate) mac: MacAddress,
}

#[derive(Debug)]
pub(crate) struct NamespacePool {
    host: OwnedFd,
    resolver_port: u16,
    inherited: SysctlDigest,
    /// How often the inherited sysctls have changed.
    sysctl_generation: u64,
    orders: SyncSender<Order>,
    delivered: Receiver<Delivery>,
    /// The namespaces that are ready or ordered, oldest first.
    all: Vec<PoolEntry>,
    /// The number of the next order.
    number: u64,
    /// The networks of the previous container.
    last: Vec<NetworkId>,
    /// The container before that had the same networks.
    repeated: bool,
}

#[derive(Debug)]
struct PoolEntry {
    number: u64,
    sysctl_generation: u64,
    /// In the container's order. If it is empty, there is only a link to the mesh. See also
    /// [`WITHOUT_LINKS`].
    networks: Vec<NetworkId>,
    links: Vec<String>,
    spare: Option<PooledNamespace>,
}

#[derive(Debug)]
struct Order {
    number: u64,
    /// Each with the namespace of Shoal's end.
    links: Vec<(PlannedPair, OwnedFd)>,
}

#[derive(Debug)]
struct Delivery {
    number: u64,
    spare: io::Result<PooledNamespace>,
}

impl NamespacePool {
    /// Starts the thread that creates namespaces from `host`. If that fails, each is created on
    /// demand.
    pub(crate) fn start(host: OwnedFd, resolver_port: u16) -> io::Result<Self> {
        let (created, delivered) = sync_channel(POOL_SIZE);
        let (orders, asks) = sync_channel::<Order>(POOL_SIZE);
        let place = host.try_clone()?;
        let serve = move || {
            let _ = enter(&place, || {
                // The thread exits when the requester is dropped.
                while let Ok(Order { number, links }) = asks.recv() {
                    let mut spare = PooledNamespace::create(resolver_port);
                    // Don't keep the namespaces of our ends open, or they could never be freed.
                    for (planned, place) in links {
                        if let Ok(spare) = &mut spare {
                            spare.connect(planned, &place);
                        }
                    }
                    if created.send(Delivery { number, spare }).is_err() {
                        break;
                    }
                }
                Ok(())
            });
        };
        let thread = std::thread::Builder::new().name("netns".into()).stack_size(STACK_BYTES);
        if let Err(error) =
            thread.spawn(|| supervision::essential_blocking("namespace-pool", serve))
        {
            tracing::warn!(%error, "cannot create spare network namespaces");
        }
        let inherited = enter(&host, || Ok(sysctl::inherited()))?;
        Ok(Self {
            host,
            resolver_port,
            inherited,
            sysctl_generation: 0,
            orders,
            delivered,
            all: Vec::new(),
            number: 0,
            last: Vec::new(),
            repeated: false,
        })
    }

    /// Notices changes to the host's sysctls.
    pub(crate) fn check_sysctls(&mut self) -> io::Result<()> {
        let inherited = enter(&self.host, || Ok(sysctl::inherited()))?;
        self.sysctl_generation += u64::from(inherited != self.inherited);
        self.inherited = inherited;
        Ok(())
    }

    /// Collects finished namespaces, and discards outdated ones.
    fn receive(&mut self) {
        while let Ok(Delivery { number, spare }) = self.delivered.try_recv() {
            let Some(at) = self.all.iter().position(|item| item.number == number) else { continue };
            match spare {
                Ok(spare) => self.all[at].spare = Some(spare),
                Err(_) => drop(self.all.remove(at)),
            }
        }
        let age = self.sysctl_generation;
        self.all.retain(|item| item.spare.is_none() || item.sysctl_generation == age);
    }

    /// Returns a pooled namespace for these networks, or a generic one, or else a new one without
    /// links.
    fn take(&mut self, networks: &[NetworkId]) -> io::Result<PooledNamespace> {
        self.receive();
        let ready = |networks: &[NetworkId]| {
            self.all.iter().position(|item| item.spare.is_some() && item.networks == networks)
        };
        // Deleting the generic one's link would take longer than creating a namespace.
        let at = ready(networks).or_else(|| ready(&[]).filter(|_| networks != WITHOUT_LINKS));
        match at.and_then(|at| self.all.remove(at).spare) {
            Some(spare) => Ok(spare),
            None => self.create(),
        }
    }

    /// Creates a namespace without links.
    fn create(&self) -> io::Result<PooledNamespace> {
        enter(&self.host, || PooledNamespace::create(self.resolver_port))
    }

    /// Returns Shoal's ends of the links of all ready and ordered namespaces.
    pub(crate) fn links(&self) -> impl Iterator<Item = &String> {
        self.all.iter().flat_map(|item| &item.links)
    }

    /// Keeps only the namespaces whose networks all still exist.
    pub(crate) fn retain(&mut self, is_there: impl Fn(NetworkId) -> bool) {
        self.all.retain(|item| {
            item.networks == WITHOUT_LINKS || item.networks.iter().all(|network| is_there(*network))
        });
    }

    /// Returns `true` if no order is outstanding.
    #[cfg(test)]
    pub(crate) fn are_ready(&mut self) -> bool {
        self.receive();
        self.all.iter().all(|item| item.spare.is_some())
    }

    /// Records a container's networks. After two equal ones in a row, a third is expected.
    fn record_use(&mut self, networks: Vec<NetworkId>) {
        self.receive();
        self.repeated = networks == self.last;
        self.last = networks;
    }

    /// Returns the networks to prepare another namespace for, if one is missing. One is always
    /// generic, and those for networks that were not used recently are evicted.
    fn missing(&mut self) -> Option<Vec<NetworkId>> {
        let next = if self.repeated { self.last.clone() } else { Vec::new() };
        let others = self.all.iter().filter(|item| !item.networks.is_empty()).count();
        let is_new = !next.is_empty() && self.all.iter().all(|item| item.networks != next);
        if is_new && others + 1 >= POOL_SIZE {
            let is_ready = |item: &PoolEntry| !item.networks.is_empty() && item.spare.is_some();
            self.all.iter().position(is_ready).map(|at| self.all.remove(at));
        }
        // A container without links takes no generic one, so it never frees a place by itself.
        if is_new && next == WITHOUT_LINKS && self.all.len() >= POOL_SIZE {
            let is_ready = |item: &PoolEntry| item.networks.is_empty() && item.spare.is_some();
            self.all.iter().position(is_ready).map(|at| self.all.remove(at));
        }
        if self.all.len() >= POOL_SIZE {
            return None;
        }
        let is_one_for_any = self.all.iter().any(|item| item.networks.is_empty());
        Some(if is_one_for_any { next } else { Vec::new() })
    }

    /// Orders another namespace, and returns `false` if there is no thread to create it.
    fn order(&mut self, networks: Vec<NetworkId>, links: Vec<(PlannedPair, OwnedFd)>) -> bool {
        self.number += 1;
        let near = links.iter().map(|(planned, _)| planned.near.clone()).collect();
        let waiting = PoolEntry {
            number: self.number,
            sysctl_generation: self.sysctl_generation,
            networks,
            links: near,
            spare: None,
        };
        // The queue is only full after many orders have been abandoned.
        let requested = self.orders.try_send(Order { number: self.number, links }).is_ok();
        if requested {
            self.all.push(waiting);
        }
        requested
    }
}

impl DataPathState {
    /// Refills the pool after a container on these networks. This must not run while a container is
    /// waiting, because the kernel has a single lock for the links of all namespaces.
    pub(crate) fn refill_pool(&mut self, networks: Vec<NetworkId>) {
        // If creation fails, it is retried only after the next container.
        self.pool.record_use(networks);
        while let Some(networks) = self.pool.missing() {
            let links = self.plan_links(&networks);
            if !self.pool.order(networks, links) {
                break;
            }
        }
    }

    /// Plans the links of a container on these networks, with the one to the mesh last.
    fn plan_links(&mut self, networks: &[NetworkId]) -> Vec<(PlannedPair, OwnedFd)> {
        let mut links = Vec::new();
        if networks == WITHOUT_LINKS {
            return links;
        }

        let all = networks.iter().map(|network| Some(*network)).chain([None]);
        // Most containers are on one network, known or not.
        let first = usize::from(networks.is_empty());
        for (number, network) in (first..).zip(all) {
            let part = match network {
                Some(network) => self.planner.network(network),
                None => self.planner.ingress(),
            };
            let mtu = part.map_or_else(|| self.uplink_mtu(), |part| part.mtu);
            let mtu = netplan::device_mtu(mtu);
            let scope = network.map_or(NamespaceId::Mesh, NamespaceId::Overlay);
            if let Ok(place) = self.sandboxes.open_one(&Self::sandbox_name(scope)) {
                let near = self.link_names.generate(&self.planner);
                let name = format!("eth{number}");
                links.push((PlannedPair { network, near, name, mtu }, place));
            }
        }
        links
    }

    /// Returns a container's networks in order, if its links can be created ahead of time.
    pub(crate) fn plannable(&self, wanted: &ContainerNetwork) -> Vec<NetworkId> {
        let first = first_network(wanted);
        if first == Some(NetworkId::HOST) {
            return Vec::new();
        }
        if first == Some(NetworkId::NONE) || !self.is_on_mesh(wanted) {
            return WITHOUT_LINKS.to_vec();
        }
        // A requested name may be that of another prepared link.
        if !wanted.driver_options.is_empty() {
            return Vec::new();
        }

        let all: Vec<NetworkId> = wanted.attachments.iter().map(|item| item.network).collect();
        let once: BTreeSet<&NetworkId> = all.iter().collect();
        let is_overlay = |network: &NetworkId| {
            let part = self.planner.network(*network).filter(|part| !part.ingress);
            part.is_some_and(|part| !part.driver.is_per_node())
        };
        let all_are = all.iter().all(is_overlay) && once.len() == all.len();
        if all_are && all.len() <= NETWORKS_MAX { all } else { Vec::new() }
    }

    /// Returns a namespace for a container that needs its own and has none yet.
    pub(crate) fn new_namespace(
        &mut self,
        wanted: &ContainerNetwork,
    ) -> io::Result<Option<PooledNamespace>> {
        if first_network(wanted) == Some(NetworkId::HOST) || self.containers.is_mounted(&wanted.id)
        {
            return Ok(None);
        }
        let networks = self.plannable(wanted);
        self.pool.take(&networks).map(Some)
    }

    /// Returns a container's namespace, which is the host's for the network `host`.
    pub(crate) fn ensure_namespace(
        &mut self,
        wanted: &ContainerNetwork,
        created: Option<&PooledNamespace>,
    ) -> io::Result<()> {
        let id = &wanted.id;
        if let Some(created) = created {
            self.containers.adopt(id, &created.namespace)?;
            self.resolvers.insert(id, created.resolver_port);
        } else if !self.containers.is_mounted(id) {
            self.containers.adopt(id, &self.namespace)?;
        }
        Ok(())
    }

    /// Gives a container the links that came with its namespace, and returns which of its own they
    /// are. Unneeded ones are deleted.
    pub(crate) fn claim<'a>(
        &mut self,
        prepared: Vec<PreparedPair>,
        known: &[(&'a LocalLink, Interface)],
        alias: &str,
        inside: &mut NamespaceHandle,
    ) -> io::Result<Vec<&'a LocalLink>> {
        let mut claimed = Vec::new();
        for PreparedPair { planned, far, .. } in prepared {
            let PlannedPair { network, near, .. } = &planned;
            let known = known.iter().find(|(end, _)| (&end.network, &end.link) == (network, near));
            let space =
                self.handles.get_mut(&network.map_or(NamespaceId::Mesh, NamespaceId::Overlay));
            let (Some((end, interface)), Some(space)) = (known, space) else {
                inside.route.batch(vec![route::delete_link(far)], route::ABSENT)?;
                continue;
            };
            if interface.name != planned.name {
                inside.route.batch(rename_up(far, &interface.name).into(), route::ABSENT)?;
                inside.record_name(far, &interface.name);
            }
            if interface.mtu != planned.mtu {
                let sized =
                    route::configure_link(0, alias, interface.mtu).text(libc::IFLA_IFNAME, near);
                space.route.batch(vec![sized], route::ABSENT)?;
                let sized = route::set_up(far).number(libc::IFLA_MTU, interface.mtu);
                inside.route.batch(vec![sized], route::ABSENT)?;
            }
            claimed.push(*end);
        }
        Ok(claimed)
    }
}

impl PooledNamespace {
    pub(crate) fn create(resolver_port: u16) -> io::Result<Self> {
        in_new(|| {
            sysctl::container();
            let mut inside = NamespaceHandle::open(Ownership::Container)?;
            inside.route.request(route::set_up(LOOPBACK))?;
            dns_redirect::redirect(resolver_port)?;
            Ok(Self { resolver_port, namespace: own_namespace()?, inside, links: Vec::new() })
        })
    }

    fn connect(&mut self, planned: PlannedPair, place: &OwnedFd) {
        match veth::prepare(place, &planned, &mut self.inside) {
            Ok((far, mac)) => self.links.push(PreparedPair { planned, far, mac }),
            Err(error) => tracing::debug!(%error, "cannot prepare a spare interface"),
        }
    }

    /// Returns its link to a network, or to the mesh.
    pub(crate) fn link(&self, network: Option<NetworkId>) -> Option<&PreparedPair> {
        self.links.iter().find(|item| item.planned.network == network)
    }
}

pub(crate) fn first_network(wanted: &ContainerNetwork) -> Option<NetworkId> {
    wanted.attachments.first().map(|attachment| attachment.network)
}

/// The first link of every namespace.
const LOOPBACK: u32 = 1;

/// Stands for the networks of a container that has no link to the mesh, such as one on a bridge.
const WITHOUT_LINKS: &[NetworkId] = &[NetworkId::NONE];

const POOL_SIZE: usize = 4;

/// Links are created ahead of time only for containers with at most this many networks.
const NETWORKS_MAX: usize = 4;

const STACK_BYTES: usize = 128 * 1024;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use linux_net::route::RouteSocket;

    fn network(number: u128) -> NetworkId {
        NetworkId::from(base::Id::from_u128(number).unwrap())
    }

    fn new() -> OwnedFd {
        in_new(own_namespace).unwrap()
    }

    fn start(host: &OwnedFd) -> NamespacePool {
        NamespacePool::start(host.try_clone().unwrap(), 61_053).unwrap()
    }

    /// Orders a namespace with links to these namespaces, and waits for it.
    fn order(
        pool: &mut NamespacePool,
        networks: &[NetworkId],
        places: &[(Option<NetworkId>, &OwnedFd)],
    ) {
        let number = pool.number + 1;
        let planned = |(at, (network, place)): (usize, &(Option<NetworkId>, &OwnedFd))| {
            let near = format!("t{number}{at}");
            let name = format!("eth{at}");
            let place = place.try_clone().unwrap();
            (PlannedPair { network: *network, near, name, mtu: 1400 }, place)
        };
        let links = places.iter().enumerate().map(planned).collect();
        assert!(pool.order(networks.to_vec(), links));
        eventually(|| {
            pool.receive();
            pool.all.iter().all(|item| item.spare.is_some())
        });
    }

    fn eventually(so: impl FnMut() -> bool) {
        let mut so = std::iter::repeat_with(so).take(1000);
        assert!(so.any(|so| {
            std::thread::sleep(Duration::from_millis(10 * u64::from(!so)));
            so
        }));
    }

    fn near(spare: &PooledNamespace, network: Option<NetworkId>) -> Option<&str> {
        spare.link(network).map(|link| link.planned.near.as_str())
    }

    fn has_link(place: &OwnedFd, name: &str) -> bool {
        let found = enter(place, || RouteSocket::open()?.index_of(name));
        found.unwrap().is_some()
    }

    #[test]
    fn a_pooled_namespace_comes_with_its_links() {
        let host = new();
        let mesh = new();
        let sandbox = new();
        let mut pool = start(&host);
        order(&mut pool, &[network(1)], &[(Some(network(1)), &sandbox), (None, &mesh)]);
        assert_eq!(pool.links().collect::<Vec<_>>(), ["t10", "t11"]);
        // A namespace isn't given to a container on another network, or on none.
        assert_eq!(near(&pool.take(&[network(2)]).unwrap(), None), None);
        assert_eq!(near(&pool.take(&[]).unwrap(), None), None);
        let mut spare = pool.take(&[network(1)]).unwrap();
        let ours = (near(&spare, Some(network(1))), near(&spare, None));
        assert_eq!(ours, (Some("t10"), Some("t11")));
        assert_eq!(pool.links().count(), 0);
        let links = spare.inside.refresh_links().unwrap();
        for (at, item) in spare.links.iter().enumerate() {
            let end = links.iter().find(|link| link.index == item.far).unwrap();
            assert_eq!((end.kind.as_str(), end.mtu, end.up), ("veth", 1400, true));
            assert_eq!((&end.name, end.mac), (&format!("eth{at}"), item.mac));
            // The MAC address is locally administered and unicast.
            assert_eq!(item.mac[0] & 3, 2, "{:?}", item.mac);
        }
        // If none is waiting, one is created.
        assert_eq!(near(&pool.take(&[network(1)]).unwrap(), None), None);
        drop(spare);
        eventually(|| !has_link(&mesh, "t11") && !has_link(&sandbox, "t10"));
    }

    #[test]
    fn a_namespace_is_discarded_after_a_sysctl_change() {
        let host = new();
        let mesh = new();
        let mut pool = start(&host);
        order(&mut pool, &[], &[(None, &mesh)]);
        let switch = "/proc/sys/net/ipv4/conf/default/arp_ignore";
        enter(&host, || std::fs::write(switch, "1")).unwrap();
        pool.check_sysctls().unwrap();
        assert_eq!(near(&pool.take(&[]).unwrap(), None), None);
        assert_eq!(pool.links().count(), 0);
    }

    #[test]
    fn a_namespace_is_discarded_when_its_network_is_gone() {
        let host = new();
        let mesh = new();
        let sandbox = new();
        let mut pool = start(&host);
        order(&mut pool, &[network(1)], &[(Some(network(1)), &sandbox)]);
        order(&mut pool, &[], &[(None, &mesh)]);
        pool.retain(|item| item != network(1));
        assert_eq!(pool.links().collect::<Vec<_>>(), ["t20"]);
        assert_eq!(near(&pool.take(&[network(1)]).unwrap(), None), Some("t20"));
    }

    #[test]
    fn two_alike_in_a_row_are_followed_by_a_third() {
        let host = new();
        let mut pool = start(&host);
        let mut after = |networks: &[u128]| {
            pool.record_use(networks.iter().map(|number| network(*number)).collect());
            while let Some(networks) = pool.missing() {
                order(&mut pool, &networks, &[]);
            }
            let all = pool.all.iter().map(|item| item.networks.clone()).collect::<Vec<_>>();
            let _ = pool.take(&networks.iter().map(|n| network(*n)).collect::<Vec<_>>());
            all
        };
        let any = Vec::new();
        let item = vec![network(1)];
        let two = vec![network(7)];
        assert_eq!(after(&[1]), [&any, &any, &any, &any].map(Vec::clone));
        assert_eq!(after(&[1]), [&any, &any, &any, &item].map(Vec::clone));
        // That one was taken, and the general-purpose ones are left alone.
        assert_eq!(after(&[1]), [&any, &any, &any, &item].map(Vec::clone));
        assert_eq!(after(&[7]), [&any, &any, &any, &any].map(Vec::clone));
        assert_eq!(after(&[7]), [&any, &any, &any, &two].map(Vec::clone));
    }

    #[test]
    fn unused_entries_are_evicted_and_one_stays_generic() {
        let host = new();
        let mut pool = start(&host);
        for _ in 0..POOL_SIZE - 1 {
            order(&mut pool, &[network(1)], &[]);
        }
        pool.record_use(vec![network(7)]);
        assert_eq!(pool.missing(), Some(Vec::new()));
        order(&mut pool, &[], &[]);
        assert_eq!(pool.missing(), None);
        pool.record_use(vec![network(7)]);
        assert_eq!(pool.missing(), Some(vec![network(7)]));
        order(&mut pool, &[network(7)], &[]);
        assert_eq!(pool.missing(), None);
        let count = |networks: &[NetworkId]| {
            pool.all.iter().filter(|item| item.networks == networks).count()
        };
        assert_eq!((count(&[]), count(&[network(1)]), count(&[network(7)])), (1, 2, 1));
    }

    #[test]
    fn containers_without_links_get_a_place_in_a_full_pool() {
        let host = new();
        let mut pool = start(&host);
        for _ in 0..POOL_SIZE {
            order(&mut pool, &[], &[]);
        }

        pool.record_use(WITHOUT_LINKS.to_vec());
        assert_eq!(pool.missing(), None);
        pool.record_use(WITHOUT_LINKS.to_vec());
        assert_eq!(pool.missing().as_deref(), Some(WITHOUT_LINKS));
        order(&mut pool, WITHOUT_LINKS, &[]);

        pool.take(WITHOUT_LINKS).unwrap();
        assert!(pool.all.iter().all(|item| item.networks.is_empty()));
        assert_eq!(pool.all.len(), POOL_SIZE - 1);
    }

    #[test]
    fn a_prepared_mesh_link_is_listed_after_later_links() {
        let host = new();
        let mesh = new();
        let sandbox = new();
        let mut pool = start(&host);
        order(&mut pool, &[], &[(None, &mesh)]);
        let mut spare = pool.take(&[network(1)]).unwrap();

        let overlay = PlannedPair {
            network: Some(network(1)),
            near: "t9".into(),
            name: "later".into(),
            mtu: 1400,
        };
        spare.connect(overlay, &sandbox);
        let links = spare.inside.refresh_links().unwrap().into_iter();
        let names: Vec<String> = links.filter(|it| it.kind == "veth").map(|it| it.name).collect();
        assert_eq!(names, ["later", "eth0"]);
    }
}
