//! Holds the state of the node's data path, and makes each namespace follow the plan. All calls
//! block.
//!
//! If a change to a namespace fails, that namespace is repaired as a whole before anything else is
//! reported about it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;

use ipnet::{IpNet, Ipv4Net};
use linux_net::netns::{NamespaceDir, enter};
use linux_net::route::{V4, V6};
use linux_net::sysctl;
use netplan::probes::{AllPeers, PeerTransport};
use netplan::{
    LocalContainer, MeshSubnets, NamespaceId, NetworkPlanner, StateChanges, SurplusPolicy, link,
    set,
};
use types::port_access::PortAccess;
use types::{NetworkId, NetworkMapUpdate, PortBinding};

use crate::DataPathOptions;
use crate::audit::AuditSchedule;
use crate::drain::TrackedAddresses;
use crate::firewall::admission::FirewallCopy;
use crate::firewall::bans::{HostPlan, InstalledBans};
use crate::firewall::egress;
use crate::firewall::firewalld::Firewalld;
use crate::firewall::forwarding::Forwarding;
use crate::host_programs::HostPrograms;
use crate::instance_names::{InstanceNames, LinkNames, choose_mesh_subnets};
use crate::local_networks::LocalNetworks;
use crate::namespace::dns_redirect::ResolverPorts;
use crate::namespace::handle::{NamespaceHandle, Ownership};
use crate::namespace::inside::InsidePlan;
use crate::namespace::pool::NamespacePool;
use crate::namespace::record::AttachmentRecords;
use crate::repair::failures::Repairs;
use crate::standalone::ClientSetUsage;
use crate::tunnel::controller::EncryptionState;
use crate::uplink::HostInfo;

/// The plan, the namespaces, and what is known about the host.
#[derive(Debug)]
pub(crate) struct DataPathState {
    pub(crate) names: InstanceNames,
    /// The host's namespace.
    pub(crate) namespace: OwnedFd,
    pub(crate) containers: NamespaceDir,
    /// Namespaces of networks and of the mesh.
    pub(crate) sandboxes: NamespaceDir,
    /// An earlier daemon's namespaces had vanished when this one started.
    pub(crate) has_lost_namespaces: bool,
    pub(crate) records: AttachmentRecords,
    pub(crate) links: MeshSubnets,
    pub(crate) planner: NetworkPlanner,
    pub(crate) host: NamespaceHandle,
    pub(crate) handles: BTreeMap<NamespaceId, NamespaceHandle>,
    /// The networks that have no VXLAN device, with the reason.
    pub(crate) failed_networks: BTreeMap<NetworkId, String>,
    pub(crate) host_info: HostInfo,
    pub(crate) kernel: KernelFeatures,
    /// `true` once a full network map has been applied: from then on, anything that it does not
    /// name may be removed.
    has_full_map: bool,
    /// An earlier daemon has left elements in the host's table that came from a network map.
    has_inherited_map: bool,
    pub(crate) resolvers: ResolverPorts,
    /// What was last configured inside each standalone container.
    pub(crate) applied: BTreeMap<String, InsidePlan>,
    pub(crate) audits: AuditSchedule,
    pub(crate) repairs: Repairs,
    /// The containers whose sets of UDP clients are watched for overflows.
    pub(crate) client_sets: BTreeMap<String, ClientSetUsage>,
    pub(crate) link_names: LinkNames,
    pub(crate) local: LocalNetworks,
    pub(crate) forwarding: Forwarding,
    pub(crate) firewalld: Firewalld,
    pub(crate) firewall: FirewallCopy,
    pub(crate) bans: InstalledBans,
    pub(crate) host_programs: HostPrograms,
    pub(crate) proxy_ports: Vec<u16>,
    peers: Peers,
    pub(crate) encryption: EncryptionState,
    pub(crate) pool: NamespacePool,
    /// A service has published a UDP port at some time, so the mesh may have flows to its tasks.
    pub(crate) has_published_udp: bool,
    /// The forwarded UDP ports when flows were last flushed, and whether each led to a container.
    pub(crate) udp_ports: BTreeMap<PortBinding, bool>,
}

/// Features that not every kernel has.
#[derive(Debug)]
pub(crate) struct KernelFeatures {
    /// It supports conntrack timeout objects.
    pub(crate) timeouts: bool,
    /// nftables has the egress hook.
    pub(crate) egress_hook: bool,
}

/// The peers on each network, for the path monitor.
#[derive(Debug)]
struct Peers {
    all: AllPeers,
    /// They have changed since they were last taken.
    changed: bool,
    /// The token of the most recent probe socket.
    token: u64,
}

impl DataPathState {
    pub(crate) fn open(
        namespace: OwnedFd,
        options: &DataPathOptions,
        pool: NamespacePool,
    ) -> io::Result<Self> {
        let DataPathOptions { ref run_dir, subnet, address, unrelated_traffic, .. } = *options;
        let names = InstanceNames::new(&options.instance_id)?;
        let containers = NamespaceDir::open(run_dir.join("netns"))?;
        let sandboxes = NamespaceDir::open(run_dir.join("sandboxes"))?;
        let records = AttachmentRecords::open(run_dir.join("attached"))?;
        let kind = Ownership::Host { link: names.gateway.clone() };
        let mut host = enter(&namespace, move || {
            sysctl::raise_tracked_connections();
            NamespaceHandle::open(kind)
        })?;
        let chains = host.filter().map_or(Ok(Vec::new()), |socket| socket.base_chains())?;
        let has_vpn =
            host.refresh_links()?.iter().any(|it| matches!(&*it.kind, "wireguard" | "tun"));
        let forwarding =
            enter(&namespace, || Forwarding::open(run_dir, unrelated_traffic, &chains, has_vpn))?;

        let links = find_mesh_subnets(&mut host, &names, subnet)?;
        let mut planner = NetworkPlanner::new(links, &names.gateway);
        if linux_net::netns::is_in_user_namespace() {
            planner.use_peer_tables();
        }

        let mut node = Self {
            names,
            namespace,
            containers,
            has_lost_namespaces: sandboxes.path(MESH).exists() && !sandboxes.is_mounted(MESH),
            sandboxes,
            records,
            links,
            planner,
            host,
            handles: BTreeMap::new(),
            failed_networks: BTreeMap::new(),
            host_info: HostInfo { address, ..HostInfo::default() },
            kernel: KernelFeatures { timeouts: true, egress_hook: egress::has_hook() },
            has_full_map: false,
            has_inherited_map: false,
            resolvers: ResolverPorts::default(),
            applied: BTreeMap::new(),
            audits: AuditSchedule::default(),
            repairs: Repairs::default(),
            client_sets: BTreeMap::new(),
            link_names: LinkNames::default(),
            local: LocalNetworks::default(),
            forwarding,
            firewalld: Firewalld::open(run_dir),
            firewall: FirewallCopy::default(),
            bans: InstalledBans::default(),
            host_programs: HostPrograms::open(options.data_dir.join("yielded-ports.json")),
            proxy_ports: Vec::new(),
            peers: Peers { all: AllPeers::new(), changed: false, token: first_token() },
            encryption: EncryptionState::default(),
            pool,
            has_published_udp: false,
            udp_ports: BTreeMap::new(),
        };

        node.adopt()?;
        Ok(node)
    }

    /// Takes over what an earlier daemon has left, and creates what is missing.
    fn adopt(&mut self) -> io::Result<()> {
        self.planner.set_yielded(self.host_programs.yielded());
        self.load_containers()?;
        self.local_devices().protect_existing_links()?;
        self.remove_unwanted_forwarding_filter()?;
        self.repair_scope(NamespaceId::Mesh)?;
        self.load_routed_sources()?;
        self.probe_host()?;
        for set in [set::VNIS, set::SEALED, set::GUARDED] {
            self.has_inherited_map |= !self.host.elements_of(set)?.is_empty();
        }
        self.inherit_lists()?;
        self.refresh_host_info()?;
        self.open_firewalls()?;
        self.refill_pool(Vec::new());
        Ok(())
    }

    /// Loads the containers that an earlier daemon connected.
    fn load_containers(&mut self) -> io::Result<()> {
        for (id, container) in self.records.read_all()? {
            if !self.containers.is_mounted(&id) {
                self.records.remove(&id)?;
                continue;
            }
            self.planner.attach(&id, container);
        }
        Ok(())
    }

    /// Older kernels have no timeout objects, and use the host's timeouts.
    fn probe_host(&mut self) -> io::Result<()> {
        if let Err(error) = self.repair_scope(NamespaceId::Host) {
            tracing::warn!(
                %error,
                "cannot set connection tracking timeouts for the routing mesh; using the host's \
                 defaults"
            );
            self.kernel.timeouts = false;
            self.repair_scope(NamespaceId::Host)?;
        }
        Ok(())
    }

    /// Applies an update from the managers, and returns once the kernel has it. The result lists
    /// the backends, on any node, that left the load balancers.
    pub(crate) fn update(&mut self, update: &NetworkMapUpdate) -> io::Result<TrackedAddresses> {
        if update.services.iter().any(|service| !service.access.rules.is_empty()) {
            self.follow_firewall()?;
        }
        let open_ports = self.open_ports();
        let kinds = self.tunnel_kinds();
        let started = self.planner.begin_update(update);
        let has_other_tunnels = kinds != self.tunnel_kinds();
        let mut whole: BTreeSet<NamespaceId> =
            update.networks.iter().map(|part| self.scope_of(part.id)).collect();
        let is_first_map = update.full && !self.has_full_map;
        if update.own.is_some() || has_other_tunnels || is_first_map {
            whole.extend(self.scopes());
        }
        self.has_full_map |= update.full;
        let mut ports = update.services.iter().flat_map(|service| &service.ports);
        self.has_published_udp |= ports.any(|port| port.protocol == types::PortProtocol::Udp);
        let changes = self.finish_update(update, started, &mut whole);
        self.update_peers(update);
        self.apply_changes(changes, &whole)?;

        if update.full || has_other_tunnels || !update.removed_networks.is_empty() {
            self.remove_stale_sandboxes()?;
        }
        self.update_tunnel_nodes(update)?;
        if update.full || update.own.is_some() || open_ports != self.open_ports() {
            self.open_firewalls()?;
        }

        let mut departed = self.take_removed_backends();
        if is_first_map {
            self.add_missed_departures(update, &mut departed);
        }
        Ok(departed)
    }

    /// Which devices the namespaces need depends on these.
    fn tunnel_kinds(&self) -> [bool; 3] {
        let planner = &self.planner;
        let has_far = planner.far().is_some();
        [has_far, planner.has_far_peers(), has_far && planner.has_encrypted_network()]
    }

    fn take_removed_backends(&mut self) -> TrackedAddresses {
        let mut departed = TrackedAddresses::new();
        for (scope, address) in self.planner.take_removed_backends() {
            // Most clusters publish no UDP port, and then the mesh has no flow to look for.
            if scope != NamespaceId::Mesh || self.has_published_udp {
                departed.entry(scope).or_default().insert(address);
            }
        }
        departed
    }

    /// Records the peers of each network, for the path monitor.
    fn update_peers(&mut self, update: &NetworkMapUpdate) {
        let mut touched: BTreeSet<NetworkId> = update.removed_networks.iter().copied().collect();
        touched.extend(update.networks.iter().map(|part| part.id));
        touched.extend(update.peers.iter().map(|part| part.network));
        touched.extend(update.removed_peers.iter().map(|(network, _)| *network));
        touched.extend(self.planner.take_changed_mesh());
        let is_all = update.full || update.far.is_some();
        if is_all || !touched.is_empty() {
            self.peers.all =
                self.planner.peers(&self.peers.all, |n| is_all || touched.contains(&n));
            self.peers.changed = true;
        }
    }

    /// Returns the peers of all networks if they have changed.
    pub(crate) fn take_peers(&mut self) -> Option<AllPeers> {
        std::mem::take(&mut self.peers.changed).then(|| self.peers.all.clone())
    }

    /// Returns a token that tells one socket's replies from all others.
    pub(crate) fn next_token(&mut self) -> u64 {
        self.peers.token = self.peers.token.wrapping_add(0x0001_0001_0000_0001);
        self.peers.token
    }

    pub(crate) fn set_suspected(
        &mut self,
        suspected: BTreeSet<PeerTransport>,
    ) -> io::Result<(NetworkMapUpdate, TrackedAddresses)> {
        self.encryption.set_silent(&suspected);
        let (changes, update) = self.planner.set_suspected(suspected);
        self.apply_changes(changes, &BTreeSet::new())?;
        Ok((update, self.take_removed_backends()))
    }

    pub(crate) fn scope_of(&self, network: NetworkId) -> NamespaceId {
        match self.planner.ingress() {
            Some(part) if part.id == network => NamespaceId::Mesh,
            _ => NamespaceId::Overlay(network),
        }
    }

    pub(crate) fn scopes(&self) -> Vec<NamespaceId> {
        let mut all: Vec<NamespaceId> =
            self.planner.networks().map(|part| NamespaceId::Overlay(part.id)).collect();
        all.extend([NamespaceId::Mesh, NamespaceId::Host]);
        // Other namespaces depend on this one.
        let tunnel = self.planner.is_tunnelled().then_some(NamespaceId::Tunnel);
        tunnel.into_iter().chain(all).collect()
    }

    /// Makes the kernel follow the plan. Namespaces in `whole` are compared completely, and the
    /// others get the changes.
    pub(crate) fn apply_changes(
        &mut self,
        changes: BTreeMap<NamespaceId, StateChanges>,
        whole: &BTreeSet<NamespaceId>,
    ) -> io::Result<()> {
        let mut result = Ok(());
        let mut whole = whole.clone();
        whole.extend((self.add_bans() == HostPlan::Replanned).then_some(NamespaceId::Host));
        let scopes: BTreeSet<NamespaceId> = changes.keys().chain(&whole).copied().collect();
        for scope in scopes {
            if self.planner.desired(scope).is_none() {
                continue;
            }
            let known = scope == NamespaceId::Host || self.handles.contains_key(&scope);
            let applied = match changes.get(&scope) {
                Some(changes) if known && !changes.balances && !whole.contains(&scope) => {
                    self.handle(scope).map_or(Ok(()), |handle| match scope {
                        // Other processes create links there, which must not go unnoticed.
                        NamespaceId::Host | NamespaceId::Tunnel => handle.apply(changes),
                        _ => handle.apply_quietly(changes),
                    })
                }
                _ => {
                    // The changes were not applied incrementally, so the cached state is stale.
                    if let Some(handle) = self.handle(scope) {
                        handle.invalidate();
                    }
                    self.repair_scope(scope).map(drop)
                }
            };
            let settled = applied.or_else(|error| {
                tracing::debug!(?scope, %error, "a network change failed; running a full resync");
                self.repair_scope(scope).map(drop)
            });
            if result.is_ok() {
                result = settled;
            }
        }
        result.and_then(|()| self.remove_stale_bans())
    }

    pub(crate) fn handle(&mut self, scope: NamespaceId) -> Option<&mut NamespaceHandle> {
        match scope {
            NamespaceId::Host => Some(&mut self.host),
            scope => self.handles.get_mut(&scope),
        }
    }

    /// Compares one namespace with the plan, repairs it, and returns the number of differences.
    pub(crate) fn repair_scope(&mut self, scope: NamespaceId) -> io::Result<usize> {
        self.ensure(scope)?;
        // A firewall's reload may have removed the table, which must come back with the new rules.
        if scope == NamespaceId::Host {
            if !self.read_firewall().is_empty() {
                self.host.invalidate();
            }
            self.check_bans()?;
            self.add_bans();
        }

        let known = match scope {
            NamespaceId::Tunnel => self.has_full_map && self.has_keys(),
            NamespaceId::Host => self.knows_host_ports(),
            _ => self.has_full_map,
        };
        let surplus = if known { SurplusPolicy::Remove } else { SurplusPolicy::Keep };
        let Some(wanted) = self.planner.desired(scope) else { return Ok(0) };
        let handle = match scope {
            NamespaceId::Host => Some(&mut self.host),
            scope => self.handles.get_mut(&scope),
        };
        let differing = handle.map_or(Ok(0), |handle| handle.repair(wanted, surplus))?;
        if scope == NamespaceId::Host {
            self.enable_forwarding()?;
            self.pin_routes_to_mesh()?;
            self.remove_stale_bans()?;
        }
        Ok(differing)
    }

    /// `true` once the plan has everything that an earlier daemon has left on the host.
    pub(crate) fn knows_host_ports(&self) -> bool {
        // A node outside a cluster never gets a map.
        self.has_full_map || !self.has_inherited_map && self.local.is_loaded()
    }

    /// Describes how the kernel differs from the desired state of one network.
    pub(crate) fn check(&mut self, network: NetworkId) -> io::Result<Vec<String>> {
        let scope = self.scope_of(network);
        let Some(wanted) = self.planner.desired(scope) else {
            return Ok(vec![format!("this node is not attached to network {network}")]);
        };
        let Some(handle) = self.handles.get_mut(&scope) else {
            return Ok(vec!["the network's namespace is missing".to_owned()]);
        };
        if let Some(failure) = self.failed_networks.get(&network) {
            return Ok(vec![failure.clone()]);
        }
        let mut all = Vec::new();
        if handle.index(link::VXLAN)?.is_none() {
            all.push("there is no VXLAN device: the node has no data path address yet".to_owned());
        }
        let changes = handle.differences(wanted)?;
        for (count, what) in [
            (changes.routes.len() + handle.missing_prefix_routes(wanted)?, "routes are missing"),
            (changes.neighbours.len() + changes.forwarding.len(), "peers are missing"),
            (changes.addresses.len(), "addresses are missing"),
            (changes.edits.len(), "rules are out of date"),
            (changes.routes_gone.len(), "routes are stale"),
            (changes.later.len(), "load balancer entries are stale"),
        ] {
            if count > 0 {
                all.push(format!("{count} {what}; this should be repaired within seconds"));
            }
        }
        let parts = self.planner.networks().chain(self.planner.ingress());
        if parts.into_iter().any(|part| part.id == network && part.encrypted) {
            all.extend(self.tunnel_problems()?);
        }
        Ok(all)
    }

    /// Removes the sandboxes of networks that this node has left.
    fn remove_stale_sandboxes(&mut self) -> io::Result<()> {
        if !self.has_full_map {
            return Ok(());
        }
        let wanted: BTreeSet<String> = self
            .planner
            .networks()
            .map(|part| part.id.to_string())
            .chain([MESH.to_owned()])
            .chain(self.planner.is_tunnelled().then(|| TUNNEL.to_owned()))
            .collect();
        for name in self.sandboxes.list()? {
            if !wanted.contains(&name) {
                self.remove_sandbox(&name)?;
            }
        }
        self.handles.retain(|scope, _| self.planner.desired(*scope).is_some());
        self.pool.retain(|network| self.planner.network(network).is_some());
        Ok(())
    }

    pub(crate) fn set_address(&mut self, address: Option<IpAddr>) -> io::Result<()> {
        if self.host_info.address == address {
            return Ok(());
        }
        self.host_info.address = address;
        self.refresh_host_info()?;
        let all = self.scopes().into_iter().collect();
        self.apply_changes(BTreeMap::new(), &all)
    }

    pub(crate) fn set_managers(&mut self, managers: &BTreeSet<SocketAddr>) -> io::Result<()> {
        let changes = self.planner.set_managers(managers);
        self.apply_changes(changes, &BTreeSet::new())
    }

    pub(crate) fn set_port_access(&mut self, id: &str, access: PortAccess) -> io::Result<()> {
        let Some(known) = self.planner.containers().get(id).filter(|it| it.access != access) else {
            return Ok(());
        };
        let container = LocalContainer { access: access.clone(), ..known.clone() };
        let changes = self.planner.set_port_access(id, access);
        self.apply_changes(changes, &BTreeSet::new())?;
        self.records.write(id, &container)
    }

    /// Lists the containers of tasks, and forgets those whose namespace is gone.
    pub(crate) fn observe(&mut self) -> io::Result<Vec<String>> {
        let mut there = self.containers.list()?;
        there.retain(|id| !self.is_standalone(id));
        let gone: Vec<String> = self
            .planner
            .containers()
            .keys()
            .filter(|id| !self.is_standalone(id) && there.binary_search(id).is_err())
            .cloned()
            .collect();
        for id in gone {
            self.detach(&id)?;
        }
        self.remove_stale_links()?;
        Ok(there)
    }

    /// Removes everything that belongs to this instance.
    pub(crate) fn remove_all(&mut self) -> io::Result<()> {
        let all: Vec<String> = self.planner.containers().keys().cloned().collect();
        for id in all.into_iter().chain(self.containers.list()?) {
            self.detach(&id)?;
        }
        self.remove_stale_links()?;
        for name in self.sandboxes.list()? {
            self.remove_sandbox(&name)?;
        }
        self.handles.clear();
        self.local_devices().delete_local_devices()?;
        for table in [&self.names.table, &self.names.guard_table] {
            self.host.remove_table(linux_net::nft::INET, table)?;
        }
        self.remove_bans()?;
        self.remove_firewall_rules()?;
        if let Some(link) = self.host_link()? {
            self.host.route.delete_links(&[link.index], self.names.group)?;
        }
        self.release_forwarding()?;
        self.records.remove_all()?;
        self.containers.close()?;
        self.sandboxes.close()
    }

    /// Returns `true` once a full network map has arrived.
    pub(crate) fn has_network_map(&self) -> bool {
        self.has_full_map
    }

    pub(crate) fn vxlan_port(&self) -> Option<u16> {
        self.planner.own().map(|own| own.data_path_port)
    }
}

fn find_mesh_subnets(
    host: &mut NamespaceHandle,
    names: &InstanceNames,
    requested: Option<Ipv4Net>,
) -> io::Result<MeshSubnets> {
    let gateway = host.index(&names.gateway)?;
    let addresses = host.route.addresses()?;
    let own: Vec<IpNet> = addresses
        .into_iter()
        .filter(|(index, _)| Some(*index) == gateway)
        .map(|(_, net)| net)
        .collect();
    let mut routes = Vec::new();
    for family in [V4, V6] {
        let all = host.route.routes(family)?.into_iter();
        routes.extend(all.filter(|route| Some(route.link) != gateway).map(|route| route.net));
    }
    choose_mesh_subnets(names, &own, &routes, requested).ok_or_else(|| {
        io::Error::other("the subnet for the routing mesh overlaps a route: set mesh_subnet")
    })
}

/// Returns a starting token that differs from that of any other process.
fn first_token() -> u64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let now = now.unwrap_or_default().as_nanos() as u64;
    now ^ (u64::from(std::process::id()) << 48)
}

/// The name of the mesh's namespace. No network's ID is this short.
pub(crate) const MESH: &str = "mesh";
pub(crate) const TUNNEL: &str = "enc";
