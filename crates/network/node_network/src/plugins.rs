//! Networks whose links or addresses come from plugins.
//!
//! Each network and each endpoint has a record that lists the calls which undo it. A call is added
//! to the list before the call that it undoes is sent. Whenever a record is not ready, whether
//! after a failure, a crash or a removal, the calls are made in reverse order. No lock that other
//! containers or networks need is held while a plugin is called.

mod endpoints;
mod ipam;
mod ledger;
mod networks;
mod responses;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use interfaces::KeyedLocks;
use interfaces::runtime::RuntimeError;
use parking_lot::Mutex;
use plugin_client::PluginRegistry;
use supervision::FailingRepairs;
use types::{ErrorCode, Fault};

pub(crate) use self::endpoints::EndpointRequest;
use self::ledger::{Owner, ResourceRecord};
use crate::NodeNetwork;

/// Whether disconnecting a container waits for its network plugins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PluginRelease {
    Wait,
    /// For the daemon's start, when a plugin may hang, or call an API that isn't served yet.
    InBackground,
}

/// Everything that plugins hold for this node's networks.
pub(crate) struct PluginResources {
    dir: PathBuf,
    registry: PluginRegistry,
    /// By the ID of the network or endpoint, as plugins know it.
    records: Mutex<BTreeMap<String, ResourceRecord>>,
    /// Held by record while it is being set up or undone.
    record_locks: KeyedLocks,
    /// Held by container from the creation of its endpoints until it is connected to them.
    container_locks: KeyedLocks,
    /// The records that are being retried in the background.
    retry_locks: KeyedLocks,
    repairs: FailingRepairs,
}

impl PluginResources {
    pub(crate) fn open(
        data_dir: &Path,
        registry: PluginRegistry,
        repairs: &FailingRepairs,
    ) -> io::Result<Self> {
        let dir = data_dir.join("network-plugins");
        Ok(Self {
            records: Mutex::new(ledger::load(&dir)?),
            dir,
            registry,
            record_locks: KeyedLocks::default(),
            container_locks: KeyedLocks::default(),
            retry_locks: KeyedLocks::default(),
            repairs: repairs.clone(),
        })
    }
}

impl NodeNetwork {
    /// Returns the name of a network on this node that uses the plugin.
    #[must_use]
    pub fn user_of_plugin(&self, plugin: &str) -> Option<String> {
        let is_user = |network: &types::LocalNetwork| {
            let plugins = &network.spec.plugins;
            let mut names = plugins.driver_plugin().into_iter().chain(plugins.ipam_plugin());
            !network.spec.config_only && names.any(|name| types::is_same_plugin(name, plugin))
        };
        self.local_networks.recorded().into_iter().find(is_user).map(|network| network.spec.name)
    }

    /// Returns `true` if a container has an endpoint or an address from the plugin.
    #[must_use]
    pub fn has_endpoints_from(&self, plugin: &str) -> bool {
        let records = self.plugins.records.lock();
        let mut endpoints =
            records.values().filter(|it| it.is_ready && it.owner.container.is_some());
        endpoints.any(|record| record.involves(plugin))
    }

    /// Returns `true` if plugins are still connecting a container to the network, or disconnecting
    /// it.
    pub(crate) fn has_changing_endpoints(&self, network: types::NetworkId) -> bool {
        let records = self.plugins.records.lock();
        let owners = records.values().map(|it| &it.owner).filter(|it| it.network == network);
        let mut containers = owners.filter_map(|it| it.container.as_deref());
        containers.any(|id| self.plugins.container_locks.try_lock(id).is_none())
    }

    /// Takes over what an earlier daemon set up, and starts undoing whatever is no longer needed.
    pub(crate) async fn recover_plugin_resources(&self) -> Result<(), RuntimeError> {
        let records = self.plugins.records.lock().clone();
        for (key, record) in records {
            if !record.is_ready || !self.is_in_place(&record.owner) {
                self.plugins.abandon(key);
            } else if let Some(container) = &record.owner.container {
                let endpoint = Some(record.endpoint.for_data_path());
                self.path.set_plugin_endpoint(container, record.owner.network, endpoint).await?;
            }
        }
        Ok(())
    }

    /// Returns `true` if the network is listed, or the container is connected to it.
    fn is_in_place(&self, owner: &Owner) -> bool {
        match &owner.container {
            Some(id) => {
                self.path.container(id).is_some_and(|it| it.link(Some(owner.network)).is_some())
            }
            None => self.local_networks.get(owner.network).is_some(),
        }
    }
}

/// Creates a network or an endpoint on its own task, so that a cancelled caller doesn't leave it
/// half created at a plugin.
pub(crate) async fn create_to_completion<T: Send + 'static>(
    object: &str,
    work: impl Future<Output = Result<T, Fault>> + Send + 'static,
) -> Result<T, Fault> {
    let interrupted =
        |_| Fault::new(ErrorCode::Internal, format!("creating the {object} was interrupted"));
    tokio::spawn(Box::pin(work)).await.map_err(interrupted)?
}
