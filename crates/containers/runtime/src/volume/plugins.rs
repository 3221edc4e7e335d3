//! Keeps a plugin's volume mounted for exactly as long as containers run with it.
//!
//! Local volumes are released when their container is removed. That is too late for a disk that
//! only one host can attach, because finished tasks are kept for their logs.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use interfaces::runtime::RuntimeError;
use interfaces::runtime_errors::faulted;
use interfaces::runtime_faults::{FaultStyle, OrFault};
use local_volumes::{PluginVolumes, Volume, VolumeUse};
use types::last_copy::DeletionPermit;
use types::{ContainerSpec, Fault, VolumeOptions};

use crate::container::{Container, Phase};
use crate::record::ContainerRecord;
use crate::recovery::wait_for_shim_exit;
use crate::{ContainerRuntime, Inner};

impl ContainerRuntime {
    #[must_use]
    pub fn plugin_volumes(&self) -> &PluginVolumes {
        &self.inner.plugin_volumes
    }

    /// Returns the volume with this name, and creates it with its driver if necessary. An empty
    /// `name` creates an anonymous volume.
    pub fn create_volume<'a>(
        &'a self,
        name: &'a str,
        wanted: Volume,
    ) -> BoxFuture<'a, Result<Volume, Fault>> {
        Box::pin(async move {
            if !self.is_volume_used(name) {
                self.inner.plugin_volumes.release_name(name, &wanted).await?;
            }
            if let Some(volume) = self.inner.plugin_volumes.get_or_create(name, &wanted).await? {
                return Ok(volume);
            }
            let local = Volume { driver: String::new(), ..wanted };
            self.inner.volumes.create(name, local).await.or_fault(FaultStyle::Node)
        })
    }

    /// Removes a volume of any driver. The caller must make sure that no container uses it.
    /// `force` applies only to a plugin's volume: see [`PluginVolumes::remove`].
    pub fn remove_volume<'a>(
        &'a self,
        volume: &'a Volume,
        force: bool,
        permit: DeletionPermit,
    ) -> BoxFuture<'a, Result<(), Fault>> {
        Box::pin(async move {
            match volume.is_from_plugin() {
                true => self.inner.plugin_volumes.remove(volume, force, permit).await,
                false => {
                    self.inner.volumes.remove(&volume.name, permit).await.or_fault(FaultStyle::Node)
                }
            }
        })
    }

    /// Returns the running containers that have lost a volume because its plugin exited, each with
    /// the name of that volume.
    pub async fn users_of_disconnected_volumes(&self) -> Vec<(String, String)> {
        let volumes = self.inner.plugin_volumes.disconnected().await;
        let running = self.inner.all_containers().into_iter().filter(|it| it.phase().is_alive());
        let lost = |container: Arc<Container>| {
            let id = &container.record.id;
            let mut names = container.record.volume_names().into_iter();
            let name = names.find(|name| volumes.contains_key(name))?;
            (self.inspect(id)?.started_at? < volumes[&name]).then(|| (id.clone(), name))
        };
        running.filter_map(lost).collect()
    }
}

impl Inner {
    /// Has the plugins create the named volumes of a task, before its container is created.
    pub(crate) async fn create_plugin_volumes(
        &self,
        spec: &ContainerSpec,
    ) -> Result<(), RuntimeError> {
        let named = spec.mounts.iter().filter(|it| it.is_named_volume());
        for mount in named {
            let wanted = requested_volume(&mount.volume.clone().unwrap_or_default());
            let created = self.plugin_volumes.get_or_create(&mount.source, &wanted).await;
            created.map_err(|fault| faulted("cannot create the volume", fault))?;
        }
        Ok(())
    }

    pub(crate) async fn mount_plugin_volumes(
        &self,
        record: &ContainerRecord,
    ) -> Result<Vec<VolumeUse>, RuntimeError> {
        let mounted = self.plugin_volumes.acquire(&record.volume_names()).await;
        mounted.map_err(|fault| faulted("cannot mount a volume", fault))
    }

    /// Counts the containers that are still running as users, and unmounts everything else.
    pub(crate) fn adopt_plugin_volumes(&self, containers: &[Arc<Container>]) {
        for container in containers.iter().filter(|container| container.phase().is_alive()) {
            container.hold_until_exit(self.plugin_volumes.adopt(&container.record.volume_names()));
        }
        self.plugin_volumes.recover();
    }

    /// Removes the anonymous volumes that plugins have created for a task's container.
    pub(crate) async fn remove_anonymous_plugin_volumes(&self, record: &ContainerRecord) {
        let volumes = record.own_volumes.iter().filter_map(|name| self.volumes.find(name).ok()?);
        for volume in volumes.filter(Volume::is_from_plugin).collect::<Vec<_>>() {
            let permit = DeletionPermit::named_by_user();
            if let Err(error) = self.plugin_volumes.remove(&volume, false, permit).await {
                tracing::warn!(volume = volume.name, %error, "cannot remove an anonymous volume");
            }
        }
    }
}

impl Container {
    /// Releases the volumes once this run has ended.
    pub(crate) fn hold_until_exit(self: &Arc<Self>, volumes: Vec<VolumeUse>) {
        if volumes.is_empty() {
            return;
        }
        self.holds_plugin_volumes.send_replace(true);
        let container = Arc::clone(self);
        tokio::spawn(async move {
            container.wait_for(Phase::has_ended).await;
            // The shim's mount namespace keeps the volumes busy until it exits.
            let run_dir = container.run_dir.clone();
            let _ =
                interfaces::run_blocking(move || wait_for_shim_exit(&run_dir, SHIM_TIMEOUT)).await;
            join_all(volumes.into_iter().map(VolumeUse::release)).await;
            container.holds_plugin_volumes.send_replace(false);
        });
    }

    /// Waits until a run that has ended has released its plugins' volumes, or has given up waiting
    /// for the plugins.
    pub(crate) async fn plugin_volumes_released(&self) {
        if self.phase().has_ended() {
            let _ = self.holds_plugin_volumes.subscribe().wait_for(|holds| !holds).await;
        }
    }
}

/// Returns the volume that a mount asks for, without its name. The driver is as the user wrote it.
#[must_use]
pub fn requested_volume(options: &VolumeOptions) -> Volume {
    let driver = options.driver.clone().unwrap_or_default();
    Volume {
        driver: driver.name,
        options: driver.options,
        labels: options.labels.clone(),
        ..Volume::default()
    }
}

/// Like [`requested_volume`], in the form in which the store records it.
pub(crate) fn recorded_volume(name: String, options: &VolumeOptions) -> Volume {
    let volume = requested_volume(options);
    let driver = types::volume_plugin(&volume.driver).unwrap_or_default().to_owned();
    Volume { name, driver, ..volume }
}

/// A shim exits within milliseconds of its container.
const SHIM_TIMEOUT: Duration = Duration::from_secs(5);
