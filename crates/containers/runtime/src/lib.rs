//! Containers, images and logs of one node: the real implementation of the runtime port.
//!
//! Owns: everything below the data directory's `containers`, `layers`, `ingest`, `trash` and
//! `images.redb`, and below the run directory's `containers` and `seccomp`.
//! Does not know: the cluster, networks, who asks.
//! Invariant: whatever it makes carries this daemon's instance id (cgroups) or lies in its own
//! directories, so that two daemons on one machine never touch each other's containers.

#![allow(unsafe_code)]

mod apparmor;
mod binary;
pub mod build;
mod capability;
mod cdi;
mod commit;
mod container;
mod control;
mod copy;
mod create;
mod dockers_view;
mod events;
mod exec;
mod facts;
mod features;
#[doc(hidden)]
pub mod fuzzing;
mod hostfiles;
mod image;
mod kernel;
mod listen;
mod log_driver;
mod logs;
mod operate;
mod processes;
mod record;
mod save;
pub mod seccomp;
mod spec;
mod standalone;
mod streams;
mod sweep;
mod traces;
mod transfer;
mod usage;
mod view;
mod volume;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};
use std::time::{Duration, Instant};

use interfaces::runtime::{
    BoxStream, ContainerConfig, ContainerObservation, ContainerState, HealthCounts, ImageRecord,
    LogLine, LogOptions, MountedDataFile, PullItem, RegistryAuth, Runtime, RuntimeError,
};
use interfaces::runtime_errors::{blocking, io_failed};
use local_volumes::VolumeStore;
pub use local_volumes::{DirectoryFault, Volume, VolumeMark};
use shim::cgroup::Cgroups;
use shim::proto::Request;
pub use shim::proto::{Attach, HealthReport};
use tokio::sync::OwnedMutexGuard;
use types::last_copy::Permit;

use crate::binary::ShimBinary;
pub use crate::commit::NewImage;
use crate::container::{Container, Phase};
pub use crate::copy::PathFacts;
use crate::dockers_view::DockersView;
use crate::events::Events;
pub use crate::events::{ContainerEvent, RuntimeEvent};
use crate::exec::Execs;
pub use crate::exec::{ExecConfig, ExecFacts};
pub use crate::facts::{ContainerFacts, MountFacts, RemoteImage};
pub use crate::features::HostFeatures;
use crate::image::StoredImage;
pub use crate::image::download::http_client;
use crate::image::pull::Ways;
pub use crate::image::push::PushItem;
pub use crate::image::search::SearchResult;
use crate::image::store::ImageStore;
pub use crate::processes::Processes;
use crate::record::ContainerRecord;
pub use crate::spec::parse_signal as signal_number;
pub use crate::spec::{Limits, MASKED_PATHS, READONLY_PATHS};
pub use crate::standalone::StandaloneConfig;
pub use crate::streams::{Reader, StreamEvent, Writer};
use crate::traces::{observe_phase, shim_has_ended};
pub use crate::transfer::{ImageOffer, OfferedLayer};
pub use crate::usage::{DiskUsage, InterfaceUsage, Usage};
pub use crate::volume::VolumeWriters;

/// The socket of the node's API, in the run directory.
pub const API_SOCKET: &str = "shoal.sock";

/// Settings that a container runtime is opened with.
#[derive(Clone, Debug)]
pub struct Options {
    /// Outlives a reboot; locked by the daemon, not here.
    pub data_dir: PathBuf,
    /// Gone after a reboot.
    pub run_dir: PathBuf,
    /// Names this daemon among those of one machine: letters, digits and `-`, at most 32.
    pub instance_id: String,
    /// The binary whose `main` calls [`shim::run_if_shim`] first.
    pub binary: PathBuf,
    /// Group below which all groups are made, `/shoal` unless configured otherwise.
    pub cgroup_parent: PathBuf,
    /// Registries (`host` or `host:port`) that are spoken to without TLS. Loopback ones always are.
    pub insecure_registries: Vec<String>,
    /// Copies of docker.io, asked before it: `https://host[:port]`.
    pub registry_mirrors: Vec<String>,
    /// Folders where drivers describe devices with a name; later ones count more.
    pub cdi_dirs: Vec<PathBuf>,
}

impl Options {
    /// Group of everything that this daemon runs.
    fn instance_group(&self) -> PathBuf {
        Path::new("/").join(&self.cgroup_parent).join(&self.instance_id)
    }
}

/// The containers and images of one node. Clones share everything.
#[derive(Clone, Debug)]
pub struct ContainerRuntime {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    options: Options,
    binary: Arc<ShimBinary>,
    cgroups: Cgroups,
    boot_id: String,
    store: Arc<ImageStore>,
    volumes: Arc<VolumeStore>,
    execs: Execs,
    events: Events,
    features: OnceLock<HostFeatures>,
    sweeping: sweep::Turns,
    pins: build::Pins,
    view: DockersView,
    containers: RwLock<BTreeMap<String, Arc<Container>>>,
    /// Compiled filters by capabilities.
    filters: Mutex<BTreeMap<u64, PathBuf>>,
}

impl ContainerRuntime {
    /// Opens the directories and adopts what an earlier daemon left running. Containers whose shim
    /// vanished, or that ran before a reboot, are `Lost`; none of their processes is left.
    ///
    /// Must be called inside a tokio runtime.
    pub async fn open(options: Options) -> Result<Self, RuntimeError> {
        check_instance_id(&options.instance_id)?;
        let inner = blocking("open the runtime", move || Inner::open(options)).await?;
        let runtime = Self { inner: Arc::new(inner) };
        let inner = Arc::clone(&runtime.inner);
        let found = blocking("look for containers", move || inner.find_containers()).await?;
        for container in &found {
            if container.phase() != Phase::Created {
                log_driver::begin(container);
            }
            match container.phase() {
                Phase::Starting | Phase::Running { .. } => container.adopt(),
                Phase::Created | Phase::Exited(_) | Phase::Failed { .. } => {}
                Phase::Lost => {
                    let container = Arc::clone(container);
                    blocking("kill a lost container", move || container.kill_group()).await?;
                }
            }
        }
        for container in &found {
            // Whose state is not on disk yet says it itself, at once; a shim that does not is seen
            // as starting until it does or its silence counts as its end.
            let settled = container.wait_for(|phase| *phase != Phase::Starting);
            let _ = tokio::time::timeout(ADOPTION_LIMIT, settled).await;
        }
        let store = Arc::clone(&runtime.inner.store);
        tokio::task::spawn_blocking(move || store.empty_trash());
        Ok(runtime)
    }

    /// Removes this instance's control groups when there is no container; the next one makes them
    /// anew. Answers whether nothing of them is left. Must not be called while one is created.
    pub async fn release_groups(&self) -> Result<bool, RuntimeError> {
        let inner = Arc::clone(&self.inner);
        blocking("remove unused control groups", move || {
            // The last shim leaves its group a moment after it has let go of its lock.
            let deadline = Instant::now() + RELEASE_LIMIT;
            while !inner.release_groups() {
                if inner.has_containers() || Instant::now() >= deadline {
                    return Ok(false);
                }
                std::thread::sleep(RELEASE_PERIOD);
            }
            Ok(true)
        })
        .await
    }

    fn container(&self, id: &str) -> Result<Arc<Container>, RuntimeError> {
        self.inner.existing(id)
    }
}

impl Inner {
    fn ways(&self) -> Ways<'_> {
        let Options { insecure_registries, registry_mirrors, .. } = &self.options;
        Ways { insecure: insecure_registries, mirrors: registry_mirrors }
    }

    fn open(options: Options) -> Result<Self, RuntimeError> {
        for dir in [
            options.data_dir.join(CONTAINERS_DIR),
            options.run_dir.join(CONTAINERS_DIR),
            options.run_dir.join(FILTERS_DIR),
        ] {
            fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&dir)
                .map_err(io_failed("make the runtime's directories", &dir))?;
        }
        let step = io_failed("prepare the shim's binary", &options.binary);
        let binary = ShimBinary::make(&options.binary, &options.run_dir).map_err(step)?;
        let cgroups = Cgroups::detect()
            .map_err(io_failed("find the control groups", Path::new("/sys/fs/cgroup")))?;
        let boot_id = shim::process::boot_id()
            .map_err(io_failed("read the boot id", Path::new("/proc/sys/kernel/random/boot_id")))?;
        let layers_in_use = || {
            let dirs = fs::read_dir(options.data_dir.join(CONTAINERS_DIR)).into_iter().flatten();
            let records = dirs.filter_map(|dir| ContainerRecord::read(&dir.ok()?.path()).ok()?);
            records.flat_map(|record| record.layers).collect()
        };
        let store = Arc::new(ImageStore::open_for(&options.data_dir, layers_in_use)?);
        let events = Events::default();
        let volumes = Arc::new(VolumeStore::open(&options.data_dir, events.volume_listener())?);
        let view = DockersView::new(&options.data_dir);
        Ok(Self {
            events,
            features: OnceLock::new(),
            volumes,
            execs: Execs::default(),
            options,
            binary: Arc::new(binary),
            cgroups,
            boot_id,
            store,
            sweeping: sweep::Turns::default(),
            pins: build::Pins::default(),
            view,
            containers: RwLock::default(),
            filters: Mutex::default(),
        })
    }

    /// Reads every container's record; directories without a readable one are leftovers of a
    /// creation that did not finish.
    fn find_containers(self: &Arc<Self>) -> Result<Vec<Arc<Container>>, RuntimeError> {
        let dir = self.options.data_dir.join(CONTAINERS_DIR);
        let entries = fs::read_dir(&dir).map_err(io_failed("read the containers", &dir))?;
        for entry in entries.flatten() {
            let path = entry.path();
            let Some(record) = ContainerRecord::read(&path)? else {
                tracing::warn!(path = %path.display(), "container without a record: removed");
                self.store.discard(&path);
                continue;
            };
            let run_dir = self.container_run_dir(&record.id);
            let phase = observe_phase(&record, &path, &run_dir, &self.boot_id, &self.cgroups);
            self.insert(Container::new(self, record, phase));
        }
        self.sweep_orphans();
        let found = self.all_containers();
        if let Err(error) = self.view.renew(found.iter().map(|c| c.record.id.as_str())) {
            tracing::warn!(%error, "collectors do not see the containers' logs");
        }
        Ok(found)
    }

    /// Innermost first. The parent of all may be another daemon's too: then it stays.
    fn release_groups(&self) -> bool {
        if self.has_containers() {
            return false;
        }
        let own = self.options.instance_group();
        let released = self.cgroups.remove_unused(&own.join(shim::SHIMS_GROUP))
            && self.cgroups.remove_unused(&own);
        if released && let Some(parent) = own.parent().filter(|parent| *parent != Path::new("/")) {
            self.cgroups.remove_unused(parent);
        }
        released
    }

    /// Ends and removes what has no record: a removal that was cut short, or a data directory that
    /// somebody emptied. Only groups and directories of this instance are looked at.
    fn sweep_orphans(&self) {
        let options = &self.options;
        let group = options.instance_group();
        let run_dirs = options.run_dir.join(CONTAINERS_DIR);
        let mut names = BTreeSet::new();
        for dir in self.cgroups.dirs(&group).iter().chain([&run_dirs]) {
            let entries = fs::read_dir(dir).into_iter().flatten().flatten();
            let dirs = entries.filter(|e| e.file_type().is_ok_and(|kind| kind.is_dir()));
            names.extend(dirs.map(|entry| entry.file_name().to_string_lossy().into_owned()));
        }
        names.remove(shim::SHIMS_GROUP);
        for name in names.iter().filter(|name| self.container(name).is_none()) {
            tracing::warn!(task.id = %name, "leftovers without a record: removed");
            let group = group.join(name);
            let ended = self
                .cgroups
                .kill(&group, ORPHAN_LIMIT)
                .and_then(|()| self.cgroups.remove(&group, ORPHAN_LIMIT));
            // Its shim still writes down how it ended.
            let run_dir = run_dirs.join(name);
            if !shim_has_ended(&run_dir, ORPHAN_LIMIT) {
                tracing::error!(task.id = %name, "a shim without a record does not end");
            }
            let _ = safefs::remove(&run_dir);
            if let Err(error) = ended {
                tracing::error!(task.id = %name, %error, "leftovers stay");
            }
        }
    }

    fn insert(&self, container: Container) -> Arc<Container> {
        let mut containers = self.containers.write().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(
            containers.entry(container.record.id.clone()).or_insert_with(|| Arc::new(container)),
        )
    }

    /// Makes a container known whose directory has just got its name.
    fn add(self: &Arc<Self>, record: ContainerRecord) {
        self.view.add(&record.id);
        self.insert(Container::new(self, record, Phase::Created)).tell(ContainerEvent::Created);
    }

    fn replace(&self, next_run: Container) {
        let mut containers = self.containers.write().unwrap_or_else(PoisonError::into_inner);
        containers.insert(next_run.record.id.clone(), Arc::new(next_run));
    }

    fn existing(&self, id: &str) -> Result<Arc<Container>, RuntimeError> {
        self.container(id).ok_or_else(|| RuntimeError::NoContainer { id: id.to_owned() })
    }

    /// The container's latest run, which stays the latest while the guard is held.
    async fn take_turn(
        &self,
        id: &str,
    ) -> Result<(Arc<Container>, OwnedMutexGuard<()>), RuntimeError> {
        let turn = Arc::clone(&self.existing(id)?.shared.turn).lock_owned().await;
        Ok((self.existing(id)?, turn))
    }

    /// The container's latest run. None is started while the guard is held.
    async fn lock_layer(
        &self,
        id: &str,
    ) -> Result<(Arc<Container>, OwnedMutexGuard<()>), RuntimeError> {
        let lock = Arc::clone(&self.existing(id)?.shared.layer).lock_owned();
        let busy = |_| {
            interfaces::runtime_errors::refused(
                "wait for the container's files",
                "they are being copied",
            )
        };
        let lock = tokio::time::timeout(COPY_LIMIT, lock).await.map_err(busy)?;
        Ok((self.existing(id)?, lock))
    }

    /// Makes the list of containers outlive a power cut.
    fn sync_containers(&self) -> Result<(), RuntimeError> {
        let dir = self.options.data_dir.join(CONTAINERS_DIR);
        let synced = fs::File::open(&dir).and_then(|dir| dir.sync_all());
        synced.map_err(io_failed("sync the containers", &dir))
    }

    fn container(&self, id: &str) -> Option<Arc<Container>> {
        self.containers.read().unwrap_or_else(PoisonError::into_inner).get(id).cloned()
    }

    fn all_containers(&self) -> Vec<Arc<Container>> {
        let containers = self.containers.read().unwrap_or_else(PoisonError::into_inner);
        containers.values().cloned().collect()
    }

    fn has_containers(&self) -> bool {
        !self.containers.read().unwrap_or_else(PoisonError::into_inner).is_empty()
    }

    fn forget(&self, id: &str) {
        self.execs.forget(id);
        self.containers.write().unwrap_or_else(PoisonError::into_inner).remove(id);
    }

    fn image(&self, reference: &str) -> Result<StoredImage, RuntimeError> {
        self.store.find(reference)?.ok_or_else(|| RuntimeError::ImageMissing {
            reference: reference.to_owned(),
            detail: String::new(),
        })
    }

    fn container_dir(&self, id: &str) -> PathBuf {
        self.options.data_dir.join(CONTAINERS_DIR).join(id)
    }

    fn container_run_dir(&self, id: &str) -> PathBuf {
        self.options.run_dir.join(CONTAINERS_DIR).join(id)
    }

    /// Releases the volumes of a removed container: its own are removed with it, and others are
    /// unmounted when no container uses them any more.
    fn release_volumes(&self, record: &ContainerRecord) {
        for name in &record.own_volumes {
            if let Err(error) = self.volumes.remove_blocking(name, Permit::named_by_user()) {
                tracing::warn!(volume = %name, %error, "a container's own volume stays");
            }
        }
        for name in record.volumes.iter().filter(|name| self.user_of_volume(name).is_none()) {
            self.volumes.unmount(name);
        }
    }

    /// A container that has the volume.
    fn user_of_volume(&self, volume: &str) -> Option<String> {
        let all = self.all_containers();
        let has = |container: &&Arc<Container>| {
            let record = &container.record;
            record.volumes.iter().chain(&record.own_volumes).any(|name| name == volume)
        };
        all.iter().find(has).map(|container| container.record.id.clone())
    }

    /// Layers that containers and builds need even when their image is gone.
    fn held_layers(&self) -> BTreeSet<String> {
        let all = self.all_containers();
        all.iter().flat_map(|c| c.record.layers.iter().cloned()).chain(self.pins.held()).collect()
    }
}

impl Runtime for ContainerRuntime {
    async fn find_image(&self, reference: &str) -> Result<Option<ImageRecord>, RuntimeError> {
        Ok(self.inner.store.find(reference)?.map(|image| image.record()))
    }

    fn pull_image(
        &self,
        reference: &str,
        auth: Option<RegistryAuth>,
    ) -> BoxStream<Result<PullItem, RuntimeError>> {
        operate::pull_image(&self.inner, reference.to_owned(), auth)
    }

    fn load_image(
        &self,
        archive: BoxStream<std::io::Result<bytes::Bytes>>,
    ) -> BoxStream<Result<PullItem, RuntimeError>> {
        operate::load_image(&self.inner, archive)
    }

    async fn list_images(&self) -> Result<Vec<ImageRecord>, RuntimeError> {
        Ok(self.inner.store.list().iter().map(|image| image.record()).collect())
    }

    async fn remove_image(
        &self,
        reference: &str,
        force: bool,
    ) -> Result<Vec<String>, RuntimeError> {
        operate::remove_image(&self.inner, reference.to_owned(), force).await
    }

    async fn create(&self, config: &ContainerConfig) -> Result<(), RuntimeError> {
        // Until the container holds its layers nobody may sweep them.
        let kept = sweep::keep_layers(&self.inner).await;
        let (inner, config) = (Arc::clone(&self.inner), config.clone());
        blocking("create the container", move || {
            let _kept = kept;
            create::create(&inner, &config)
        })
        .await
    }

    async fn give(&self, id: &str, files: Vec<MountedDataFile>) -> Result<(), RuntimeError> {
        let container = self.container(id)?;
        if container.phase() == Phase::Created {
            *container.given.lock().unwrap_or_else(PoisonError::into_inner) = files;
        } else {
            container.replace_files(&files).await;
        }
        Ok(())
    }

    async fn health_changed(&self, id: &str, seen: Option<HealthCounts>) -> HealthCounts {
        match self.container(id) {
            Ok(container) => container.health_changed(seen).await,
            Err(_) => std::future::pending().await,
        }
    }

    async fn listens(&self, id: &str, ports: &[u16]) {
        match self.container(id) {
            Ok(container) => listen::listens(&container, ports).await,
            Err(_) => std::future::pending().await,
        }
    }

    async fn start(&self, id: &str) -> Result<(), RuntimeError> {
        operate::start(&self.inner, id, Vec::new()).await.map(drop)
    }

    async fn stop(&self, id: &str, grace: base::Millis) -> Result<(), RuntimeError> {
        operate::stop(&self.container(id)?, grace).await
    }

    async fn lease(&self, id: &str, lease: Option<interfaces::volumes::VolumeLease>) {
        self.lease_container(id, lease).await;
    }

    async fn prolong(&self, id: &str, until: base::Millis) {
        let Ok(container) = self.container(id) else { return };
        container.lease.store(until.0, Ordering::Relaxed);
        if container.phase() != Phase::Created {
            container.request(Request::Lease { until_ms: until.0 }).await;
        }
    }

    async fn wait(&self, id: &str) -> Result<ContainerState, RuntimeError> {
        loop {
            let container = self.container(id)?;
            let ended = container.wait_for(Phase::has_ended).await;
            // A run that was prepared anew before it began has no end of its own.
            if container.phase().has_ended() || !container.is_replaced() {
                return Ok(ended.state());
            }
        }
    }

    async fn observe(&self) -> Result<Vec<ContainerObservation>, RuntimeError> {
        let observe = |container: &Arc<Container>| ContainerObservation {
            id: container.record.id.clone(),
            state: container.state(),
        };
        let all = self.inner.all_containers();
        Ok(all.iter().filter(|one| one.record.standalone().is_none()).map(observe).collect())
    }

    async fn remove(&self, id: &str) -> Result<(), RuntimeError> {
        operate::remove(&self.inner, id).await
    }

    fn logs(&self, id: &str, options: LogOptions) -> BoxStream<Result<LogLine, RuntimeError>> {
        operate::logs(self.container(id), options)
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
/// For the shims that are starting a container just now.
const ADOPTION_LIMIT: Duration = Duration::from_secs(5);

/// For processes without a record to be gone.
const ORPHAN_LIMIT: Duration = Duration::from_secs(10);

/// For the last shim to be out of its group.
const RELEASE_LIMIT: Duration = Duration::from_secs(2);
const RELEASE_PERIOD: Duration = Duration::from_millis(5);

const FILTERS_DIR: &str = "seccomp";

/// For a copy into a container, or a commit of it, to end.
const COPY_LIMIT: Duration = Duration::from_secs(600);
