//! Creates, finds and removes the volumes that plugins provide.
//!
//! The plugin owns the data. This node keeps a record of each such volume that it has used, so that
//! the name keeps its meaning while the plugin is down. All calls are async and each volume has its
//! own lock, so a plugin that hangs ties up neither threads nor other volumes.

mod bind;
mod mounts;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base::Timestamp;
use futures::future::{BoxFuture, join_all};
use interfaces::KeyedLocks;
use interfaces::runtime_errors::blocking;
use interfaces::runtime_faults::{FaultStyle, OrFault};
use parking_lot::Mutex;
use plugin_client::{Plugin, PluginError, PluginRegistry};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use tokio::sync::OwnedMutexGuard;
use tokio::time::timeout;
use types::last_copy::DeletionPermit;
use types::{ErrorCode, Fault, PluginKind, is_same_plugin};

pub use self::mounts::VolumeUse;
use crate::store::other_driver;
use crate::{Volume, VolumeStore};

/// The plugins' volumes on one node. Clones share the same state.
#[derive(Clone, Debug)]
pub struct PluginVolumes(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    store: Arc<VolumeStore>,
    registry: PluginRegistry,
    boot_id: String,
    /// Directories that no plugin may offer as a volume, nor anything inside or above them.
    private_dirs: Vec<PathBuf>,
    locks: KeyedLocks,
    /// The number of [`VolumeUse`] values by volume. Nothing of this is stored.
    users: Mutex<BTreeMap<String, usize>>,
    /// The volumes whose `Unmount` is being retried, each with the rejections that it has left.
    retries: Mutex<BTreeMap<String, u32>>,
    /// When the dead mount of a volume was last replaced while other users still had it.
    replaced: tokio::sync::watch::Sender<BTreeMap<String, Timestamp>>,
}

/// A volume as its plugin describes it.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Description {
    name: String,
    created_at: String,
    status: Map<String, Value>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct GetResponse {
    volume: Option<Description>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ListResponse {
    volumes: Vec<Description>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct CapabilitiesResponse {
    capabilities: Capabilities,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Capabilities {
    scope: String,
}

fn names_other_driver(wanted: &Volume, known: &Volume) -> bool {
    !wanted.driver.is_empty() && !is_same_plugin(&wanted.driver, known.driver_name())
}

impl PluginVolumes {
    #[must_use]
    pub fn new(
        store: Arc<VolumeStore>,
        registry: PluginRegistry,
        boot_id: String,
        private_dirs: Vec<PathBuf>,
    ) -> Self {
        Self(Arc::new(Inner {
            store,
            registry,
            boot_id,
            private_dirs,
            locks: KeyedLocks::default(),
            users: Mutex::default(),
            retries: Mutex::default(),
            replaced: tokio::sync::watch::Sender::default(),
        }))
    }

    /// Returns the plugin's volume that a request means, and creates it if necessary. Returns
    /// `None` if the request is for the `local` driver.
    ///
    /// `wanted.driver` is as the user wrote it. Without one, the name means whichever volume has
    /// it. An empty `name` creates an anonymous volume.
    pub fn get_or_create<'a>(
        &'a self,
        name: &'a str,
        wanted: &'a Volume,
    ) -> BoxFuture<'a, Result<Option<Volume>, Fault>> {
        Box::pin(async move {
            let known = self.0.store.find(name).or_fault(FaultStyle::Internal)?;
            if let Some(known) = known.as_ref().filter(|it| names_other_driver(wanted, it)) {
                return Err(Fault::new(ErrorCode::Conflict, other_driver(known)));
            }
            if types::volume_plugin(&wanted.driver).is_some() {
                return self.create(wanted.clone().named(name), known).await.map(Some);
            }
            if known.is_some() || !wanted.driver.is_empty() || !wanted.options.is_empty() {
                return Ok(known.filter(Volume::is_from_plugin));
            }
            match self.search(name).await {
                Some(found) => {
                    self.record(Volume { labels: wanted.labels.clone(), ..found }).await.map(Some)
                }
                None => Ok(None),
            }
        })
    }

    /// Asks all plugins for a volume that this node has no record of. A plugin that is down or slow
    /// is skipped, because it must not hold up local volumes.
    pub fn search<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Option<Volume>> {
        Box::pin(async move {
            types::validate_volume_name("", name).ok()?;
            let results = self.ask_all(async |plugin| get(&plugin, name).await).await;
            results.into_iter().find_map(|(driver, result)| match result {
                Ok(found) => {
                    Some(Description { name: name.to_owned(), ..found? }.into_volume(driver))
                }
                Err(error) => {
                    tracing::warn!(volume = name, %error, "cannot check if a plugin has a volume");
                    None
                }
            })
        })
    }

    /// Returns the volumes that the plugins list, and a warning for each plugin that did not.
    pub fn list(&self) -> BoxFuture<'_, (Vec<Volume>, Vec<String>)> {
        Box::pin(async move {
            let mut volumes = Vec::new();
            let mut warnings = Vec::new();
            for (driver, result) in self.ask_all(async |plugin| list(&plugin).await).await {
                match result {
                    Ok(all) => {
                        volumes.extend(all.into_iter().map(|it| it.into_volume(driver.clone())))
                    }
                    Err(error) => warnings.push(format!("the list may be incomplete: {error}")),
                }
            }
            volumes.retain(|volume| types::validate_volume_name("", &volume.name).is_ok());
            (volumes, warnings)
        })
    }

    /// Returns the scope of the volume's plugin, and the status that it reports for the volume.
    /// This never waits long, because a plugin may itself inspect a volume in the middle of a call.
    pub fn describe<'a>(
        &'a self,
        volume: &'a Volume,
    ) -> BoxFuture<'a, Option<(&'static str, Map<String, Value>)>> {
        let described = async move {
            let plugin = self.0.registry.find_now(&volume.driver, PluginKind::Volume).await.ok()?;
            let response = plugin.call("VolumeDriver.Capabilities", &json!({})).await;
            let CapabilitiesResponse { capabilities } = response.unwrap_or_default();
            let is_global = capabilities.scope.eq_ignore_ascii_case("global");
            let found = get(&plugin, &volume.name).await.ok()??;
            Some((if is_global { "global" } else { "local" }, found.status))
        };
        Box::pin(async { timeout(QUERY_TIMEOUT, described).await.ok()? })
    }

    /// Returns `true` if the plugin confirms that it no longer has a recorded volume.
    pub async fn is_deleted(&self, volume: &Volume) -> bool {
        let asked = async {
            let plugin = self.0.registry.find_now(&volume.driver, PluginKind::Volume).await.ok()?;
            Some(is_gone(&plugin, &volume.name).await)
        };
        volume.is_from_plugin() && timeout(QUERY_TIMEOUT, asked).await == Ok(Some(true))
    }

    /// Returns where a volume's files are. A plugin's volume has no path while it is not mounted.
    #[must_use]
    pub fn mountpoint(&self, volume: &Volume) -> Option<PathBuf> {
        let has_path = !volume.is_from_plugin() || self.has_users(&volume.name);
        has_path.then(|| self.0.store.path(&volume.name))
    }

    /// Removes a volume from its plugin, and then from this node. The caller must make sure that no
    /// container uses it. With `force`, the record of a plugin that no longer exists is dropped.
    pub fn remove<'a>(
        &'a self,
        volume: &'a Volume,
        force: bool,
        _: DeletionPermit,
    ) -> BoxFuture<'a, Result<(), Fault>> {
        Box::pin(async move {
            let name = &volume.name;
            let _turn = self.lock(volume).await?;
            if self.has_users(name) {
                return Err(Fault::new(
                    ErrorCode::Conflict,
                    format!("remove {name}: volume is in use"),
                )
                .hint("first stop and remove the containers that mount it"));
            }
            match self.0.registry.find(&volume.driver, PluginKind::Volume).await {
                Ok(plugin) => {
                    self.settle(volume, Some(&plugin)).await?;
                    remove(&plugin, name).await?;
                }
                Err(PluginError::NotFound { .. }) if force => {}
                Err(error @ PluginError::NotFound { .. }) => {
                    // Clients take "not found" to mean that the volume is gone.
                    let fault = Fault::new(ErrorCode::Conflict, format!("remove {name}: {error}"));
                    return Err(fault.hint("start the plugin, or add --force to forget the volume"));
                }
                Err(error) => return Err(error.into()),
            }
            self.remove_record(name.clone()).await
        })
    }

    /// Frees the name of a volume that was deleted on the storage side, if `wanted` is for another
    /// driver. The caller must make sure that no container refers to the volume.
    pub fn release_name<'a>(
        &'a self,
        name: &'a str,
        wanted: &'a Volume,
    ) -> BoxFuture<'a, Result<(), Fault>> {
        Box::pin(async move {
            let known = self.0.store.find(name).or_fault(FaultStyle::Internal)?;
            let known = known.filter(|it| it.is_from_plugin() && names_other_driver(wanted, it));
            let Some(known) = known else { return Ok(()) };

            let _turn = self.lock(&known).await?;
            if self.has_users(name) || !self.is_deleted(&known).await {
                return Ok(());
            }
            let plugin = self.0.registry.find(&known.driver, PluginKind::Volume).await?;
            self.settle(&known, Some(&plugin)).await?;
            self.remove_record(known.name).await
        })
    }

    async fn remove_record(&self, name: String) -> Result<(), Fault> {
        let store = Arc::clone(&self.0.store);
        let removed = blocking("cannot remove a volume", move || match store.find(&name)? {
            Some(known) if known.is_from_plugin() => store.remove_directory(&name),
            _ => Ok(()),
        });
        removed.await.or_fault(FaultStyle::Internal)
    }

    async fn create(&self, wanted: Volume, known: Option<Volume>) -> Result<Volume, Fault> {
        types::validate_volume_name("name", &wanted.name)?;
        let registry = &self.0.registry;
        let found = match known {
            Some(_) => registry.find_known(&wanted.driver, PluginKind::Volume).await,
            None => registry.find_new(&wanted.driver, PluginKind::Volume).await,
        };
        let plugin = found.map_err(|error| {
            let Volume { name, driver, .. } = &wanted;
            let message =
                format!("create {name}: error looking up volume plugin {driver}: {error}");
            Fault { message, ..error.into() }
        })?;
        let _turn = self.lock(&wanted).await?;
        let is_recorded = known.is_some();
        // The volume may have been removed from the plugin since it was recorded.
        let options = known.filter(|_| wanted.options.is_empty()).map(|known| known.options);
        let options = options.unwrap_or(wanted.options);
        let volume = Volume { driver: plugin.name().to_owned(), options, ..wanted };
        if ensure_exists(&plugin, &volume).await? && is_recorded {
            let store = Arc::clone(&self.0.store);
            let renewed = blocking("cannot record a volume", move || store.renew_record(&volume));
            return renewed.await.or_fault(FaultStyle::Internal);
        }
        self.record(volume).await
    }

    async fn record(&self, volume: Volume) -> Result<Volume, Fault> {
        let store = Arc::clone(&self.0.store);
        blocking("cannot record a volume", move || store.get_or_create(&volume))
            .await
            .or_fault(FaultStyle::Internal)
    }

    /// Waits until no other call is in progress for the volume.
    async fn lock(&self, volume: &Volume) -> Result<OwnedMutexGuard<()>, Fault> {
        timeout(LOCK_TIMEOUT, self.0.locks.lock(&volume.name)).await.map_err(|_| busy(volume))
    }

    /// Runs a query on all volume plugins at once, and returns each result with its plugin's name.
    async fn ask_all<T, F: Future<Output = Result<T, PluginError>>>(
        &self,
        query: impl Fn(Plugin) -> F,
    ) -> Vec<(String, Result<T, PluginError>)> {
        let registry = &self.0.registry;
        let query = &query;
        let ask = |name: String| async move {
            let asked = async { query(registry.find_now(&name, PluginKind::Volume).await?).await };
            let result = timeout(QUERY_TIMEOUT, asked).await.unwrap_or_else(|_| {
                let problem = format!("no response within {} s", QUERY_TIMEOUT.as_secs());
                Err(PluginError::Unreachable { plugin: name.clone(), problem })
            });
            (name, result)
        };
        let mut results =
            join_all(registry.candidates(PluginKind::Volume).into_iter().map(ask)).await;
        results.retain(|(_, result)| !matches!(result, Err(PluginError::WrongKind { .. })));
        results
    }
}

impl Description {
    fn into_volume(self, driver: String) -> Volume {
        let created_ns = base::time::parse_rfc3339_ns(&self.created_at).unwrap_or_default();
        Volume {
            name: self.name,
            driver,
            created_at_ms: created_ns / 1_000_000,
            ..Volume::default()
        }
    }
}

/// The protocol has no code for a missing volume, so any rejection counts as that.
async fn get(plugin: &Plugin, name: &str) -> Result<Option<Description>, PluginError> {
    match plugin.call::<GetResponse>("VolumeDriver.Get", &json!({ "Name": name })).await {
        Ok(response) => Ok(response.volume),
        Err(error) if error.is_rejection() => Ok(None),
        Err(error) => Err(error),
    }
}

async fn list(plugin: &Plugin) -> Result<Vec<Description>, PluginError> {
    Ok(plugin.call::<ListResponse>("VolumeDriver.List", &json!({})).await?.volumes)
}

/// Returns `true` if it had to create the volume. Some plugins reject a second `Create`, so this
/// asks first.
async fn ensure_exists(plugin: &Plugin, volume: &Volume) -> Result<bool, PluginError> {
    if get(plugin, &volume.name).await?.is_some() {
        return Ok(false);
    }
    let request = json!({ "Name": volume.name, "Opts": volume.options });
    plugin.call_within::<Value>("VolumeDriver.Create", &request, SLOW_CALL_TIMEOUT).await?;
    Ok(true)
}

/// Asks in two ways, because a plugin also rejects `Get` while its storage is unreachable.
async fn is_gone(plugin: &Plugin, name: &str) -> bool {
    matches!(get(plugin, name).await, Ok(None))
        && list(plugin).await.is_ok_and(|all| all.iter().all(|it| it.name != name))
}

/// Succeeds if the volume is already gone, as after a crash or a removal from another node.
async fn remove(plugin: &Plugin, name: &str) -> Result<(), PluginError> {
    let error = match plugin.call::<Value>("VolumeDriver.Remove", &json!({ "Name": name })).await {
        Ok(_) => return Ok(()),
        Err(error) if error.is_rejection() => error,
        Err(error) => return Err(error),
    };
    match is_gone(plugin, name).await {
        true => Ok(()),
        false => Err(error),
    }
}

fn busy(volume: &Volume) -> Fault {
    let Volume { name, driver, .. } = volume;
    Fault::new(ErrorCode::Internal, format!("plugin {driver} is still busy with volume {name}"))
}

/// Docker's limit for `Create` and `Mount`, which may have to provision or attach a disk.
const SLOW_CALL_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a command waits for plugins that it can do without.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Longer than one slow call to a plugin that had to be waited for.
const LOCK_TIMEOUT: Duration = Duration::from_secs(150);
