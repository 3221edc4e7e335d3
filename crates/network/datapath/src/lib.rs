//! Programs one node's network data path: namespaces, links, routes, neighbours and nftables
//! tables.
//!
//! Each overlay network has its own routed namespace, the sandbox. It has a VXLAN device to the
//! other nodes, a link to each container and a route to each address, but no bridge. New
//! connections to a virtual IP are translated there. The mesh is one more such namespace: it is the
//! containers' default route and the ingress network's sandbox, and it translates published ports.
//! The host itself gets only one link and a few tables.
//!
//! The `netplan` crate decides what the state should be. Everything created here carries the
//! instance ID, so two daemons on one host never touch each other's state. Nothing that an earlier
//! daemon left is removed before the first full network map has arrived.

#![allow(unsafe_code)]

mod audit;
mod bulk_load;
mod drain;
mod error;
mod firewall;
pub mod host;
mod host_programs;
mod instance_names;
mod ipv6_checks;
mod local_api;
mod local_networks;
mod lost_connections;
mod namespace;
mod priority_lock;
mod probe;
mod repair;
mod requirements;
mod standalone;
mod state;
mod tunnel;
mod udp_flows;
mod uplink;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use interfaces::network::{ContainerNetwork, DrainLimits, NetworkSandbox, NodeNetworking};
use interfaces::runtime::RuntimeError;
use ipnet::{IpNet, Ipv4Net};
use linux_net::netns::NamespaceDir;
use parking_lot::{Mutex, MutexGuard};
use supervision::FailingRepairs;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{oneshot, watch};
use types::port_access::PortAccess;
use types::{NetworkCheck, NetworkId, NetworkMapUpdate, NodeCondition, PortBinding};

use crate::drain::{DrainingContainer, ScanQueue, TrackedAddresses};
pub use crate::error::DataPathError;
pub use crate::firewall::blocked_ports::{chain_blocking_tcp, chain_blocking_udp};
pub use crate::firewall::closed_ports::FirewallQuery;
pub use crate::firewall::forwarding::UnrelatedTraffic;
pub use crate::firewall::proxy_ports::{BlockedProxy, blocked_proxy};
pub use crate::host_programs::Reservations;
use crate::instance_names::check_id;
pub use crate::instance_names::{CANDIDATES, is_own_link};
pub use crate::local_api::ConnectOptions;
use crate::lost_connections::ResetQueues;
pub use crate::namespace::container::{chosen_ports, extra_hosts};
use crate::namespace::dns_redirect::ResolverPorts;
use crate::namespace::pool::NamespacePool;
use crate::priority_lock::PriorityLock;
pub use crate::probe::paths::SilentPeers;
use crate::probe::paths::{PathState, send_if_changed};
pub use crate::requirements::missing_features;
pub use crate::standalone::{NamespaceReset, PortRequest, StandaloneNetworking};
use crate::state::DataPathState;
pub use crate::tunnel::encryption::{
    EncryptionMode, EncryptionObservation, EncryptionStatus, PeerObservation, PeerStatus,
    RotationProgress, TunnelCheckResult, TunnelKey, TunnelObservation, TunnelPeer, TunnelStatus,
    UserSpaceTunnel,
};
pub use linux_net::floating::floating_addresses;
pub use local_networks::PluginEndpoint;
pub use netplan::probes::PeerTransport;
pub use netplan::tunnel_v4 as tunnel_address;
pub use netplan::{AttachedBy, HostPortPlan, LinkOptions, LocalContainer, LocalLink, PluginLink};

/// The settings for opening the data path.
#[derive(Clone, Debug)]
pub struct DataPathOptions {
    /// The daemon's run directory, in which the data path has a few subdirectories.
    pub run_dir: PathBuf,
    /// The directory for what has to outlast a reboot.
    pub data_dir: PathBuf,
    /// Names this daemon among those of one machine: letters, digits and `-`, at most 32.
    pub instance_id: String,
    /// The subnet for node-local addresses. `None` picks the first free one of [`CANDIDATES`].
    pub subnet: Option<Ipv4Net>,
    /// The source address of this node's VXLAN packets. `None` until it joins a cluster.
    pub address: Option<IpAddr>,
    pub encryption: EncryptionMode,
    pub unrelated_traffic: UnrelatedTraffic,
    /// Where resolvers of containers listen unless [`DataPath::set_resolver`] says otherwise.
    pub resolver_port: u16,
}

/// The data path of this node. Clones share everything.
#[derive(Clone, Debug)]
pub struct DataPath {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    lock: PriorityLock,
    node: Mutex<DataPathState>,
    containers: NamespaceDir,
    sandboxes: NamespaceDir,
    resolvers: ResolverPorts,
    /// The containers as of the last change, so that readers don't wait for the kernel.
    attached: Mutex<BTreeMap<String, LocalContainer>>,
    /// The host's namespace.
    namespace: OwnedFd,
    resolver_port: u16,
    subnet: Ipv4Net,
    scans: ScanQueue,
    resets: Mutex<ResetQueues>,
    reservations: watch::Sender<BTreeSet<PortBinding>>,
    yielded_by_proxy: watch::Sender<BTreeSet<u16>>,
    attached_networks: watch::Sender<Vec<IpNet>>,
    conditions: watch::Sender<Vec<NodeCondition>>,
    repairs: FailingRepairs,
    paths: PathState,
    tunnels: watch::Sender<Vec<UserSpaceTunnel>>,
    rotation: watch::Sender<RotationProgress>,
    in_use: watch::Sender<bool>,
}

impl DataPath {
    /// Sets up the node in the calling thread's network namespace, and adopts what an earlier
    /// daemon of this instance left. Running containers keep their networking.
    pub async fn open(options: DataPathOptions) -> Result<Self, DataPathError> {
        let namespace = linux_net::netns::own_namespace()
            .map_err(DataPathError::io("cannot find the network namespace"))?;
        let resolver_port = options.resolver_port;
        let (node, namespace) = blocking("cannot prepare the network", move || {
            let spares = NamespacePool::start(namespace.try_clone()?, resolver_port)?;
            let mut node = DataPathState::open(namespace.try_clone()?, &options, spares)?;
            node.encryption.mode = options.encryption;
            Ok((node, namespace))
        })
        .await?;
        let subnet = node.links.v4;
        let reservations = watch::Sender::new(node.planner.bindings().clone());
        let inner = Inner {
            lock: PriorityLock::default(),
            containers: node.containers.clone(),
            sandboxes: node.sandboxes.clone(),
            resolvers: node.resolvers.clone(),
            repairs: node.repairs.all.clone(),
            attached: Mutex::new(node.planner.containers().clone()),
            yielded_by_proxy: watch::Sender::new(node.host_programs.yielded_by_proxy()),
            attached_networks: watch::Sender::new(node.host_info.attached_networks.clone()),
            namespace,
            resolver_port,
            node: Mutex::new(node),
            subnet,
            scans: ScanQueue::default(),
            resets: Mutex::default(),
            reservations,
            conditions: watch::Sender::new(Vec::new()),
            paths: PathState::new(),
            tunnels: watch::Sender::default(),
            rotation: watch::Sender::default(),
            in_use: watch::Sender::new(true),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Returns the node-local subnet.
    #[must_use]
    pub fn subnet(&self) -> Ipv4Net {
        self.inner.subnet
    }

    /// Returns `true` if the run directory has outlived the namespaces in it. A host that is itself
    /// a container restarts that way, without a new boot ID.
    #[must_use]
    pub fn has_lost_namespaces(&self) -> bool {
        self.inner.node().has_lost_namespaces
    }

    /// Watches the ports that must be reserved against the host's own processes.
    #[must_use]
    pub fn reservations(&self) -> watch::Receiver<BTreeSet<PortBinding>> {
        self.inner.reservations.subscribe()
    }

    /// Watches the HTTP proxy's ports that a host program has had.
    #[must_use]
    pub fn yielded_by_proxy(&self) -> watch::Receiver<BTreeSet<u16>> {
        self.inner.yielded_by_proxy.subscribe()
    }

    /// Watches the subnets that the host has an address in.
    #[must_use]
    pub fn attached_networks(&self) -> watch::Receiver<Vec<IpNet>> {
        self.inner.attached_networks.subscribe()
    }

    /// Watches whether the node has containers, or may forward traffic to other nodes' tasks.
    #[must_use]
    pub fn in_use(&self) -> watch::Receiver<bool> {
        self.inner.in_use.subscribe()
    }

    /// Watches this node's network problems. There is at most one condition per code.
    #[must_use]
    pub fn conditions(&self) -> watch::Receiver<Vec<NodeCondition>> {
        self.inner.conditions.subscribe()
    }

    /// Returns the list in which the node's network loops record their failures. Lasting failures
    /// become one of the [conditions](Self::conditions).
    #[must_use]
    pub fn repairs(&self) -> &FailingRepairs {
        &self.inner.repairs
    }

    /// Sets where the managers listen. Containers cannot reach these ports, or the VXLAN port, on
    /// any node.
    pub async fn set_managers(&self, managers: BTreeSet<SocketAddr>) -> Result<(), DataPathError> {
        self.with_node("cannot protect the managers' ports", move |node| {
            node.set_managers(&managers)
        })
        .await
    }

    /// Sets the source address of this node's VXLAN packets.
    pub async fn set_address(&self, address: Option<IpAddr>) -> Result<(), DataPathError> {
        self.with_node("cannot set the data path address", move |node| node.set_address(address))
            .await
    }

    /// Like [`NodeNetworking::attach`], but sends the container's links to `begun` as soon as its
    /// namespace exists, while they are still being created. Nothing is sent if it fails before
    /// that.
    pub async fn attach_with_progress(
        &self,
        wanted: &ContainerNetwork,
        started: oneshot::Sender<LocalContainer>,
    ) -> Result<NetworkSandbox, DataPathError> {
        check_id(&wanted.id)?;
        let step = "cannot attach the task to the network";
        let inner = Arc::clone(&self.inner);
        let wanted = wanted.clone();
        let tell = |container: &LocalContainer| drop(started.send(container.clone()));
        let (done, attached) = oneshot::channel();
        let gate = self.inner.lock.lock().await;
        drop(tokio::task::spawn_blocking(move || {
            let _gate = gate;
            let _ = done.send(inner.run_and_publish(|node| node.attach(&wanted, tell)));
            inner.node().after_attach(&wanted);
        }));
        let attached = attached.await.map_err(|_| DataPathError::Interrupted {
            step,
            reason: "it stopped unexpectedly".into(),
        })?;
        attached.map_err(DataPathError::io(step))
    }

    /// Sets the port on 127.0.0.11 at which a container's resolver listens.
    pub async fn set_resolver(&self, id: &str, port: u16) -> Result<(), DataPathError> {
        check_id(id)?;
        if self.inner.resolvers.port_of(id) == Some(port) {
            return Ok(());
        }
        let id = id.to_owned();
        self.with_node("cannot redirect DNS to the resolver", move |node| {
            node.set_resolver(&id, port)
        })
        .await
    }

    /// Describes this node's data path, which ends at `address`, for the managers.
    pub async fn survey(&self, address: Option<IpAddr>) -> Result<types::DataPath, DataPathError> {
        self.with_node("cannot list the node's interfaces", move |node| node.survey(address)).await
    }

    /// Describes how the kernel differs from the desired state of one network, without repairing
    /// it.
    pub async fn check(&self, network: NetworkId) -> Result<Vec<String>, DataPathError> {
        self.with_node("cannot check the network", move |node| node.check(network)).await
    }

    /// Removes every trace of this instance: the containers' networks, the rules and the mounts.
    pub async fn remove_all(&self) -> Result<(), DataPathError> {
        self.with_node("cannot remove the network", DataPathState::remove_all).await
    }

    /// Runs `work` on the node, on a thread that may block.
    async fn with_node<T: Send + 'static>(
        &self,
        step: &'static str,
        work: impl FnOnce(&mut DataPathState) -> io::Result<T> + Send + 'static,
    ) -> Result<T, DataPathError> {
        let inner = Arc::clone(&self.inner);
        let _gate = self.inner.lock.lock().await;
        blocking(step, move || inner.run_and_publish(work)).await
    }

    /// Applies an update from the managers ahead of all other waiting work. A small one runs on
    /// this thread if the runtime has others, because it takes little longer than handing it to
    /// another thread.
    async fn program(&self, update: NetworkMapUpdate) -> Result<TrackedAddresses, DataPathError> {
        let step = "cannot configure the network";
        let is_here =
            is_small(&update) && Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread;
        let inner = Arc::clone(&self.inner);
        let work = move || inner.run_and_publish(|node| node.update(&update));
        let _gate = self.inner.lock.lock_urgent().await;
        match is_here {
            true => tokio::task::block_in_place(work).map_err(DataPathError::io(step)),
            false => blocking(step, work).await,
        }
    }
}

impl NodeNetworking for DataPath {
    async fn update(&self, update: NetworkMapUpdate) -> Result<(), RuntimeError> {
        let departed = self.program(update).await?;
        self.flush_flows_soon(departed);
        self.reset_lost_connections();
        Ok(())
    }

    async fn attach(&self, wanted: &ContainerNetwork) -> Result<NetworkSandbox, RuntimeError> {
        Ok(self.attach_with_progress(wanted, oneshot::channel().0).await?)
    }

    async fn set_port_access(&self, id: &str, access: PortAccess) -> Result<(), RuntimeError> {
        let id = id.to_owned();
        let set = move |node: &mut DataPathState| node.set_port_access(&id, access);
        Ok(self.with_node("cannot change who may connect to a port", set).await?)
    }

    async fn drain(&self, id: &str, limit: DrainLimits) {
        let started = tokio::time::Instant::now();
        let is_short = limit.holds_volume
            && id.parse().is_ok_and(|id| self.inner.node().planner.allows_short_drain(id));
        // Without another backend, clients gain nothing if their cached DNS records expire first.
        // A connection that has just been accepted still needs a moment to send its request.
        let least = started + if is_short { DRAIN_PERIOD } else { limit.min.as_duration() };
        let most = started + limit.max.as_duration();
        let most = most.max(least);
        let leaver = DrainingContainer {
            id: id.to_owned(),
            addresses: self.inner.node().tracked_addresses(id),
            outage_start: is_short.then_some(started),
        };
        let mut looks = tokio::time::interval(DRAIN_PERIOD);
        looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let ended = async {
            loop {
                let now = looks.tick().await;
                // If the connections can't be counted, wait as if some were open.
                if now >= least && self.open_connections(leaver.clone()).await == Some(0) {
                    break;
                }
            }
        };
        let _ = tokio::time::timeout_at(most, ended).await;
        self.flush_flows(leaver.addresses).await;
    }

    async fn wait_until_closed(&self, id: &str) -> bool {
        check_id(id).is_ok() && self.await_closed_sockets(id).await
    }

    async fn detach(&self, id: &str) -> Result<(), RuntimeError> {
        check_id(id)?;
        let id = id.to_owned();
        let detach = move |node: &mut DataPathState| {
            let flows = node.published_port_flows(&id);
            node.detach(&id).map(|()| flows)
        };

        let flows = self.with_node("cannot detach the task from the network", detach).await?;
        self.flush_flows_of_exited(flows);
        Ok(())
    }

    async fn connections(&self, id: &str) -> Vec<NetworkId> {
        let links = self.container(id).map(|container| container.links).unwrap_or_default();
        let connected = links.into_iter().filter(|end| end.asked_by == AttachedBy::Managers);
        connected.filter_map(|end| end.network).collect()
    }

    async fn diagnose(&self, network: NetworkId) -> Result<NetworkCheck, RuntimeError> {
        Ok(self.run_diagnosis(network).await?)
    }

    async fn list_attached(&self) -> Result<Vec<String>, RuntimeError> {
        Ok(self.with_node("cannot inspect the network", DataPathState::observe).await?)
    }
}

impl Inner {
    /// Runs `work` on the node, and publishes what it changed.
    fn run_and_publish<T>(
        &self,
        work: impl FnOnce(&mut DataPathState) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut node = self.node();
        let result = work(&mut node);
        if result.is_ok() {
            let followed = node.follow_claims();
            node.repairs.claims.record(followed);
            let flushed = node.flush_flows_of_changed_ports();
            node.repairs.udp_flows.record(flushed);
        }

        for id in node.records.take_changed() {
            match node.planner.containers().get(&id) {
                Some(container) => self.attached().insert(id, container.clone()),
                None => self.attached().remove(&id),
            };
        }
        self.resets.lock().extend(node.planner.take_lost_endpoints());
        if let Some(peers) = node.take_peers() {
            self.paths.peers.send_replace(peers);
        }
        send_if_changed(&self.tunnels, node.tunnels());
        send_if_changed(&self.rotation, node.rotation());
        send_if_changed(&self.in_use, node.is_in_use());
        send_if_changed(&self.yielded_by_proxy, node.host_programs.yielded_by_proxy());
        send_if_changed(&self.attached_networks, node.host_info.attached_networks.clone());
        let bindings = node.planner.bindings();
        self.reservations.send_if_modified(|known| {
            let other = known != bindings;
            if other {
                known.clone_from(bindings);
            }
            other
        });
        result
    }

    fn attached(&self) -> MutexGuard<'_, BTreeMap<String, LocalContainer>> {
        self.attached.lock()
    }

    fn node(&self) -> MutexGuard<'_, DataPathState> {
        self.node.lock()
    }
}

async fn blocking<T: Send + 'static>(
    step: &'static str,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, DataPathError> {
    match interfaces::run_blocking(work).await {
        Ok(result) => result.map_err(DataPathError::io(step)),
        Err(error) => Err(DataPathError::Interrupted { step, reason: error.to_string() }),
    }
}

/// Returns `true` if the update touches only a few services and endpoints.
fn is_small(update: &NetworkMapUpdate) -> bool {
    let removed = update.removed_services.len() + update.removed_endpoints.len();
    let others = update.networks.len() + update.peers.len() + update.removed_peers.len();
    let no_others = others + update.removed_networks.len() == 0 && update.own.is_none();
    let parts = update.services.len() + update.endpoints.len() + removed;
    !update.full && no_others && parts <= SMALL_UPDATE_PARTS
}

/// Applying this many parts takes about 0.1 ms.
const SMALL_UPDATE_PARTS: usize = 16;

/// How soon the end of the last connection is noticed.
const DRAIN_PERIOD: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests;
