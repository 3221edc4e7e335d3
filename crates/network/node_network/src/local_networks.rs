//! Creates and removes the node's local networks, and stores their list on disk.
//!
//! A network is created in the kernel before it is listed, and is unlisted only after it has been
//! removed there. Every listed network therefore works, whenever the daemon exits.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base::Timestamp;
use clock::SystemClock;
use interfaces::{Clock, KeyedLocks};
use parking_lot::{Mutex, MutexGuard};
use types::{
    ErrorCode, Fault, FaultCause, LocalNetwork, NetworkDriver, NetworkId, NetworkPart,
    NetworkPlugins, NetworkSpec, limits::LOCAL_NETWORKS_MAX, merge_config_network,
    validate_local_network_spec,
};

use super::NodeNetwork;
use crate::db::NetworkDb;
use crate::plugins::create_to_completion;

/// The node's local networks. Clones share the same state.
#[derive(Clone, Debug)]
pub(crate) struct LocalNetworks {
    db: Arc<NetworkDb>,
    all: Arc<Mutex<BTreeMap<NetworkId, LocalNetwork>>>,
    /// Serializes changes.
    pub(super) changing: Arc<tokio::sync::Mutex<()>>,
    /// One lock for each of the cluster's networks that is being created here.
    creating: Arc<KeyedLocks>,
}

impl LocalNetworks {
    pub(super) fn open(db: NetworkDb) -> Result<Self, localdb::DbError> {
        let all = db.load()?.into_iter().map(|network| (network.id, network)).collect();
        Ok(Self {
            db: Arc::new(db),
            all: Arc::new(Mutex::new(all)),
            changing: Arc::default(),
            creating: Arc::default(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NetworkId, LocalNetwork>> {
        self.all.lock()
    }

    pub(super) fn get(&self, id: NetworkId) -> Option<LocalNetwork> {
        self.lock().get(&id).cloned()
    }

    /// Returns the networks that users created, and the stored state of the default bridge.
    pub(super) fn recorded(&self) -> Vec<LocalNetwork> {
        self.lock().values().cloned().collect()
    }

    /// Returns the spec that a configuration network holds.
    fn config(&self, name: &str) -> Result<NetworkSpec, Fault> {
        let all = self.lock();
        let named = |network: &&LocalNetwork| network.spec.name.eq_ignore_ascii_case(name);
        let (message, code) = match all.values().find(named) {
            Some(network) if network.spec.config_only => return Ok(network.spec.clone()),
            Some(_) => {
                (format!("network \"{name}\" is not a configuration network"), ErrorCode::Invalid)
            }
            None => {
                (format!("configuration network \"{name}\" does not exist"), ErrorCode::NotFound)
            }
        };
        Err(Fault { code, ..Fault::invalid("--config-from", message) }.hint(
            "create it on this node: shoal network create --config-only --subnet … -o parent=… \
             NAME",
        ))
    }

    /// Returns a network that was created from this configuration.
    fn user_of(&self, config: &str) -> Option<String> {
        let all = self.lock();
        let uses = |network: &&LocalNetwork| network.spec.config_from.eq_ignore_ascii_case(config);
        all.values().find(uses).map(|network| network.spec.name.clone())
    }

    /// Returns all local networks, including the three predefined ones.
    pub(super) fn all(&self) -> Vec<LocalNetwork> {
        let mut all = self.lock().clone();
        for network in predefined() {
            all.entry(network.id).or_insert(network);
        }
        all.into_values().collect()
    }
}

/// The networks that every node has.
fn predefined() -> [LocalNetwork; 3] {
    let alone = |id, name: &str, driver| {
        let spec = NetworkSpec { name: name.into(), driver, ipv4: true, ..NetworkSpec::default() };
        LocalNetwork { id, created: Timestamp(0), spec, subnets: Vec::new(), swarm: false }
    };
    [
        LocalNetwork::predefined_bridge(),
        alone(NetworkId::HOST, "host", NetworkDriver::Host),
        alone(NetworkId::NONE, "none", NetworkDriver::None),
    ]
}

impl NodeNetwork {
    /// Creates a local network. Fails if its name, subnet or link is taken, or if the kernel does
    /// not support it.
    pub async fn create_local(
        &self,
        mut spec: NetworkSpec,
        id: NetworkId,
        now: Timestamp,
    ) -> Result<(), Fault> {
        if spec.config_only {
            // Shown as Docker shows them. The network that refers to it sets the driver.
            spec.driver = NetworkDriver::None;
        }
        if spec.driver == NetworkDriver::Bridge && spec.config_from.is_empty() {
            for (key, value) in &self.defaults.bridge_options {
                spec.options.entry(key.clone()).or_insert_with(|| value.clone());
            }
        }
        validate_local_network_spec(&spec)?;
        self.check_room_for(&spec)?;

        let network = LocalNetwork { id, created: now, spec, subnets: Vec::new(), swarm: false };
        let this = self.clone();
        create_to_completion("network", async move { this.plan_and_create(network).await }).await
    }

    /// Fails if the name is taken, or the node has too many networks.
    pub(super) fn check_room_for(&self, spec: &NetworkSpec) -> Result<(), Fault> {
        let known = self.local_networks.all();
        let same = |name: &str| name.eq_ignore_ascii_case(&spec.name);
        let cluster = self.path.overlays();
        if known.iter().any(|other| same(&other.spec.name))
            || cluster.iter().any(|part| same(&part.name))
        {
            return Err(name_taken(&spec.name));
        }
        if known.len() >= LOCAL_NETWORKS_MAX {
            let message = format!("this node already has {LOCAL_NETWORKS_MAX} networks");
            return Err(Fault::new(ErrorCode::FailedPrecondition, message));
        }
        Ok(())
    }

    /// Creates this node's instance of a network that the cluster defines, but each node creates
    /// locally. Fails if its configuration network is missing here, or if the kernel does not
    /// support it.
    pub(super) async fn ensure_node_scoped(&self, part: &NetworkPart) -> Result<(), Fault> {
        // Several tasks may need the network at once, and only one may have its plugins create it.
        let turn = self.local_networks.creating.lock(&part.id.to_string()).await;
        let changing = self.local_networks.changing.lock().await;
        if let Some(known) = self.local_networks.get(part.id) {
            return self.path.create_local(known).await;
        }
        drop(changing);
        let spec = NetworkSpec {
            name: part.name.clone(),
            driver: part.driver,
            internal: part.internal,
            ipv4: true,
            options: part.options.clone(),
            config_from: part.config_from.clone(),
            plugins: NetworkPlugins { driver: part.plugin.clone(), ..NetworkPlugins::default() },
            ..NetworkSpec::default()
        };
        let created = SystemClock::new().now();
        let network = LocalNetwork { id: part.id, created, spec, subnets: Vec::new(), swarm: true };
        let this = self.clone();
        // The creation outlives a cancelled caller, so the lock has to as well.
        let creation = async move {
            let _turn = turn;
            this.plan_and_create(network).await
        };
        create_to_completion("network", creation).await
    }

    /// Removes this node's instances of networks that it has left, unless a container is still on
    /// them. Nothing is removed before the managers have been heard.
    pub(super) async fn release_node_scoped(&self) {
        let _changing = self.local_networks.changing.lock().await;
        let parts = self.parts().as_ref().map(|parts| parts.keys().copied().collect());
        let Some(parts): Option<BTreeSet<NetworkId>> = parts else { return };
        let left = |network: &LocalNetwork| network.swarm && !parts.contains(&network.id);
        for network in self.local_networks.recorded().into_iter().filter(left) {
            match self.delete_local(&network).await {
                // The network map must not wait for a plugin.
                Ok(()) => self.release_plugin_network_later(network.id),
                Err(fault) if fault.code != ErrorCode::Conflict => {
                    let name = &network.spec.name;
                    let error = &fault.message;
                    tracing::warn!(name, error, "cannot remove a local network");
                }
                Err(_) => {}
            }
        }
    }

    async fn plan_and_create(&self, mut network: LocalNetwork) -> Result<(), Fault> {
        let spec = &mut network.spec;
        if !spec.config_from.is_empty() {
            *spec = merge_config_network(spec, &self.local_networks.config(&spec.config_from)?)?;
        }
        if spec.plugins.is_used() && !spec.config_only {
            return self.create_with_plugins(network).await;
        }
        let _changing = self.local_networks.changing.lock().await;
        if !network.swarm {
            self.check_room_for(&network.spec)?;
        }
        if !network.spec.config_only {
            let pools = self.defaults.address_pools.clone();
            network.subnets = self.path.plan_local(network.spec.clone(), pools).await?;
        }
        self.create_and_store(network).await
    }

    /// A configuration network has nothing in the kernel.
    async fn create_in_kernel(&self, network: &LocalNetwork) -> Result<(), Fault> {
        match network.spec.config_only {
            true => Ok(()),
            false => self.path.create_local(network.clone()).await,
        }
    }

    pub(super) async fn create_and_store(&self, network: LocalNetwork) -> Result<(), Fault> {
        self.create_in_kernel(&network).await?;
        self.announce_routes();
        if let Err(error) = self.local_networks.db.put(&network) {
            // A network that is not on disk must not stay in the kernel.
            self.path.remove_local(network.id).await?;
            return Err(interfaces::runtime_faults::internal(error));
        }
        self.local_networks.lock().insert(network.id, network);
        self.sync_dns().await;
        Ok(())
    }

    /// Removes a network. Fails if it is in use or predefined.
    pub async fn remove_local(&self, network: &LocalNetwork) -> Result<(), Fault> {
        let name = &network.spec.name;
        if network.id.is_predefined() {
            let message = format!("{name} is a pre-defined network and cannot be removed");
            return Err(Fault::new(ErrorCode::PermissionDenied, message));
        }
        let changing = self.local_networks.changing.lock().await;
        if network.spec.config_only
            && let Some(user) = self.local_networks.user_of(name)
        {
            let message = format!("configuration network \"{name}\" is in use by network {user}");
            return Err(Fault::new(ErrorCode::Conflict, message));
        }
        if self.has_changing_endpoints(network.id) {
            let message = format!("network {name} has active endpoints");
            return Err(Fault::new(ErrorCode::Conflict, message));
        }
        self.delete_local(network).await?;
        drop(changing);

        // The network is gone, so the user couldn't repeat the command anyway.
        if let Err(fault) = self.release_plugin_network(network.id).await {
            tracing::warn!(name, %fault, "a plugin has not released a removed network");
        }
        Ok(())
    }

    async fn delete_local(&self, network: &LocalNetwork) -> Result<(), Fault> {
        self.path.remove_local(network.id).await?;
        if let Err(error) = self.local_networks.db.remove(network.id) {
            // It is still listed, so create it in the kernel again.
            self.create_in_kernel(network).await?;
            return Err(interfaces::runtime_faults::internal(error));
        }
        self.local_networks.lock().remove(&network.id);
        self.announce_routes();
        self.sync_dns().await;
        Ok(())
    }

    /// The default bridge is created when it is first used or inspected.
    pub(super) async fn ensure_bridge(&self) -> Result<(), Fault> {
        let _changing = self.local_networks.changing.lock().await;
        match self.local_networks.get(NetworkId::BRIDGE) {
            Some(known) => self.path.create_local(known).await,
            None if self.defaults.is_bridge_disabled => {
                let message = "this node has no default bridge, because its setting bridge is none";
                Err(Fault::new(ErrorCode::FailedPrecondition, message)
                    .hint("use another network; for host-gateway, set host_gateway_ip"))
            }
            None => {
                let mut network = self.defaults.default_bridge();
                let pools = self.defaults.address_pools.clone();
                network.subnets = self.path.plan_local(network.spec.clone(), pools).await?;
                self.create_and_store(network).await
            }
        }
    }

    /// Removes a default bridge that was created with other settings, so that the next container
    /// gets a new one. It stays if containers are running on it.
    async fn drop_outdated_bridge(&self) {
        let Some(known) = self.local_networks.get(NetworkId::BRIDGE) else { return };
        if self.defaults.describes(&known) {
            return;
        }
        // The data path removes only the devices of networks that it knows.
        let _ = self.path.create_local(known.clone()).await;
        if let Err(fault) = self.delete_local(&known).await {
            tracing::warn!(
                reason = fault.message,
                "the default bridge keeps its old settings; stop its containers and restart the \
                 daemon to apply the new ones"
            );
        }
    }

    /// Recreates the stored networks in the kernel. The default bridge is only needed if there are
    /// containers, which may use its gateway as `host-gateway` from any network.
    pub(super) async fn restore_local(&self) -> Result<(), interfaces::runtime::RuntimeError> {
        let bridged = !self.path.containers().is_empty();
        let mut networks = self.local_networks.recorded();
        networks.retain(|network| bridged || network.id != NetworkId::BRIDGE);
        networks.retain(|network| !network.spec.config_only);
        self.path.set_local(networks).await?;
        self.drop_outdated_bridge().await;
        Ok(())
    }

    /// Removes the default bridge from the kernel, unless a standalone container may need it.
    pub async fn release_bridge(&self) {
        if !self.standalone_ids().is_empty() {
            return;
        }
        let _changing = self.local_networks.changing.lock().await;
        // This fails if a container is on it.
        let _ = self.path.remove_local(NetworkId::BRIDGE).await;
    }
}

pub fn name_taken(name: &str) -> Fault {
    types::network_name_taken(name).cause(FaultCause::LocalNetworkExists)
}
