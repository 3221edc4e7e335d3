//! Installs and runs managed plugins: those of `docker plugin`.
//!
//! A managed plugin is a container that users never see. Its shim outlives the daemon, so FUSE
//! mounts keep working during a restart. Each plugin has a directory under `plugins` in the data
//! directory, with its record, its root file system and the mounts that it shares with the host.

mod cluster;
mod commands;
mod config;
mod container;
mod errors;
#[doc(hidden)]
pub mod fuzzing;
mod install;
mod settings;
mod store;
mod supervise;
mod transfer;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use csi::CsiMounts;
use docker_api::object::plugin::{ClusterPluginStatus, ManagedPlugin};
use events::EventLog;
use interfaces::KeyedLocks;
use node_network::NodeNetwork;
use parking_lot::Mutex;
use plugin_client::{ManagedEndpoint, PluginError, PluginRegistry};
use runtime::ContainerRuntime;
use tokio::sync::OwnedMutexGuard;
use tokio::task::AbortHandle;
use types::{ClusterPlugin, ErrorCode, Fault, is_same_plugin};

pub use crate::config::{capabilities, parse_name};
pub use crate::install::PullRequest;
pub use crate::settings::merge_settings;
use crate::store::{PluginRecord, PluginStore};
use crate::supervise::PluginProblem;
pub use crate::transfer::Progress;

/// The managed plugins of one node. Clones share the same state.
#[derive(Clone)]
pub struct ManagedPlugins(Arc<Inner>);

struct Inner {
    runtime: ContainerRuntime,
    network: NodeNetwork,
    csi: CsiMounts,
    events: EventLog,
    store: PluginStore,
    /// By ID.
    plugins: Mutex<BTreeMap<String, Installed>>,
    /// Held by name while a plugin is changed, started or stopped.
    locks: KeyedLocks,
    /// The plugins that the cluster wants here, as far as this node knows.
    wanted: Mutex<Option<Vec<ClusterPlugin>>>,
    /// How far this node has got with each cluster plugin that is not in place yet, by name.
    progress: Mutex<BTreeMap<String, ClusterPluginStatus>>,
    /// The host is shutting down, so the cluster must not start any plugin.
    is_halted: AtomicBool,
}

struct Installed {
    record: PluginRecord,
    /// Why an enabled plugin is not ready. It is `None` once it is.
    problem: Option<PluginProblem>,
    supervisor: Option<AbortHandle>,
}

impl ManagedPlugins {
    /// Loads the plugins, and starts the enabled ones in the background.
    pub async fn open(
        runtime: ContainerRuntime,
        network: NodeNetwork,
        csi: CsiMounts,
        events: EventLog,
    ) -> Result<Self, Fault> {
        let store = PluginStore::new(runtime.options());
        let loading = store.clone();
        let records = errors::blocking(move || loading.load()).await?;
        let this = Self(Arc::new(Inner {
            runtime,
            network,
            csi,
            events,
            store,
            plugins: Mutex::default(),
            locks: KeyedLocks::default(),
            wanted: Mutex::default(),
            progress: Mutex::default(),
            is_halted: AtomicBool::new(false),
        }));
        for record in records {
            this.publish(&record);
            // A running plugin counts as ready at once, so that the node keeps reporting it.
            if record.plugin.enabled && this.is_running(&record.plugin.id) {
                this.set_problem(&record.plugin.id, None);
            }
            this.spawn_supervisor(&record.plugin.id);
        }
        Ok(this)
    }

    /// Returns all plugins, sorted by name.
    #[must_use]
    pub fn list(&self) -> Vec<ManagedPlugin> {
        let mut all: Vec<ManagedPlugin> = self.records().into_iter().map(|it| it.plugin).collect();
        all.sort_by(|first, second| first.name.cmp(&second.name));
        all
    }

    /// Finds a plugin by name, ID or ID prefix.
    pub fn get(&self, reference: &str) -> Result<ManagedPlugin, Fault> {
        self.find(reference).map(|record| record.plugin)
    }

    /// Returns a warning for each enabled plugin that is not running.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let warning = |installed: &Installed| {
            let plugin = &installed.record.plugin;
            let problem = installed.problem.as_ref().filter(|_| plugin.enabled)?;
            Some(format!("WARNING: plugin {} is not ready: {problem}", plugin.name))
        };
        self.0.plugins.lock().values().filter_map(warning).collect()
    }

    fn records(&self) -> Vec<PluginRecord> {
        self.0.plugins.lock().values().map(|installed| installed.record.clone()).collect()
    }

    fn named(&self, name: &str) -> Option<PluginRecord> {
        self.records().into_iter().find(|record| is_same_plugin(&record.plugin.name, name))
    }

    fn find(&self, reference: &str) -> Result<PluginRecord, Fault> {
        if let Some(record) = self.named(reference) {
            return Ok(record);
        }
        let mut found = self.records();
        found.retain(|record| !reference.is_empty() && record.plugin.id.starts_with(reference));
        match (found.pop(), found.is_empty()) {
            (Some(record), true) => Ok(record),
            (Some(_), false) => Err(Fault::new(
                ErrorCode::Invalid,
                format!("multiple plugins found for {reference:?}"),
            )),
            (None, _) => {
                let error = PluginError::NotFound { plugin: reference.to_owned() };
                Err(Fault::from(error).hint("list the installed plugins with `shoal plugin ls`"))
            }
        }
    }

    async fn lock_name(&self, name: &str) -> OwnedMutexGuard<()> {
        self.0.locks.lock(types::short_plugin_name(name)).await
    }

    /// Returns a plugin's current record, which nobody else changes while the guard is held.
    async fn lock(&self, reference: &str) -> Result<(PluginRecord, OwnedMutexGuard<()>), Fault> {
        let plugin = self.find(reference)?.plugin;
        let guard = self.lock_name(&plugin.name).await;
        Ok((self.find(&plugin.id)?, guard))
    }

    /// Stores a record, and then puts it into effect.
    async fn save(&self, record: &PluginRecord) -> Result<(), Fault> {
        let store = self.0.store.clone();
        let stored = record.clone();
        errors::blocking(move || store.save(&stored)).await?;
        self.publish(record);
        Ok(())
    }

    fn publish(&self, record: &PluginRecord) {
        let mut plugins = self.0.plugins.lock();
        let installed = plugins.entry(record.plugin.id.clone()).or_insert_with(|| Installed {
            record: record.clone(),
            problem: Some(PluginProblem::Starting),
            supervisor: None,
        });
        installed.record = record.clone();
        self.register(installed);
    }

    fn set_problem(&self, id: &str, problem: Option<PluginProblem>) {
        if let Some(installed) = self.0.plugins.lock().get_mut(id) {
            installed.problem = problem;
            self.register(installed);
        }
    }

    fn register(&self, installed: &Installed) {
        let is_ready = installed.problem.is_none();
        self.registry()
            .set_managed(ManagedEndpoint { is_ready, ..self.endpoint(&installed.record) });
    }

    fn endpoint(&self, record: &PluginRecord) -> ManagedEndpoint {
        let plugin = &record.plugin;
        ManagedEndpoint {
            name: plugin.name.clone(),
            kinds: config::kinds(&plugin.config),
            socket: self.0.store.socket_dir(&plugin.id).join(&plugin.config.interface.socket),
            paths: self.0.store.shared_paths(plugin),
            is_enabled: plugin.enabled,
            is_ready: false,
        }
    }

    fn registry(&self) -> &PluginRegistry {
        &self.0.runtime.options().plugins
    }

    fn emit(&self, action: &str, plugin: &ManagedPlugin) {
        self.0.events.emit("plugin", action, &plugin.id, &[("name", &plugin.name)]);
    }
}
