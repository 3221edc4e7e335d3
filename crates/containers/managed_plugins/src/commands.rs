//! The commands for an installed plugin: enable, disable, set and remove.
//!
//! Each returns only once its effect is in place. Callers must not cancel a command.

use std::path::PathBuf;
use std::time::Duration;

use interfaces::runtime::ContainerBackend as _;
use interfaces::runtime_faults::{FaultStyle, OrFault};
use tokio::sync::OwnedMutexGuard;
use types::{Fault, is_same_plugin};

use crate::errors::{blocking, conflict};
use crate::store::PluginRecord;
use crate::supervise::START_TIMEOUT;
use crate::{ManagedPlugins, settings};

impl ManagedPlugins {
    /// Starts a plugin. It gets `timeout` to open its socket, if that is more than the default.
    pub async fn enable(&self, reference: &str, timeout: Duration) -> Result<(), Fault> {
        let (record, _turn) = self.lock(reference).await?;
        if record.plugin.enabled {
            return Err(conflict(format!("plugin {} is already enabled", record.plugin.name)));
        }
        self.enable_locked(record, timeout.clamp(START_TIMEOUT, START_TIMEOUT_MAX)).await
    }

    /// Stops a plugin. Unless `force` is set, it fails if anything on this node uses the plugin.
    pub async fn disable(&self, reference: &str, force: bool) -> Result<(), Fault> {
        let (record, _turn) = self.lock_local(reference).await?;
        if !record.plugin.enabled {
            return Err(conflict(format!("plugin {} is already disabled", record.plugin.name)));
        }
        if !force {
            self.check_unused(&record.plugin.name)?;
        }
        self.disable_locked(record).await.map(drop)
    }

    /// Applies all of the settings, or none of them.
    pub async fn set(&self, reference: &str, arguments: &[String]) -> Result<(), Fault> {
        let (mut record, _turn) = self.lock_local(reference).await?;
        let plugin = &mut record.plugin;
        if plugin.enabled {
            return Err(conflict(
                "cannot set on an active plugin, disable plugin before setting".into(),
            )
            .hint(format!("run `shoal plugin disable {}`", plugin.name)));
        }
        arguments
            .iter()
            .try_for_each(|text| settings::apply(&plugin.config, &mut plugin.settings, text))?;
        self.save(&record).await
    }

    /// Removes a plugin. Returns the directory of its volumes, if that was kept because it holds
    /// files.
    pub async fn remove(&self, reference: &str, force: bool) -> Result<Option<PathBuf>, Fault> {
        let (record, _turn) = self.lock_local(reference).await?;
        let name = &record.plugin.name;
        if !force {
            self.check_unused(name)?;
            if record.plugin.enabled {
                return Err(conflict(format!("plugin {name} is enabled"))
                    .hint("disable it first, or add --force"));
            }
        }
        self.remove_locked(record).await
    }

    /// Like [`Self::lock`], but fails for a plugin whose changes the cluster would revert.
    pub(crate) async fn lock_local(
        &self,
        reference: &str,
    ) -> Result<(PluginRecord, OwnedMutexGuard<()>), Fault> {
        let (record, turn) = self.lock(reference).await?;
        let name = &record.plugin.name;
        let is_wanted =
            self.0.wanted.lock().iter().flatten().any(|it| is_same_plugin(&it.name, name));
        if is_wanted && record.cluster_revision.is_some() {
            return Err(conflict(format!("plugin {name} is managed by the cluster"))
                .hint("use `shoal plugin set`, `upgrade` or `rm` with --cluster on a manager"));
        }
        Ok((record, turn))
    }

    pub(crate) async fn enable_locked(
        &self,
        mut record: PluginRecord,
        limit: Duration,
    ) -> Result<(), Fault> {
        record.plugin.enabled = true;
        let id = &record.plugin.id;
        let enabled = async {
            self.start(&record, limit).await?;
            self.save(&record).await
        };
        if let Err(fault) = enabled.await {
            let _ = self.stop(id).await;
            let message = format!("cannot enable plugin {}: {fault}", record.plugin.name);
            return Err(Fault { message, field: String::new(), ..fault });
        }
        self.spawn_supervisor(id);
        self.emit("enable", &record.plugin);
        Ok(())
    }

    pub(crate) async fn disable_locked(
        &self,
        mut record: PluginRecord,
    ) -> Result<PluginRecord, Fault> {
        record.plugin.enabled = false;
        self.save(&record).await?;
        self.stop(&record.plugin.id).await?;
        self.emit("disable", &record.plugin);
        Ok(record)
    }

    /// Writes nothing, so it works on a full disk.
    pub(crate) async fn remove_locked(
        &self,
        record: PluginRecord,
    ) -> Result<Option<PathBuf>, Fault> {
        let plugin = &record.plugin;
        self.stop(&plugin.id).await?;
        self.0.runtime.remove(&plugin.id).await.or_fault(FaultStyle::Plugin)?;
        let store = self.0.store.clone();
        let id = plugin.id.clone();
        let kept = blocking(move || store.remove(&id)).await?;
        self.0.plugins.lock().remove(&plugin.id);
        self.registry().remove_managed(&plugin.name);
        if let Some(dir) = &kept {
            let path = dir.display();
            tracing::warn!(plugin = plugin.name, %path, "kept the files of a removed plugin");
        }
        self.emit("remove", plugin);
        Ok(kept)
    }

    /// Fails if a volume, a network or a running container depends on the plugin.
    pub(crate) fn check_unused(&self, name: &str) -> Result<(), Fault> {
        let volumes = self.0.runtime.volumes().list().or_fault(FaultStyle::Plugin)?;
        let volume = volumes.into_iter().find(|volume| is_same_plugin(&volume.driver, name));
        let user = volume
            .map(|volume| format!("volume {}", volume.name))
            .or_else(|| Some(format!("network {}", self.0.network.user_of_plugin(name)?)))
            .or_else(|| self.running_user(name));
        user.map_or(Ok(()), |user| {
            Err(conflict(format!("plugin {name} is in use by {user}")).hint(
                "add --force to go ahead and keep its volumes; `volume rm` deletes their data",
            ))
        })
    }

    /// Describes something that would be interrupted if the plugin stopped now.
    pub(crate) fn running_user(&self, name: &str) -> Option<String> {
        let runtime = &self.0.runtime;
        let volume = runtime.plugin_volumes().in_use(name).pop();
        volume
            .map(|volume| format!("a container with volume {volume}"))
            .or_else(|| Some(format!("cluster volume {}", self.0.csi.mounted_by(name)?)))
            .or_else(|| Some(format!("container {}", runtime.user_of_log_plugin(name)?)))
            .or_else(|| {
                self.0
                    .network
                    .has_endpoints_from(name)
                    .then(|| "a container on its network".to_owned())
            })
    }
}

const START_TIMEOUT_MAX: Duration = Duration::from_secs(600);
