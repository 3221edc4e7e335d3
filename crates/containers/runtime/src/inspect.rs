//! Describes the containers of this node, for the API's lists and for `inspect`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use base::Timestamp;
use futures::future::BoxFuture;
use interfaces::runtime::{ContainerState, RuntimeError};
use interfaces::runtime_errors::{blocking, io_failed, refused};
use serde::{Deserialize, Serialize};
use shim::files;
use shim::oci::{Mount, OciConfig};
use shim::proto::{HealthReport, ShimRequest};

use crate::cdi::CdiDevices;
use crate::container::{Container, Phase};
use crate::{ContainerRuntime, Inner};

/// Details that are only shown to users. Records of the first release lack them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct DisplayInfo {
    pub(crate) image: String,
    pub(crate) command: Vec<String>,
    pub(crate) labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) runs_once: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) task_volumes: Vec<TaskVolume>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) stop_grace_ms: Option<u64>,
    #[serde(skip_serializing_if = "crate::record::is_default")]
    pub(crate) revision: u64,
}

/// A volume of a task's container, as events describe it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskVolume {
    pub name: String,
    pub driver: String,
    pub target: String,
    pub writable: bool,
}

impl DisplayInfo {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// The description and current state of a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerInfo {
    pub id: String,
    pub name: String,
    /// The image as it was requested. Empty if an older release created the container.
    pub image: String,
    pub image_id: String,
    /// The whole command line.
    pub command: Vec<String>,
    pub labels: BTreeMap<String, String>,
    pub created: Timestamp,
    pub state: ContainerState,
    pub tty: bool,
    /// The latest health check results, oldest first.
    pub checks: Vec<HealthReport>,
    /// The container does not belong to a task.
    pub standalone: bool,
    /// Its task's restart policy never replaces it.
    pub runs_once: bool,
    /// Empty for a standalone container, or if an older release created it.
    pub task_volumes: Vec<TaskVolume>,
    /// The run of a standalone container that `state` describes. Zero until the first is prepared.
    pub run: u64,
    /// When that run started. It stays set after the run has exited.
    pub started_at: Option<Timestamp>,
    /// Its process could not be executed.
    pub failed_to_start: bool,
    pub paused: bool,
    /// The exec instances that have not exited.
    pub exec_ids: Vec<String>,
    /// Directory with its `hosts`, `hostname` and `resolv.conf`.
    pub dir: PathBuf,
    pub log_path: PathBuf,
}

impl ContainerInfo {
    /// The service whose task this is. A standalone container may have the same label.
    #[must_use]
    pub fn service(&self) -> Option<types::ServiceId> {
        self.labels.get("com.docker.swarm.service.id").filter(|_| !self.standalone)?.parse().ok()
    }
}

/// A bind mount, volume or tmpfs of a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountInfo {
    /// `bind`, `volume` or `tmpfs`.
    pub kind: &'static str,
    /// The name, if it is a volume.
    pub name: String,
    pub source: String,
    pub target: String,
    pub writable: bool,
    pub propagation: String,
}

impl Inner {
    pub(crate) fn inspect(&self, container: &Container) -> ContainerInfo {
        let record = &container.record;
        ContainerInfo {
            id: record.id.clone(),
            name: container.name(),
            image: record.shown.image.clone(),
            image_id: record.image_id.clone(),
            command: record.shown.command.clone(),
            labels: record.shown.labels.clone(),
            created: Timestamp(record.created_at_ms),
            state: container.state(),
            tty: record.tty,
            checks: container.checks(),
            standalone: record.standalone().is_some(),
            runs_once: record.shown.runs_once,
            task_volumes: record.shown.task_volumes.clone(),
            run: record.run(),
            started_at: container.started_at.get().copied(),
            failed_to_start: matches!(container.phase(), Phase::Failed { .. }),
            paused: container.is_paused(),
            exec_ids: self.execs.ids(container),
            dir: container.dir.clone(),
            log_path: container.dir.join(files::LOG),
        }
    }
}

impl ContainerRuntime {
    /// Lists the containers of this daemon, except those of managed plugins.
    #[must_use]
    pub fn containers(&self) -> Vec<ContainerInfo> {
        let listed = self.inner.all_containers().into_iter().filter(|it| !it.record.is_plugin());
        listed.map(|container| self.inner.inspect(&container)).collect()
    }

    #[must_use]
    pub fn inspect(&self, id: &str) -> Option<ContainerInfo> {
        let container = self.inner.container(id).filter(|container| !container.record.is_plugin());
        container.map(|container| self.inner.inspect(&container))
    }

    /// Like [`Self::inspect`], for the container of a managed plugin.
    #[must_use]
    pub fn inspect_plugin(&self, id: &str) -> Option<ContainerInfo> {
        let container = self.inner.container(id).filter(|container| container.record.is_plugin());
        container.map(|container| self.inner.inspect(&container))
    }

    /// Returns the kernel's ID for the current boot.
    #[must_use]
    pub fn boot_id(&self) -> &str {
        &self.inner.boot_id
    }

    /// Returns the OCI configuration that a container runs with, as JSON.
    pub fn oci_config<'a>(
        &'a self,
        id: &'a str,
    ) -> BoxFuture<'a, Result<serde_json::Value, RuntimeError>> {
        Box::pin(async move {
            let path = self.container(id)?.dir.join(files::SPEC);
            blocking("cannot read the container's configuration", move || {
                let step = io_failed("cannot read the container's configuration", &path);
                let bytes = std::fs::read(&path).map_err(&step)?;
                serde_json::from_slice(&bytes).map_err(|error| step(error.into()))
            })
            .await
        })
    }

    /// Returns a container's mounts, except for those that every container has.
    pub fn mounts<'a>(
        &'a self,
        id: &'a str,
    ) -> BoxFuture<'a, Result<Vec<MountInfo>, RuntimeError>> {
        Box::pin(async move {
            let dir = self.container(id)?.dir.clone();
            let spec = self.oci_config(id).await?;
            let config: OciConfig = serde_json::from_value(spec).map_err(|error| {
                refused("cannot read the container's configuration", error.to_string())
            })?;
            let fact = |mount: &Mount| {
                let has = |word: &str| mount.options.iter().any(|option| option == word);
                let ours = Path::new(&mount.source).starts_with(&dir);
                let standard = ["/proc", "/dev", "/sys"];
                let target = &mount.destination;
                if ours || standard.iter().any(|path| target.starts_with(path)) {
                    return None;
                }
                let name = self.inner.volumes.name_of(Path::new(&mount.source));
                let kind = match (&name, mount.kind.as_str()) {
                    (Some(_), _) => "volume",
                    (None, "tmpfs") => "tmpfs",
                    (None, _) => "bind",
                };
                let propagation = ["rprivate", "private", "rshared", "shared", "rslave", "slave"];
                let propagation = propagation.into_iter().find(|word| has(word));
                Some(MountInfo {
                    kind,
                    name: name.unwrap_or_default(),
                    source: mount.source.clone(),
                    target: target.display().to_string(),
                    writable: !has("ro") && !has("rro"),
                    propagation: propagation.unwrap_or_default().to_owned(),
                })
            };
            Ok(config.mounts.iter().filter_map(fact).collect())
        })
    }

    /// Returns the names of this node's CDI devices.
    pub fn devices(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(async move {
            let dirs = self.inner.options.cdi_dirs.clone();
            interfaces::run_blocking(move || CdiDevices::read(&dirs).names())
                .await
                .unwrap_or_default()
        })
    }

    /// Sends a signal to the container's main process, and resumes it if it is paused. Does nothing
    /// if it is not running.
    pub fn signal<'a>(
        &'a self,
        id: &'a str,
        signal: i32,
    ) -> BoxFuture<'a, Result<(), RuntimeError>> {
        Box::pin(async move {
            let container = self.container(id)?;
            container.request(ShimRequest::Signal(signal)).await;
            container.thaw()
        })
    }
}
