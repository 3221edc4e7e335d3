//! Looks up plugins by name, and knows which of them are ready for use.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use types::{PluginKind, PluginRef, short_plugin_name};

use crate::address::PluginAddress;
use crate::call::RECONNECT_PERIOD;
use crate::discovery::PluginFile;
use crate::{Plugin, PluginError};

/// The plugins of one node. Clones share the same state. The default has no plugins.
#[derive(Clone, Debug, Default)]
pub struct PluginRegistry(pub(crate) Arc<Inner>);

#[derive(Debug, Default)]
pub(crate) struct Inner {
    pub(crate) dirs: Vec<PathBuf>,
    /// Both tables are keyed by the short form of the name.
    managed: Mutex<BTreeMap<String, ManagedEndpoint>>,
    pub(crate) activated: Mutex<BTreeMap<String, Activation>>,
    pub(crate) changed: watch::Sender<()>,
}

/// What an unmanaged plugin has said that it implements.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Activation {
    pub(crate) file: PluginFile,
    kinds: Vec<PluginKind>,
}

/// How to reach a managed plugin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManagedEndpoint {
    pub name: String,
    pub kinds: Vec<PluginKind>,
    pub socket: PathBuf,
    pub paths: SharedPaths,
    pub is_enabled: bool,
    /// Its process is running and has opened its socket.
    pub is_ready: bool,
}

/// The directories that a managed plugin shares with the host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedPaths {
    /// Where the plugin mounts volumes, as it sees that directory. `None` if it has none.
    pub mounts_inside: Option<PathBuf>,
    pub mounts_on_host: PathBuf,
    /// The host's side of [`Self::LOGS_INSIDE`].
    pub logs_on_host: PathBuf,
}

impl SharedPaths {
    /// Where a managed plugin finds the FIFOs that carry logs.
    pub const LOGS_INSIDE: &str = "/run/docker/logging";
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Manifest {
    implements: Vec<String>,
}

impl PluginRegistry {
    /// Creates a registry that looks for sockets and spec files in `dirs`.
    #[must_use]
    pub fn new(dirs: Vec<PathBuf>) -> Self {
        Self(Arc::new(Inner { dirs, ..Inner::default() }))
    }

    /// Finds a plugin for a command. An unknown name fails at once, but a plugin that is not
    /// listening gets a few seconds to come back.
    pub async fn find(&self, name: &str, kind: PluginKind) -> Result<Plugin, PluginError> {
        self.look_up(name, kind, PATIENCE).await
    }

    /// Finds a plugin for a caller that retries by itself, or that can do without it.
    pub async fn find_now(&self, name: &str, kind: PluginKind) -> Result<Plugin, PluginError> {
        self.look_up(name, kind, Duration::ZERO).await
    }

    /// Finds a plugin that has been used before. After a reboot, its socket may not exist yet.
    pub async fn find_known(&self, name: &str, kind: PluginKind) -> Result<Plugin, PluginError> {
        self.wait_for_registration(name, PATIENCE).await;
        self.find(name, kind).await
    }

    /// Finds the plugin for a new volume or network. It may be starting together with its users.
    pub async fn find_new(&self, name: &str, kind: PluginKind) -> Result<Plugin, PluginError> {
        self.wait_for_registration(name, REGISTRATION_TIMEOUT).await;
        self.find(name, kind).await
    }

    async fn wait_for_registration(&self, name: &str, limit: Duration) {
        let deadline = Instant::now() + limit;
        while !self.exists(name) && Instant::now() < deadline {
            sleep(RECONNECT_PERIOD).await;
        }
    }

    /// Returns `true` if there is a plugin with this name, whether or not it works.
    #[must_use]
    pub fn exists(&self, name: &str) -> bool {
        let name = short_plugin_name(name);
        self.0.managed.lock().contains_key(name) || PluginFile::find(&self.0.dirs, name).is_some()
    }

    /// Returns the plugins that are ready for use, sorted.
    #[must_use]
    pub fn available(&self) -> Vec<PluginRef> {
        let managed = self.0.managed.lock().clone();
        let activated = self.0.activated.lock().clone();
        let unmanaged = activated.iter().filter(|(name, _)| !managed.contains_key(*name));
        let unmanaged = unmanaged.map(|(name, activation)| (name, &activation.kinds));
        let ready = managed.values().filter(|plugin| plugin.is_enabled && plugin.is_ready);
        let mut all = Vec::new();
        for (name, kinds) in ready.map(|plugin| (&plugin.name, &plugin.kinds)).chain(unmanaged) {
            all.extend(kinds.iter().map(|kind| PluginRef { kind: *kind, name: name.clone() }));
        }
        all.sort();
        all.dedup();
        all
    }

    /// Returns the names of all plugins that may be of this kind, including those that are just
    /// starting and have not said yet what they are.
    #[must_use]
    pub fn candidates(&self, kind: PluginKind) -> Vec<String> {
        let managed = self.0.managed.lock().clone();
        let mut names = crate::discovery::list_names(&self.0.dirs);
        let activated = self.0.activated.lock();
        names.retain(|name| {
            !managed.contains_key(name)
                && activated.get(name).is_none_or(|known| known.kinds.contains(&kind))
        });
        let enabled = managed.into_values().filter(|it| it.is_enabled && it.kinds.contains(&kind));
        names.extend(enabled.map(|plugin| plugin.name));
        names
    }

    /// Returns a channel that is notified when a plugin appears, restarts or disappears.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.0.changed.subscribe()
    }

    /// Returns a managed plugin's socket and directories, for a caller with its own protocol.
    #[must_use]
    pub fn managed(&self, name: &str) -> Option<ManagedEndpoint> {
        self.0.managed.lock().get(short_plugin_name(name)).cloned()
    }

    /// Adds or replaces a managed plugin. It hides an unmanaged one of the same name.
    pub fn set_managed(&self, plugin: ManagedEndpoint) {
        self.0.managed.lock().insert(short_plugin_name(&plugin.name).to_owned(), plugin);
        self.0.changed.send_replace(());
    }

    pub fn remove_managed(&self, name: &str) {
        self.0.managed.lock().remove(short_plugin_name(name));
        self.0.changed.send_replace(());
    }

    fn look_up<'a>(
        &'a self,
        name: &'a str,
        kind: PluginKind,
        patience: Duration,
    ) -> BoxFuture<'a, Result<Plugin, PluginError>> {
        Box::pin(async move {
            let managed = self.0.managed.lock().get(short_plugin_name(name)).cloned();
            let (plugin, kinds) = match managed {
                Some(found) if !found.is_enabled => {
                    return Err(PluginError::Disabled { plugin: found.name });
                }
                Some(found) => (Plugin { patience, ..found.plugin() }, found.kinds),
                None => self.activate(name, patience).await?,
            };
            match kinds.contains(&kind) {
                true => Ok(plugin),
                false => Err(PluginError::WrongKind { plugin: plugin.name, kind }),
            }
        })
    }

    /// Finds an unmanaged plugin, and asks it what it implements unless that is already known.
    pub(crate) async fn activate(
        &self,
        name: &str,
        patience: Duration,
    ) -> Result<(Plugin, Vec<PluginKind>), PluginError> {
        let missing = || PluginError::NotFound { plugin: name.to_owned() };
        let name = short_plugin_name(name).to_owned();
        let file = PluginFile::find(&self.0.dirs, &name).ok_or_else(missing)?;
        let address = file.address().map_err(|error| unusable(&name, &file.path, &error))?;
        let plugin = Plugin { name: name.clone(), address, paths: None, patience };
        let known = self.0.activated.lock().get(&name).cloned();
        if let Some(known) = known.filter(|known| known.file == file) {
            return Ok((plugin, known.kinds));
        }
        let manifest: Manifest = plugin.call("Plugin.Activate", &Value::Null).await?;
        let kinds = manifest.implements.iter().filter_map(|name| PluginKind::from_interface(name));
        let kinds: Vec<PluginKind> = kinds.collect();
        self.0.activated.lock().insert(name, Activation { file, kinds: kinds.clone() });
        self.0.changed.send_replace(());
        Ok((plugin, kinds))
    }
}

impl ManagedEndpoint {
    /// Returns a handle whose calls fail at once if the plugin is not listening.
    #[must_use]
    pub fn plugin(&self) -> Plugin {
        Plugin {
            name: self.name.clone(),
            address: PluginAddress::Managed(self.socket.clone()),
            paths: Some(self.paths.clone()),
            patience: Duration::ZERO,
        }
    }
}

fn unusable(name: &str, file: &Path, error: &std::io::Error) -> PluginError {
    let problem = format!("{}: {error}", file.display());
    PluginError::Unreachable { plugin: name.to_owned(), problem }
}

/// As long as Docker waits for a plugin that is not listening.
const PATIENCE: Duration = Duration::from_secs(15);
/// Shorter than Docker's 15 seconds, because an unknown name is more often a typo.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(5);
