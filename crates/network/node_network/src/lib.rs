//! A node's networking as the rest of the daemon sees it: the data path and netd's DNS behind one
//! interface.
//!
//! [`NodeNetwork`] applies each change to both in the right order, and passes on what either
//! reports. A name resolves only once the data path leads to its address, and stops resolving
//! before its task is removed. A container starts only after its resolver is running.

mod attach;
mod conditions;
mod connect;
mod db;
mod defaults;
mod dns;
mod encryption;
mod endpoint;
mod external_endpoints;
mod floating_ips;
mod hosts;
mod inspect;
mod inventory;
mod keys;
mod local_networks;
mod plugins;
mod ports;
mod repairs;
mod resolvers;
mod sites;
mod standalone;
mod suspicion;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use base::chain;
use datapath::{DataPath, EncryptionMode, LocalContainer};
use interfaces::network::{
    ContainerNetwork, DrainLimits, LoadLinks, NetworkSandbox, NodeNetworking, PathLinks,
};
use interfaces::runtime::RuntimeError;
use interfaces::runtime_errors::{failed, faulted};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{oneshot, watch};
use types::daemon::NetworkDefaults;
use types::delivery::LoadReport;
use types::port_access::PortAccess;
use types::{Fault, NetworkCheck, NetworkId, NetworkMapUpdate, NetworkPart, NodeCondition};

pub use attach::{NetworkAttacher, NetworkManagers};
pub use conditions::set_conditions;
pub use connect::ConnectSettings;
pub use datapath::{FirewallQuery, NamespaceReset, PortRequest, TunnelCheckResult, host};
pub use endpoint::{EndpointConfig, TargetNetwork};
pub use inspect::{ContainerNetworkInfo, EndpointInfo};
pub use inventory::{KnownNetwork, NetworkContainer, NetworkFilter, NetworkView};
pub use local_networks::name_taken;
pub use plugins::PluginRelease;
pub use standalone::StandaloneNetwork;
pub use webd::{
    LATENCY_BOUNDS_MS, NameStats, WebOptions, WebSupervisor, api_socket as web_api_socket,
};

use conditions::DATA_PATH_CONDITIONS;
use encryption::EncryptionKeys;
use keys::NetworkKeys;
use local_networks::LocalNetworks;
pub use sites::TcpRelay;

/// How often ports that another process holds are retried.
const RESERVE_PERIOD: Duration = Duration::from_secs(2);
/// The delay before a failed step is retried.
const RETRY_PERIOD: Duration = Duration::from_millis(200);

/// The settings for opening a node's network.
#[derive(Clone, Debug)]
pub struct NodeNetworkOptions {
    pub data_dir: PathBuf,
    pub run_dir: PathBuf,
    /// The directory of the keys for encrypted networks.
    pub keys_dir: PathBuf,
    /// Distinguishes this daemon's state from that of others on the host.
    pub instance: String,
    pub encryption: EncryptionMode,
    pub unrelated_traffic: datapath::UnrelatedTraffic,
    /// The version and commit of this binary.
    pub build: String,
    pub defaults: NetworkDefaults,
    pub plugins: plugin_client::PluginRegistry,
    pub web: WebOptions,
}

/// An event from the data path or netd, or the shutdown.
enum Wakeup {
    Shutdown,
    Resolvers,
    ResolvConf,
    Reservations,
    ProxyPorts,
    Conditions,
}

/// Where a network map update comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MapOrigin {
    Managers,
    /// It lacks the proxy's routes and keys, so an earlier daemon's proxy keeps those that it has.
    Stored,
}

/// The network of this node. Clones share the same state.
#[derive(Clone)]
pub struct NodeNetwork {
    path: DataPath,
    netd: netd::NetdClient,
    web: WebSupervisor,
    defaults: Arc<NetworkDefaults>,
    /// The cluster networks that this node is on. `None` until it has a network map.
    parts: Arc<Mutex<Option<BTreeMap<NetworkId, NetworkPart>>>>,
    /// Containers that have a resolver.
    served: Arc<Mutex<BTreeMap<String, resolvers::ResolverInputs>>>,
    /// Keeps a refresh from reviving a stopped resolver, or from undoing a newer change.
    resolver_locks: Arc<interfaces::KeyedLocks>,
    /// This node's data path address. `None` until it joins a cluster.
    address: watch::Sender<Option<IpAddr>>,
    local_networks: LocalNetworks,
    plugins: Arc<plugins::PluginResources>,
    encryption: EncryptionKeys,
    site_hints: watch::Sender<sites::SiteHints>,
    /// Has a file with the tunnel addresses for each far node that this one has had a stream with.
    far_peers_dir: PathBuf,
    tcp_relays: watch::Sender<Vec<TcpRelay>>,
    /// The names on local networks that were last sent to netd.
    local_dns: Arc<tokio::sync::Mutex<Option<NetworkMapUpdate>>>,
    /// The result of each container's last attempt to attach to its networks.
    attach_results: connect::AttachResults,
    /// `true` while the node is in contact with a manager.
    contact: watch::Sender<bool>,
    floating: floating_ips::FloatingChannels,
    load_reports: watch::Sender<LoadReport>,
    /// The index of the last update.
    index: Arc<AtomicU64>,
    /// This node's external endpoints, as the managers report them.
    external_endpoints: watch::Sender<external_endpoints::KnownExternalEndpoints>,
    /// One reservation of ports at a time, so that an earlier set never follows a later one.
    reserving: Arc<tokio::sync::Mutex<()>>,
    /// Serializes changes to the data path and netd.
    change_lock: Arc<tokio::sync::Mutex<()>>,
    repairs: Arc<repairs::Repairs>,
}

impl NodeNetwork {
    /// Adopts what an earlier daemon left. Fails if the kernel lacks something that every container
    /// needs, or if netd does not start.
    pub async fn open(options: NodeNetworkOptions) -> Result<Self> {
        // Runs concurrently with the setup that depends on it.
        let lacking = tokio::task::spawn_blocking(datapath::missing_features);
        let path = DataPath::open(datapath::DataPathOptions {
            run_dir: options.run_dir.clone(),
            data_dir: options.data_dir.clone(),
            instance_id: options.instance,
            subnet: options.defaults.mesh_subnet,
            address: None,
            encryption: options.encryption,
            unrelated_traffic: options.unrelated_traffic,
            resolver_port: netd::RESOLVER_PORT,
        })
        .await;
        for part in lacking.await.unwrap_or_default() {
            tracing::error!(part, "this kernel lacks features that container networking needs");
        }
        let path = path.context("network")?;
        let build = build(&options.build)?;
        let web = WebSupervisor::new(
            &options.run_dir,
            build.clone(),
            path.mesh_namespace(),
            options.web,
            webd::HostState {
                published: path.reservations(),
                yielded: path.yielded_by_proxy(),
                attached_networks: path.attached_networks(),
            },
            path.repairs(),
        );
        let far_peers_dir = options.run_dir.join("far-peers");
        let mut resolver = netd::NetdOptions::new(options.run_dir, build);
        resolver.repairs = path.repairs().clone();
        let netd = netd::NetdClient::connect_or_start(resolver).await.context("DNS")?;
        let db = db::NetworkDb::open(&options.data_dir.join("networks.db"))?;
        let plugins =
            plugins::PluginResources::open(&options.data_dir, options.plugins, path.repairs());
        let this = Self {
            repairs: Arc::new(repairs::Repairs::new(path.repairs())),
            path,
            netd,
            web,
            defaults: Arc::new(options.defaults),
            parts: Arc::default(),
            served: Arc::default(),
            resolver_locks: Arc::default(),
            address: watch::Sender::new(None),
            local_networks: LocalNetworks::open(db)?,
            plugins: Arc::new(plugins.context("network plugins")?),
            encryption: EncryptionKeys::new(NetworkKeys::new(options.keys_dir)),
            local_dns: Arc::default(),
            attach_results: connect::AttachResults::default(),
            contact: watch::Sender::new(true),
            floating: floating_ips::FloatingChannels::default(),
            load_reports: watch::Sender::default(),
            index: Arc::default(),
            external_endpoints: watch::Sender::default(),
            reserving: Arc::default(),
            site_hints: watch::Sender::default(),
            far_peers_dir,
            tcp_relays: watch::Sender::default(),
            change_lock: Arc::default(),
        };
        this.restore_local().await.context("the node's local networks")?;
        this.recover_plugin_resources().await.context("network plugins")?;
        this.sync_dns().await;
        this.sync_keys().await.context("network encryption keys")?;
        Ok(this)
    }

    /// Returns the channels through which the agent reports bad paths and failed requests, and says
    /// whether it is in contact with the managers.
    pub fn path_links(&self) -> PathLinks {
        let failed_requests = self.web.failed_requests();
        PathLinks {
            bad: self.path.bad_paths(),
            failed_requests,
            used_services: self.netd.used_services(),
            contact: self.contact.clone(),
            floating: self.floating.links(),
            load: LoadLinks {
                reports: self.load_reports.subscribe(),
                uses: self.web.service_use(),
            },
        }
    }

    /// Hands a report to the agent, which drops it if it has no session.
    pub fn send_load_report(&self, report: LoadReport) {
        self.load_reports.send_replace(report);
    }

    pub fn path(&self) -> &DataPath {
        &self.path
    }

    pub fn web(&self) -> &WebSupervisor {
        &self.web
    }

    /// Returns the address that was set last.
    pub fn address(&self) -> Option<IpAddr> {
        *self.address.borrow()
    }

    pub async fn set_address(&self, address: Option<IpAddr>) -> Result<(), RuntimeError> {
        self.address.send_replace(address);
        Ok(self.path.set_address(address).await?)
    }

    /// Blocks containers from the managers' ports.
    pub async fn set_managers(&self, managers: BTreeSet<SocketAddr>) -> Result<(), RuntimeError> {
        Ok(self.path.set_managers(managers).await?)
    }

    /// Describes the data path for the managers.
    pub async fn survey(&self) -> Result<types::DataPath, RuntimeError> {
        let address = *self.address.borrow();
        Ok(self.path.survey(address).await?)
    }

    /// Removes every trace of the node's networking, once no container needs it.
    pub async fn remove_all(&self) -> Result<(), RuntimeError> {
        self.web.stop().await;
        if let Err(error) = self.netd.stop().await {
            tracing::warn!(error = %chain(&error), "cannot stop netd");
        }
        Ok(self.path.remove_all().await?)
    }

    /// Passes resolver ports and port reservations between the data path and netd until shutdown.
    pub async fn run(
        self,
        conditions: watch::Sender<Vec<NodeCondition>>,
        mut shutdown: watch::Receiver<bool>,
    ) {
        let mut ports = self.netd.ports();
        let mut wanted = self.path.reservations();
        let mut problem = self.path.conditions();
        let mut web_ports = self.web.taken_ports();
        let mut proxy_ports = self.web.listening_ports();
        // It is not yet known whether an earlier daemon's containers point at this netd.
        let mut missing = false;
        let mut epoch = None;
        let mut resolv_conf = tokio::time::interval(resolvers::RESOLV_CONF_PERIOD);
        resolv_conf.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        ports.mark_changed();
        wanted.mark_changed();
        problem.mark_changed();
        loop {
            let cause = tokio::select! {
                biased;
                _ = shutdown.wait_for(|stop| *stop) => Wakeup::Shutdown,
                Ok(()) = ports.changed() => Wakeup::Resolvers,
                Ok(()) = wanted.changed() => Wakeup::Reservations,
                Ok(()) = proxy_ports.changed() => Wakeup::ProxyPorts,
                Ok(()) = problem.changed() => Wakeup::Conditions,
                Ok(()) = web_ports.changed() => {
                    problem.mark_changed();
                    Wakeup::Reservations
                }
                () = tokio::time::sleep(RESERVE_PERIOD), if missing => Wakeup::Reservations,
                _ = resolv_conf.tick() => Wakeup::ResolvConf,
            };
            match cause {
                Wakeup::Shutdown => return,
                Wakeup::Resolvers => {
                    let now = ports.borrow_and_update().clone();
                    if epoch != Some(now.epoch) {
                        match self.redirect_resolvers(&now).await {
                            true => epoch = Some(now.epoch),
                            false => ports.mark_changed(),
                        }
                    }
                }
                Wakeup::Reservations => {
                    wanted.mark_unchanged();
                    missing = self.reserve().await.is_none_or(|missing| !missing.is_empty());
                }
                Wakeup::ResolvConf => {
                    self.serve_changed().await;
                    if self.repairs.local_names.is_failing() {
                        self.sync_dns().await;
                    }
                }
                Wakeup::ProxyPorts => self.report_proxy_ports().await,
                Wakeup::Conditions => {
                    let mut found = problem.borrow_and_update().clone();
                    ports::add_proxy_ports(&mut found, &web_ports.borrow_and_update());
                    conditions.send_if_modified(|known| {
                        set_conditions(known, DATA_PATH_CONDITIONS, found)
                    });
                }
            }
        }
    }

    fn parts(&self) -> MutexGuard<'_, Option<BTreeMap<NetworkId, NetworkPart>>> {
        self.parts.lock()
    }

    fn update_cluster_networks(&self, update: &NetworkMapUpdate) {
        let mut known = self.parts();
        if update.full {
            *known = Some(BTreeMap::new());
        }
        // The agent's first update is a full one.
        let Some(parts) = known.as_mut() else { return };
        for id in &update.removed_networks {
            parts.remove(id);
        }
        parts.extend(update.networks.iter().map(|part| (part.id, part.clone())));
    }

    /// Returns the container's networks that the cluster defines, but each node creates locally.
    fn node_scoped(&self, networks: &[NetworkId]) -> Vec<NetworkPart> {
        let parts = self.parts();
        let all = networks.iter().filter_map(|id| parts.as_ref()?.get(id));
        all.filter(|part| part.driver.is_per_node()).cloned().collect()
    }

    /// Creates the local networks that the container needs.
    async fn ensure_local(&self, networks: Vec<NetworkId>) -> Result<(), Fault> {
        if networks.contains(&NetworkId::BRIDGE) {
            self.ensure_bridge().await?;
        }
        for part in self.node_scoped(&networks) {
            self.ensure_node_scoped(&part).await?;
        }
        Ok(())
    }

    async fn try_attach(&self, wanted: &ContainerNetwork) -> Result<NetworkSandbox, RuntimeError> {
        let networks = wanted.attachments.iter().map(|item| item.network).collect();
        self.ensure_local(networks)
            .await
            .map_err(|fault| faulted("cannot set up the network on this node", fault))?;
        let requests = plugins::EndpointRequest::for_task(wanted);
        let _plugins = self
            .prepare_plugin_endpoints(&wanted.id, requests)
            .await
            .map_err(|fault| faulted("cannot join a network", fault))?;
        let hosts = self.resolve_host_gateway(&wanted.hosts).await;
        let hosts = hosts.map_err(|fault| faulted("cannot resolve host-gateway", fault))?;
        let wanted = &ContainerNetwork { hosts, ..wanted.clone() };
        // Start the resolver while the links are being created.
        let (started, container) = oneshot::channel();
        let served = async {
            let alone = [NetworkId::HOST, NetworkId::NONE];
            if wanted.attachments.iter().any(|item| alone.contains(&item.network)) {
                return Ok(None);
            }
            let (container, host) = tokio::join!(container, self.host_resolvers());
            // If no container arrives, the attachment has failed.
            let Ok(container) = container else { return Ok(None) };
            let port = self.start_resolver(&wanted.id, &container, &host).await?;
            Ok::<_, RuntimeError>(Some((port, netd::resolv_conf(&host, &wanted.dns))))
        };
        let (attached, served) =
            tokio::join!(self.path.attach_with_progress(wanted, started), served);
        let mut attached = attached?;
        if let Some((port, text)) = served? {
            self.path.set_resolver(&wanted.id, port).await?;
            attached.resolv_conf = Some(text);
        }
        self.sync_dns_for(&wanted.id).await;
        Ok(attached)
    }
}

/// Returns the networks in the order in which names are looked up.
fn networks_of(container: &LocalContainer) -> impl Iterator<Item = NetworkId> {
    container.links.iter().filter_map(|end| end.network)
}

impl NodeNetwork {
    /// Returns `true` once a full network map has arrived, or has been restored.
    pub fn has_map(&self) -> bool {
        self.parts().is_some()
    }

    /// Applies the map that an earlier daemon stored. The managers' next update must be a full one.
    pub async fn restore(&self, map: NetworkMapUpdate) -> Result<(), RuntimeError> {
        self.apply_map(map, MapOrigin::Stored).await
    }

    async fn apply_map(
        &self,
        mut update: NetworkMapUpdate,
        origin: MapOrigin,
    ) -> Result<(), RuntimeError> {
        // External endpoints on node-local networks need neither routes nor DNS records.
        let bare = update.endpoints.extract_if(.., |part| part.v4.is_none() && part.v6.is_none());
        let bare: Vec<_> = bare.collect();
        self.update_cluster_networks(&update);
        let _guard = self.change_lock.lock().await;
        self.index.store(update.index, Ordering::Relaxed);
        if self.encryption.learn(&update)
            && self.repairs.keys.record(self.sync_keys().await).is_none()
        {
            self.encryption.try_again();
        }
        // Remove departing endpoints from DNS first, in case the data path is slow or fails.
        let reported = match dns::removed_endpoints(&update) {
            Some(departures) => self.netd.update(&departures).await,
            None => Ok(()),
        };
        self.path.update(update.clone()).await?;
        self.path.apply_suspicions(&mut update).await?;
        self.encryption.mark_applied();
        if origin == MapOrigin::Managers {
            self.update_proxy(&update).await;
        }
        let reported = match reported {
            Ok(()) => self.netd.update(&dns::of_overlays(&update)).await,
            failed => failed,
        };
        reported.map_err(|error| failed("cannot change the DNS records", &error))?;
        if update.full || !update.networks.is_empty() {
            self.serve_changed().await;
        }
        if update.full || !update.removed_networks.is_empty() {
            self.release_node_scoped().await;
        }
        update.endpoints.extend(bare);
        self.external_endpoints.send_if_modified(|reported| reported.learn(&update));
        Ok(())
    }
}

impl NodeNetworking for NodeNetwork {
    async fn update(&self, update: NetworkMapUpdate) -> Result<(), RuntimeError> {
        self.apply_map(update, MapOrigin::Managers).await
    }

    async fn attach(&self, wanted: &ContainerNetwork) -> Result<NetworkSandbox, RuntimeError> {
        let attached = self.try_attach(wanted).await;
        self.release_plugin_endpoints(&wanted.id, PluginRelease::Wait).await;
        self.attach_results.record(&wanted.id, attached.as_ref().err());
        attached
    }

    async fn set_port_access(&self, id: &str, access: PortAccess) -> Result<(), RuntimeError> {
        self.path.set_port_access(id, access).await
    }

    async fn drain(&self, id: &str, limit: DrainLimits) {
        self.path.drain(id, limit).await;
    }

    async fn wait_until_closed(&self, id: &str) -> bool {
        self.path.wait_until_closed(id).await
    }

    async fn detach(&self, id: &str) -> Result<(), RuntimeError> {
        if self.standalone(id).is_some() {
            return Ok(());
        }
        let released = self.stop_resolver(id).await;
        self.attach_results.forget(id);
        let on_own = self.is_on_local_network(id);
        self.path.detach(id).await?;
        self.release_plugin_endpoints(id, PluginRelease::Wait).await;
        if on_own {
            self.sync_dns().await;
            self.release_node_scoped().await;
        }
        released
    }

    async fn connections(&self, id: &str) -> Vec<NetworkId> {
        self.path.connections(id).await
    }

    async fn diagnose(&self, network: NetworkId) -> Result<NetworkCheck, RuntimeError> {
        self.diagnose_with_sites(network).await
    }

    async fn list_attached(&self) -> Result<Vec<String>, RuntimeError> {
        self.path.list_attached().await
    }
}

/// A different binary is a different build, even if it has the same version.
fn build(version: &str) -> Result<String> {
    let meta = std::fs::metadata("/proc/self/exe").context("cannot find the shoal executable")?;
    let changed = meta.modified().context("cannot find the shoal executable")?;
    let changed = changed.duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    Ok(format!("{version}-{}", changed.as_millis()))
}
