//! Runs the containers of one node. [`ContainerRuntime`] implements the `Runtime` interface.
//!
//! The runtime owns `containers` and `logs` in the data directory, and `containers` and `seccomp`
//! in the run directory. It also opens the image and volume stores, and hands them out. It knows
//! nothing about the cluster or networks.
//!
//! Everything that it creates is either in its own directories or, like cgroups, named after the
//! daemon's instance ID. Two daemons on one host therefore never touch each other's containers.

#![allow(unsafe_code)]

mod apparmor;
mod attach;
pub mod build;
mod capability;
mod cdi;
mod commit;
mod container;
mod copy;
mod create;
mod docker_log_links;
mod etc_files;
mod events;
mod exec;
mod filesystem;
mod former_logs;
#[doc(hidden)]
pub mod fuzzing;
mod holders;
pub mod host;
mod host_directories;
mod host_features;
mod image_labels;
mod inspect;
mod interface;
mod kernel;
mod layer_copies;
mod lifecycle;
mod listening_ports;
mod log_driver;
mod one_off;
mod port_forward;
mod processes;
mod record;
mod recovery;
mod sandbox;
pub mod seccomp;
mod selinux;
mod shim_binary;
mod spec;
mod standalone;
mod storage_mode;
mod task_usage;
mod task_volumes;
mod update;
mod usage;
mod volume;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

pub use crate::apparmor::AppArmorStatus;
pub use crate::spec::docker_paths::has_substitute;
pub use crate::spec::mounts::default_propagation;
use futures::future::BoxFuture;
pub use images::DiskUsage;
pub use images::{
    Encoding, ImageError, ImageOffer, LayerCompression, NewImage, OfferedLayer, PushItem,
    StackImage, platform,
};
use images::{ImageStore, ImageUsers};
use interfaces::runtime::RuntimeError;
use interfaces::runtime_errors::{blocking, io_failed};
use local_volumes::{PluginVolumes, VolumeStore};
pub use local_volumes::{Volume, VolumeDirError, VolumeMark};
pub use logs::LogPattern;
use parking_lot::{Mutex, RwLock};
use registry::RegistryClient;
pub use registry::{LAYERS_MAX, Mirror, RemoteImage, SearchResult, too_many_layers};
use shim::cgroup::Cgroups;
pub use shim::proto::{AttachOptions, HealthReport};
use tokio::sync::OwnedMutexGuard;

pub use crate::attach::{InputWriter, OutputReader, StreamEvent};
use crate::container::{Container, Phase};
pub use crate::copy::PathStat;
use crate::docker_log_links::DockerLogLinks;
use crate::events::Events;
pub use crate::events::{ContainerEvent, RuntimeEvent};
use crate::exec::ExecTable;
pub use crate::exec::{ExecConfig, ExecInfo};
pub use crate::host_features::HostFeatures;
pub use crate::inspect::{ContainerInfo, MountInfo, TaskVolume};
pub use crate::processes::ProcessList;
use crate::record::ContainerRecord;
use crate::recovery::{leave_foreign_cgroup, recover_phase, wait_for_shim_exit};
use crate::shim_binary::ShimBinary;
pub use crate::spec::{MASKED_PATHS, READONLY_PATHS, ResourceLimits, is_cleared_entrypoint};
pub use crate::standalone::StandaloneConfig;
use crate::storage_mode::StorageMode;
pub use crate::task_usage::TaskUsage;
pub use crate::usage::{BlockIoUsage, ContainerUsage, InterfaceUsage, node_memory};
pub use crate::volume::{VolumeWriters, requested_volume};

/// The socket of the node's API, in the run directory.
pub const API_SOCKET: &str = "shoal.sock";

/// The settings for opening a container runtime.
#[derive(Clone, Debug)]
pub struct RuntimeOptions {
    /// Survives a reboot. The daemon locks it.
    pub data_dir: PathBuf,
    /// Does not survive a reboot.
    pub run_dir: PathBuf,
    /// Distinguishes this daemon from others on the host. At most 32 letters, digits and hyphens.
    pub instance_id: String,
    /// The binary whose `main` calls [`shim::run_if_shim`] first.
    pub binary: PathBuf,
    /// The parent of all cgroups that are created, by default `/shoal`.
    pub cgroup_parent: PathBuf,
    /// Registries (`host` or `host:port`) that may be reached without verified TLS, in addition to
    /// those on loopback.
    pub insecure_registries: Vec<String>,
    /// Mirrors of docker.io, as `https://host[:port]`. They are tried before docker.io.
    pub registry_mirrors: Vec<String>,
    /// The directories with CDI files. Later ones take precedence.
    pub cdi_dirs: Vec<PathBuf>,
    pub defaults: types::daemon::ContainerDefaults,
    pub plugins: plugin_client::PluginRegistry,
}

impl RuntimeOptions {
    /// Returns the cgroup that contains everything that this daemon runs.
    fn instance_cgroup(&self) -> PathBuf {
        Path::new("/").join(&self.cgroup_parent).join(&self.instance_id)
    }
}

/// The containers of one node. Clones share the same state.
#[derive(Clone, Debug)]
pub struct ContainerRuntime {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    options: RuntimeOptions,
    binary: Arc<ShimBinary>,
    cgroups: Cgroups,
    boot_id: String,
    images: ImageStore,
    storage_mode: StorageMode,
    is_storage_unusable: bool,
    userns_problem: Option<String>,
    volumes: Arc<VolumeStore>,
    plugin_volumes: PluginVolumes,
    holders: holders::DataHolders,
    task_volumes: task_volumes::TaskVolumes,
    execs: ExecTable,
    events: Events,
    features: OnceLock<HostFeatures>,
    docker_log_links: DockerLogLinks,
    former_logs: logs::LogArchive,
    containers: Arc<ContainerTable>,
    /// The paths of compiled filters, by capability set.
    seccomp_filters: Mutex<BTreeMap<u64, PathBuf>>,
}

/// The latest run of each container, by ID.
///
/// The image store shares this table rather than the whole runtime. A garbage collection that
/// outlives the runtime therefore still sees which layers are in use.
#[derive(Debug, Default)]
struct ContainerTable(RwLock<BTreeMap<String, Arc<Container>>>);

impl ContainerTable {
    fn all(&self) -> Vec<Arc<Container>> {
        self.0.read().values().cloned().collect()
    }
}

impl ImageUsers for ContainerTable {
    fn layers_in_use(&self) -> BTreeSet<String> {
        self.all().iter().flat_map(|container| container.record.layers.clone()).collect()
    }

    fn container_using(&self, image_id: &str) -> Option<images::ImageUser> {
        let all = self.all();
        let users = all.iter().filter(|container| container.record.uses_image(image_id));
        let users = users.map(|container| images::ImageUser {
            name: container.name(),
            is_running: matches!(container.phase(), Phase::Starting | Phase::Running { .. }),
        });
        users.max_by_key(|user| user.is_running)
    }
}

impl ContainerRuntime {
    #[must_use]
    pub fn options(&self) -> &RuntimeOptions {
        &self.inner.options
    }

    /// Opens the directories, and adopts the containers that an earlier daemon left running. A
    /// container whose shim has vanished, or that ran before a reboot, becomes `Lost`, and its
    /// processes are killed. This must be called inside a tokio runtime.
    pub fn open(options: RuntimeOptions) -> BoxFuture<'static, Result<Self, RuntimeError>> {
        Box::pin(async move {
            check_instance_id(&options.instance_id)?;
            let inner = blocking("cannot open the runtime", move || Inner::open(options)).await?;
            let runtime = Self { inner: Arc::new(inner) };
            let inner = Arc::clone(&runtime.inner);
            let found =
                blocking("cannot look for containers", move || inner.load_containers()).await?;
            runtime.inner.adopt_plugin_volumes(&found);
            runtime.inner.adopt_holders(&found).await;
            for container in &found {
                if container.phase() != Phase::Created {
                    log_driver::resume_forwarding(&runtime.inner, container);
                }
                match container.phase() {
                    Phase::Starting | Phase::Running { .. } => container.adopt(),
                    Phase::Created | Phase::Exited(_) | Phase::Failed { .. } => {}
                    Phase::Lost => {
                        let container = Arc::clone(container);
                        blocking("cannot kill a lost container", move || container.kill_cgroup())
                            .await?;
                    }
                }
            }
            for container in &found {
                // A shim that has not recorded its state yet reports it at once. One that does not
                // counts as starting until it does, or until it is declared lost.
                let settled = container.wait_for(|phase| *phase != Phase::Starting);
                let _ = tokio::time::timeout(ADOPTION_TIMEOUT, settled).await;
            }
            runtime.inner.images.empty_trash_later();
            Ok(runtime)
        })
    }

    /// Removes this instance's cgroups if there are no containers, and returns whether they are
    /// gone. The next container creates them again. This must not be called while a container is
    /// being created.
    pub fn release_cgroups(&self) -> BoxFuture<'_, Result<bool, RuntimeError>> {
        Box::pin(async move {
            let inner = Arc::clone(&self.inner);
            blocking("cannot remove unused control groups", move || {
                // The last shim leaves its cgroup shortly after it releases its lock.
                let deadline = Instant::now() + RELEASE_TIMEOUT;
                while !inner.release_cgroups() {
                    if inner.has_containers() || Instant::now() >= deadline {
                        return Ok(false);
                    }
                    std::thread::sleep(RELEASE_PERIOD);
                }
                Ok(true)
            })
            .await
        })
    }

    /// Returns the store that holds this node's images.
    #[must_use]
    pub fn images(&self) -> &ImageStore {
        &self.inner.images
    }

    fn container(&self, id: &str) -> Result<Arc<Container>, RuntimeError> {
        self.inner.existing(id)
    }
}

impl Inner {
    fn open(options: RuntimeOptions) -> Result<Self, RuntimeError> {
        for dir in [
            options.data_dir.join(CONTAINERS_DIR),
            options.run_dir.join(CONTAINERS_DIR),
            options.run_dir.join(FILTERS_DIR),
        ] {
            safefs::create_private_dir(&dir)
                .map_err(io_failed("cannot create the runtime's directories", &dir))?;
        }
        let step = io_failed("cannot open the shim's binary", &options.binary);
        let binary = ShimBinary::open(&options.binary, &options.run_dir).map_err(step)?;
        let storage_mode = StorageMode::open(&options.data_dir)
            .map_err(io_failed("cannot read the storage driver's name", &options.data_dir))?;
        let is_storage_unusable = storage_mode.is_unusable_in(&options.data_dir);
        host::log_warnings(storage_mode);

        let cgroups = Cgroups::detect()
            .map_err(io_failed("cannot find the cgroups", Path::new("/sys/fs/cgroup")))?;
        let boot_id = shim::process::boot_id().map_err(io_failed(
            "cannot read the boot ID",
            Path::new("/proc/sys/kernel/random/boot_id"),
        ))?;
        let layers_in_use = || {
            let dirs = fs::read_dir(options.data_dir.join(CONTAINERS_DIR)).into_iter().flatten();
            let records = dirs.filter_map(|dir| ContainerRecord::read(&dir.ok()?.path()).ok()?);
            records.flat_map(|record| record.layers).collect()
        };
        let registry = RegistryClient {
            insecure: options.insecure_registries.clone(),
            mirrors: options.registry_mirrors.clone(),
            ..RegistryClient::default()
        };
        let containers = Arc::new(ContainerTable::default());
        let images =
            ImageStore::open(&options.data_dir, registry, containers.clone(), &layers_in_use)?;
        let events = Events::default();
        let volumes = Arc::new(VolumeStore::open(&options.data_dir, events.volume_listener())?);
        let docker_log_links = DockerLogLinks::new(&options.data_dir);
        let retention = options.defaults.log_retention.unwrap_or(logs::RETENTION_DEFAULT);
        let former_logs = logs::LogArchive::open(options.data_dir.join("logs"), retention);
        let private_dirs = vec![options.data_dir.clone(), options.run_dir.clone()];
        let plugin_volumes = PluginVolumes::new(
            Arc::clone(&volumes),
            options.plugins.clone(),
            boot_id.clone(),
            private_dirs,
        );
        let inner = Self {
            events,
            features: OnceLock::new(),
            volumes,
            plugin_volumes,
            holders: holders::DataHolders::default(),
            task_volumes: task_volumes::TaskVolumes::default(),
            execs: ExecTable::default(),
            options,
            binary: Arc::new(binary),
            cgroups,
            boot_id,
            images,
            storage_mode,
            is_storage_unusable,
            userns_problem: None,
            docker_log_links,
            former_logs,
            containers,
            seccomp_filters: Mutex::default(),
        };
        Ok(Self { userns_problem: inner.probe_userns(), ..inner })
    }

    /// Reads the record of every container. A directory without a readable record is left over from
    /// an interrupted creation.
    fn load_containers(self: &Arc<Self>) -> Result<Vec<Arc<Container>>, RuntimeError> {
        let dir = self.options.data_dir.join(CONTAINERS_DIR);
        let entries = fs::read_dir(&dir).map_err(io_failed("cannot read the containers", &dir))?;
        for entry in entries.flatten() {
            let path = entry.path();
            let Some(mut record) = ContainerRecord::read(&path)? else {
                tracing::warn!(path = %path.display(), "removed a container that had no record");
                self.images.discard(&path);
                continue;
            };
            let run_dir = self.container_run_dir(&record.id);
            leave_foreign_cgroup(&mut record, &run_dir, &self.options.instance_cgroup());
            let phase = recover_phase(&record, &path, &run_dir, &self.boot_id, &self.cgroups);
            self.insert(Container::new(self, record, phase));
        }
        self.remove_orphans();
        let found = self.all_containers();
        if let Err(error) =
            self.docker_log_links.rebuild(found.iter().map(|c| c.record.id.as_str()))
        {
            tracing::warn!(%error, "cannot link the containers' logs for log collectors");
        }
        found.iter().for_each(|container| self.docker_log_links.describe(&container.record));
        self.adopt_task_volumes(&found);
        Ok(found)
    }

    /// Removes the cgroups from the inside out. The top one stays if another daemon uses it too.
    fn release_cgroups(&self) -> bool {
        if self.has_containers() {
            return false;
        }
        let own = self.options.instance_cgroup();
        let released = self.cgroups.remove_unused(&own.join(shim::SHIMS_CGROUP))
            && self.cgroups.remove_unused(&own);
        if released && let Some(parent) = own.parent().filter(|parent| *parent != Path::new("/")) {
            self.cgroups.remove_unused(parent);
        }
        released
    }

    /// Kills and removes containers that have no record, after an interrupted removal or an emptied
    /// data directory. It looks only at this instance's cgroups and directories.
    fn remove_orphans(&self) {
        let options = &self.options;
        let group = options.instance_cgroup();
        let run_dirs = options.run_dir.join(CONTAINERS_DIR);
        let mut names = BTreeSet::new();
        for dir in self.cgroups.dirs(&group).iter().chain([&run_dirs]) {
            let entries = fs::read_dir(dir).into_iter().flatten().flatten();
            let dirs = entries.filter(|e| e.file_type().is_ok_and(|kind| kind.is_dir()));
            names.extend(dirs.map(|entry| entry.file_name().to_string_lossy().into_owned()));
        }
        names.remove(shim::SHIMS_CGROUP);
        for name in &names {
            // A cgroup is named after the ID that clients see, unless an older release created it.
            let task =
                types::task_of_container(name).filter(|id| types::container_id(*id) == *name);
            let id = task.map_or_else(|| name.clone(), |id| id.to_string());
            if self.container(name).or_else(|| self.container(&id)).is_some() {
                continue;
            }

            tracing::warn!(task.id = %name, "removed leftover container files that had no record");
            let ended =
                [&id, &types::container_id_for_name(&id)].into_iter().try_for_each(|name| {
                    self.cgroups.kill(&group.join(name), ORPHAN_TIMEOUT)?;
                    self.cgroups.remove(&group.join(name), ORPHAN_TIMEOUT)
                });
            // Its shim is still writing the exit record.
            let run_dir = run_dirs.join(&id);
            if !wait_for_shim_exit(&run_dir, ORPHAN_TIMEOUT) {
                tracing::error!(task.id = %name, "cannot stop a shim that has no record");
            }
            let _ = safefs::remove(&run_dir);
            if let Err(error) = ended {
                tracing::error!(task.id = %name, %error, "cannot remove leftover container files");
            }
        }
    }

    fn insert(&self, container: Container) -> Arc<Container> {
        let mut containers = self.containers.0.write();
        Arc::clone(
            containers.entry(container.record.id.clone()).or_insert_with(|| Arc::new(container)),
        )
    }

    /// Registers a container whose directory has just been given its final name.
    fn add(self: &Arc<Self>, record: ContainerRecord) {
        self.docker_log_links.add(&record.id);
        self.docker_log_links.describe(&record);
        self.insert(Container::new(self, record, Phase::Created)).emit(ContainerEvent::Created);
    }

    fn replace(&self, next_run: Container) {
        let mut containers = self.containers.0.write();
        containers.insert(next_run.record.id.clone(), Arc::new(next_run));
    }

    fn existing(&self, id: &str) -> Result<Arc<Container>, RuntimeError> {
        self.container(id).ok_or_else(|| RuntimeError::NoContainer { id: id.to_owned() })
    }

    /// Returns the container's latest run, which stays the latest while the guard is held.
    async fn lock_container(
        &self,
        id: &str,
    ) -> Result<(Arc<Container>, OwnedMutexGuard<()>), RuntimeError> {
        let guard = Arc::clone(&self.existing(id)?.shared.operation_lock).lock_owned().await;
        Ok((self.existing(id)?, guard))
    }

    /// Returns the container's latest run. No run starts while the guard is held.
    async fn lock_layer(
        &self,
        id: &str,
    ) -> Result<(Arc<Container>, OwnedMutexGuard<()>), RuntimeError> {
        let lock = Arc::clone(&self.existing(id)?.shared.layer_lock).lock_owned();
        let busy = |_| {
            interfaces::runtime_errors::refused(
                "cannot wait for the container's files",
                "they are being copied",
            )
        };
        let lock = tokio::time::timeout(COPY_TIMEOUT, lock).await.map_err(busy)?;
        Ok((self.existing(id)?, lock))
    }

    /// Syncs the directory of containers to disk.
    fn sync_containers(&self) -> Result<(), RuntimeError> {
        let dir = self.options.data_dir.join(CONTAINERS_DIR);
        let synced = fs::File::open(&dir).and_then(|dir| dir.sync_all());
        synced.map_err(io_failed("cannot sync the containers", &dir))
    }

    fn container(&self, id: &str) -> Option<Arc<Container>> {
        self.containers.0.read().get(id).cloned()
    }

    fn all_containers(&self) -> Vec<Arc<Container>> {
        self.containers.all()
    }

    fn has_containers(&self) -> bool {
        !self.containers.0.read().is_empty()
    }

    fn forget(&self, id: &str) {
        self.execs.forget(id);
        self.containers.0.write().remove(id);
    }

    fn container_dir(&self, id: &str) -> PathBuf {
        self.options.data_dir.join(CONTAINERS_DIR).join(id)
    }

    fn container_run_dir(&self, id: &str) -> PathBuf {
        self.options.run_dir.join(CONTAINERS_DIR).join(id)
    }

    /// Releases the volumes of a removed container. Its named volumes are unmounted unless another
    /// container uses them.
    fn release_volumes(&self, record: &ContainerRecord) {
        self.release_own_volumes(record);
        for name in record.volumes.iter().filter(|name| self.user_of_volume(name).is_none()) {
            self.volumes.unmount(name);
        }
    }

    /// Returns the ID of a container that uses the volume.
    fn user_of_volume(&self, volume: &str) -> Option<String> {
        let all = self.all_containers();
        let has = |container: &&Arc<Container>| {
            let record = &container.record;
            record.volumes.iter().chain(&record.own_volumes).any(|name| name == volume)
        };
        all.iter().find(has).map(|container| container.record.id.clone())
    }
}

fn check_instance_id(id: &str) -> Result<(), RuntimeError> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    if id.is_empty() || id.len() > 32 || !id.bytes().all(allowed) {
        return Err(interfaces::runtime_errors::invalid(
            "instance_id",
            format!("{id:?} must be 1 to 32 letters, digits and hyphens"),
        ));
    }
    Ok(())
}

const CONTAINERS_DIR: &str = "containers";
/// How long to wait for a shim that is just starting its container.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to wait for the processes of an orphaned container to exit.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(10);

/// How long to wait for the last shim to leave its cgroup.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
const RELEASE_PERIOD: Duration = Duration::from_millis(5);

const FILTERS_DIR: &str = "seccomp";

/// How long to wait for a copy into a container, or a commit of it, to finish.
const COPY_TIMEOUT: Duration = Duration::from_secs(600);
