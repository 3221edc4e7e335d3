//! Creates standalone containers, and prepares each of their runs.
//!
//! A standalone container is created once and can be started many times. A run needs only the
//! layers in the container's record, so it works even after the image has been removed. The
//! `standalone` crate stores its own settings here as opaque bytes.

mod create;
mod prepare_run;

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;

use futures::future::BoxFuture;
use interfaces::runtime::{ContainerConfig, RuntimeError};
use interfaces::runtime_errors::{blocking, invalid, io_failed, refused};
use registry::{ExecutionConfig, ImageConfig};
use types::sandbox::{Sandbox, SandboxConflict};
use types::{Labels, VolumeOptions};

use crate::container::{Container, Phase};
use crate::record::{SETTINGS_FILE, StandaloneRecord};
use crate::sandbox::rejection;
use crate::spec::{MountSources, ProcessConfig, resolve_process};
use crate::volume::recorded_volume;
use crate::{
    AttachOptions, ContainerRuntime, Inner, InputWriter, OutputReader, ResourceLimits, lifecycle,
};

/// Everything needed to create a standalone container, or to prepare one of its runs.
#[derive(Clone, Debug, Default)]
pub struct StandaloneConfig {
    /// Already merged with the image's configuration: `spec.image` is the image ID, `spec.command`
    /// is the full command line, and every volume has a name. `limits` replaces its resources. The
    /// PID and IPC modes can be `container:ID`, and the IPC mode can also be `shareable`.
    pub container: ContainerConfig,
    /// The image as it was requested.
    pub image_name: String,
    pub limits: ResourceLimits,
    pub domainname: String,
    pub annotations: Labels,
    /// If empty, the daemon's cgroup parent is used.
    pub cgroup_parent: String,
    pub private_cgroup_namespace: bool,
    pub writable_cgroups: bool,
    /// Applies to exec processes and health checks too. `None` selects the default.
    pub umask: Option<u32>,
    /// `None` selects the defaults.
    pub masked_paths: Option<Vec<String>>,
    pub readonly_paths: Option<Vec<String>>,
    /// Rows and columns of its terminal.
    pub console_size: Option<(u16, u16)>,
    /// Close the container's stdin when an attached client closes its own.
    pub stdin_once: bool,
    /// The container whose network namespace, `hosts`, `hostname` and `resolv.conf` it shares.
    pub network_of: Option<String>,
    /// The container survives a reboot. Otherwise none of its files are synced.
    pub durable: bool,
    /// For a managed plugin, the directory that takes the place of an image.
    pub plugin_rootfs: Option<PathBuf>,
}

impl StandaloneConfig {
    /// Fails if the container's sandbox can't honour its settings.
    fn check_sandbox(&self, inner: &Inner) -> Result<(), RuntimeError> {
        match inner.sandbox_of(&self.container.spec)? {
            Sandbox::UserNamespace(_) if self.writable_cgroups => {
                Err(rejection(SandboxConflict::with_userns("writable cgroups")))
            }
            // These could turn the overlay on again, which hides the container's writes.
            Sandbox::Runtime(runtime)
                if runtime.is_gvisor
                    && self.annotations.keys().any(|key| key.starts_with("dev.gvisor.")) =>
            {
                Err(invalid("--annotation", "gVisor's own annotations are not supported"))
            }
            _ => Ok(()),
        }
    }
}

/// A container's ID, and the settings that were saved with it.
type SavedSettings = (String, Vec<u8>);

impl ContainerRuntime {
    /// Atomically creates the container with its writable layer and `settings`, and fills its empty
    /// volumes from the image.
    pub fn create_standalone<'a>(
        &'a self,
        config: &'a StandaloneConfig,
        settings: Vec<u8>,
    ) -> BoxFuture<'a, Result<(), RuntimeError>> {
        Box::pin(async move {
            // GC must not remove the layers before the container holds them.
            let kept = self.inner.images.pause_gc().await;
            let inner = Arc::clone(&self.inner);
            let config = config.clone();
            blocking("cannot create the container", move || {
                let _kept = kept;
                create::create(&inner, &config, &settings)
            })
            .await
        })
    }

    /// Replaces the settings atomically.
    pub fn save_settings<'a>(
        &'a self,
        id: &'a str,
        settings: Vec<u8>,
    ) -> BoxFuture<'a, Result<(), RuntimeError>> {
        Box::pin(async move {
            let container = self.container(id)?;
            blocking("cannot save the container's settings", move || {
                let _alone = container.shared.saving.lock();
                container.record.save_file(&container.dir.join(SETTINGS_FILE), &settings)
            })
            .await
        })
    }

    /// Returns the ID and settings of every standalone container. After a power cut, the settings
    /// of one that is not durable may be empty or truncated.
    pub fn standalone_settings(&self) -> BoxFuture<'_, Result<Vec<SavedSettings>, RuntimeError>> {
        Box::pin(async move {
            let step = "cannot read the containers' settings";
            let all = self.inner.all_containers();
            blocking(step, move || {
                let mut found = Vec::new();
                let is_listed = |item: &&Arc<Container>| {
                    item.record.standalone().is_some() && !item.record.is_plugin()
                };
                for container in all.iter().filter(is_listed) {
                    let path = container.dir.join(SETTINGS_FILE);
                    let settings = match std::fs::read(&path) {
                        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
                        read => read.map_err(io_failed(step, &path))?,
                    };
                    found.push((container.record.id.clone(), settings));
                }
                Ok(found)
            })
            .await
        })
    }

    /// Waits for the outcome of a start that an earlier daemon began, if there is one.
    pub fn finish_adopted_start<'a>(&'a self, id: &'a str) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let container = self.inner.container(id).filter(|it| it.phase() == Phase::Starting);
            if let Some(container) = container {
                let settled = container.wait_for(|phase| *phase != Phase::Starting);
                // A start that hangs must not delay every later request again.
                let first_wait = || tokio::time::Instant::now() + lifecycle::START_TIMEOUT;
                let deadline = *container.adoption_deadline.get_or_init(first_wait);
                let _ = tokio::time::timeout_at(deadline, settled).await;
            }
        })
    }

    /// Prepares a run of a stopped container, which then is `Created`. Runs are counted from 1. A
    /// run whose process was never executed may be prepared again.
    pub fn prepare_run<'a>(
        &'a self,
        config: &'a StandaloneConfig,
        run: u64,
    ) -> BoxFuture<'a, Result<(), RuntimeError>> {
        Box::pin(async move {
            let id = &config.container.id;
            let config = config.clone();
            let last = self.container(id)?;
            if last.phase().has_ended() {
                // The last run's exit event must come before the events of the next run.
                last.wait_for(Phase::has_ended).await;
                last.plugin_volumes_released().await;
            }
            self.with_container_locked(prepare_run::STEP, id, move |inner, last| {
                prepare_run::prepare_run(inner, last, config, run)
            })
            .await
        })
    }

    /// Starts the container with these clients attached, so that they miss none of its output.
    pub fn start_attached<'a>(
        &'a self,
        id: &'a str,
        clients: Vec<AttachOptions>,
    ) -> BoxFuture<'a, Result<Vec<(OutputReader, InputWriter)>, RuntimeError>> {
        Box::pin(async move { lifecycle::start(&self.inner, id, clients).await })
    }
}

fn program(
    config: &ContainerConfig,
    own: &StandaloneRecord,
) -> Result<ProcessConfig, RuntimeError> {
    let defaults = ExecutionConfig { shell: Some(own.shell.clone()), ..ExecutionConfig::default() };
    resolve_process(config, &ImageConfig { config: Some(defaults), ..ImageConfig::default() })
}

/// Provides volumes, without mounting them, and the images in the container's record.
struct RecordedSources<'a> {
    inner: &'a Inner,
    images: &'a BTreeMap<String, Vec<String>>,
}

impl MountSources for RecordedSources<'_> {
    fn volume(
        &self,
        name: Option<&str>,
        options: &VolumeOptions,
    ) -> Result<(String, PathBuf), RuntimeError> {
        let name = name.ok_or_else(|| invalid("--mount", "a volume needs a name"))?;
        let volumes = &self.inner.volumes;
        if volumes.find(name)?.is_none() {
            volumes.get_or_create(&recorded_volume(name.to_owned(), options))?;
        }
        Ok((name.to_owned(), volumes.path(name)))
    }

    fn image(&self, reference: &str) -> Result<Vec<String>, RuntimeError> {
        let other =
            || refused(prepare_run::STEP, format!("it was not created from image {reference}"));
        Ok(self.inner.images.layer_links(self.images.get(reference).ok_or_else(other)?)?)
    }

    fn api_socket(&self) -> PathBuf {
        self.inner.options.run_dir.join(crate::API_SOCKET)
    }

    fn data_dir(&self) -> PathBuf {
        self.inner.options.data_dir.clone()
    }
}

/// The directory of the init layer, which lies between the image and the writable layer.
pub(crate) const INIT_LAYER: &str = "init";
