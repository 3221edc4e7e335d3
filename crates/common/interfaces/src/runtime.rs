//! The interface through which the agent manages the containers, images and logs of its node.
//!
//! Every call is idempotent per container ID, so an agent that has restarted can simply repeat it.

mod logs;

use std::future::Future;
use std::net::IpAddr;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;

use base::{Millis, Timestamp};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE, URL_SAFE_NO_PAD};
use futures::Stream;
pub use lifecycle::Health;
use types::slot_data::DirectoryId;
use types::writable_data::{Claim, Conflict, DataName, StartingWriter, UnknownWriter};
use types::{ContainerSpec, Labels, LogDriver, SensitiveBytes, TaskId, TaskResources};

use crate::volumes::VolumeLease;

pub use self::logs::{FormerTask, FormerTasks, LogLine, LogOptions, LogStream};

/// Everything needed to create one container. Names, units and defaults are Docker's.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ContainerConfig {
    /// Identity of the container: the task's id in text form. Unique on the node.
    pub id: String,
    /// Human name, e.g. `web.1.<task id>`.
    pub name: String,
    /// Spec that the user wants, with templates filled in. Its image is one that this node has.
    pub spec: ContainerSpec,
    pub resources: TaskResources,
    /// All of the container's labels, those of the spec included.
    pub labels: Labels,
    /// Default variables, which the spec's override.
    pub env: Vec<String>,
    /// Network namespace to join, e.g. `/run/shoal/netns/<id>`; made and removed by the agent.
    pub netns: PathBuf,
    /// Lines for `/etc/hosts` after those of the loopback.
    pub hosts: Vec<(IpAddr, String)>,
    /// `/etc/resolv.conf`; `None`: the host's, without its loopback resolvers.
    pub resolv_conf: Option<String>,
    /// Size of one log file and how many are kept, the current one included; none: no logs.
    pub log_file_bytes: u64,
    pub log_files: u32,
    /// Selects the lines' metadata, and may send them to another program too.
    pub log_driver: Option<LogDriver>,
    /// The task's restart policy never replaces it.
    pub runs_once: bool,
    /// The revision of the task's service.
    pub revision: u64,
    /// The targets at which the task's slot has data, in their shortest form.
    pub data_targets: Vec<PathBuf>,
}

/// A secret or config as a file that only one container can see.
#[derive(Clone, PartialEq, Eq)]
pub struct MountedSecretOrConfig {
    /// Its index among the spec's secrets, followed by its configs.
    pub number: u32,
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
    pub content: Arc<SensitiveBytes>,
}

impl std::fmt::Debug for MountedSecretOrConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}", self.content)
    }
}

/// The results of a container's health checks so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HealthCounts {
    pub consecutive_failures: u32,
    pub ever_succeeded: bool,
    /// This many consecutive failures make it unhealthy.
    pub retries: u32,
}

impl HealthCounts {
    #[must_use]
    pub fn health(&self) -> Health {
        lifecycle::health_from_checks(self.consecutive_failures, self.ever_succeeded, self.retries)
    }
}

/// The lifecycle state of a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ContainerState {
    /// The root file system and configuration exist, but no process yet.
    Created,
    Running {
        pid: u32,
        started_at: Timestamp,
        /// `None` if it has no health check.
        health: Option<HealthCounts>,
    },
    Exited(ContainerExit),
    /// The shim vanished without leaving an exit record (killed, or the machine went down).
    Lost,
}

/// How a container exited.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerExit {
    /// Exit code; 128 + n when ended by signal n.
    pub code: i32,
    /// The OOM killer killed a process of this container.
    pub oom: bool,
    pub at: Timestamp,
}

/// One container as observed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerObservation {
    pub id: String,
    pub state: ContainerState,
}

/// What a task's container records about its task, in case the node loses the task's own record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskDescription {
    pub service: types::ServiceId,
    pub service_name: String,
    /// `None` if release 0.5 created the container.
    pub stop_grace: Option<Millis>,
}

/// An anonymous volume that has the data which was meant for one of a task's own mounts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotVolume {
    pub target: String,
    pub name: String,
}

/// An image that this node has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageRecord {
    /// `sha256:…` of the configuration: Docker's image id.
    pub id: String,
    /// References with tag, normalised (`docker.io/library/nginx:latest`).
    pub references: Vec<String>,
    /// `repository@sha256:…` of the manifest, when it came from a registry.
    pub digests: Vec<String>,
    pub architecture: String,
    pub os: String,
    pub size_bytes: u64,
    pub created: Option<Timestamp>,
    /// Exposed ports, entrypoint, command and the like, as in the image's configuration (JSON).
    pub config_json: String,
}

/// Progress of a pull or load, in bytes; `total` is zero while unknown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageProgress {
    /// Short digest of the layer or a word such as `manifest`.
    pub id: String,
    /// Docker's status text, such as `Downloading`, `Extracting` or `Pull complete`.
    pub status: String,
    pub current: u64,
    pub total: u64,
}

/// Credentials for a registry, redacted when printed.
#[derive(Clone, PartialEq, Eq)]
pub enum RegistryAuth {
    Password {
        username: String,
        password: String,
    },
    /// Refresh token (OAuth 2) that the registry's token server exchanges for tokens of one image.
    IdentityToken(String),
    /// Token that the registry takes itself.
    RegistryToken(String),
}

impl RegistryAuth {
    /// Decodes the base64 credentials that Docker's clients send. As in Docker, unreadable
    /// credentials count as none.
    #[must_use]
    pub fn from_header(header: &[u8]) -> Option<Self> {
        let bytes = [URL_SAFE, URL_SAFE_NO_PAD, STANDARD]
            .iter()
            .find_map(|form| form.decode(header).ok())?;
        Self::from_json(&bytes)
    }

    /// Parses decoded credentials. docker-py writes keys in any case, and bollard sends nulls.
    #[must_use]
    pub fn from_json(json: &[u8]) -> Option<Self> {
        let login: serde_json::Map<_, _> = serde_json::from_slice(json).ok()?;
        let field = |name| {
            let mut named = login.iter().filter(|(key, _)| key.eq_ignore_ascii_case(name));
            named.find_map(|(_, value)| value.as_str()).unwrap_or_default().to_owned()
        };
        let [username, password, identitytoken, registrytoken] =
            ["username", "password", "identitytoken", "registrytoken"].map(field);
        match () {
            () if !registrytoken.is_empty() => Some(Self::RegistryToken(registrytoken)),
            () if !identitytoken.is_empty() => Some(Self::IdentityToken(identitytoken)),
            () => (!username.is_empty()).then_some(Self::Password { username, password }),
        }
    }
}

impl std::fmt::Debug for RegistryAuth {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RegistryAuth(redacted)")
    }
}

/// Why a runtime operation failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RuntimeError {
    /// Load it (`shoal image load`), pull it, or correct the reference.
    #[error("no such image: {reference}{detail}")]
    ImageMissing { reference: String, detail: String },
    /// The registry wants a login. It doesn't reveal whether it has the image.
    #[error("no such image: {reference}{detail}")]
    ImageDenied { reference: String, detail: String },
    /// Correct the named field of the container's configuration.
    #[error("{field}: {problem}")]
    Invalid { field: &'static str, problem: String },
    /// The container does not exist on this node.
    #[error("no such container: {id}")]
    NoContainer { id: String },
    #[error("no such container: exec instance {id}")]
    NoExec { id: String },
    #[error("get {name}: no such volume")]
    NoVolume { name: String },
    /// The container exists, but this path in it does not.
    #[error("no such container: path {path} in container {container}")]
    NoFile { path: String, container: String },
    /// The program could not be executed; `code` is Docker's 126 or 127.
    #[error("{message}")]
    NotExecutable { message: String, code: i32 },
    /// The disk is full; free space below `path`.
    #[error("no space left in {path}")]
    NoSpace { path: PathBuf },
    /// Another container writes to the same data.
    #[error("{0}")]
    DataHeld(Box<DataHolder>),
    /// Like `Failed`, with a cause that callers act on.
    #[error("{step}: {problem}")]
    Classified { step: &'static str, problem: String, cause: StepCause },
    /// Anything else: the text says which step failed on what. Trying again may help.
    #[error("{step}: {problem}")]
    Failed { step: &'static str, problem: String },
}

/// How the runtime learns of writers on other nodes, before it starts a standalone container.
pub trait RemoteHolders: Send + Sync {
    /// Returns a holder of the container's data. If there is none, no task on another node starts
    /// on that data any more. Fails if the node is in a cluster, but can't reach its leader.
    fn find_holder<'a>(
        &'a self,
        writers: &'a [StartingWriter],
    ) -> futures::future::BoxFuture<'a, Result<Option<DataHolder>, types::Fault>>;
}

/// A container that keeps another one from starting, because both would write to the same data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataHolder {
    pub data: DataName,
    /// The holder's name.
    pub name: String,
    pub conflict: Conflict,
}

impl std::fmt::Display for DataHolder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { data, name, conflict } = self;
        match conflict {
            Conflict::Leaving => {
                write!(f, "{data} is held by container {name} until it has exited")
            }
            Conflict::Undeclared => write!(
                f,
                "{data} is held by container {name}: remove that or its service, or share the \
                 data with the label {}=true",
                types::labels::SHARED_DATA
            ),
        }
    }
}

/// Why a step of a runtime operation failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StepCause {
    DiskFull,
    /// A web server doesn't have the file.
    DownloadMissing,
    /// A registry has rejected the credentials.
    LoginRejected,
    /// A task's image can't be fetched, although it may exist.
    PullFailed,
    InvalidUser,
    InvalidMount,
    /// A task would not find its slot's data.
    WithoutData,
}

/// One effect of removing an image. It is displayed as the line that Docker prints.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ImageRemoval {
    Untagged(String),
    Deleted(String),
}

impl ImageRemoval {
    /// The name that was removed, in its familiar form.
    #[must_use]
    pub fn untagged(&self) -> Option<&str> {
        if let Self::Untagged(name) = self { Some(name) } else { None }
    }

    /// The ID of the image that was deleted.
    #[must_use]
    pub fn deleted(&self) -> Option<&str> {
        if let Self::Deleted(id) = self { Some(id) } else { None }
    }
}

impl std::fmt::Display for ImageRemoval {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Untagged(name) => write!(f, "Untagged: {name}"),
            Self::Deleted(id) => write!(f, "Deleted: {id}"),
        }
    }
}

/// What a container has done with a host directory that it mounts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DirectoryUse {
    /// See [`ContainerBackend::identify_directory`].
    NoData,
    Unchanged,
    Written(DirectoryId),
}

/// A boxed stream, for streamed results.
pub type BoxStream<T> = Pin<Box<dyn Stream<Item = T> + Send>>;

/// The containers and images of one node. Calls may run concurrently, even for the same container.
/// A pull may take 30 minutes but may not stall for more than one; every other call returns within
/// a minute.
pub trait ContainerBackend: Send + Sync + 'static {
    /// Finds `reference` (name, name@digest or image id) among the images of this node.
    fn find_image(
        &self,
        reference: &str,
    ) -> impl Future<Output = Result<Option<ImageRecord>, RuntimeError>> + Send;

    /// Pulls `reference` for this node's platform; the last item is the record or the error.
    fn pull_image(
        &self,
        reference: &str,
        auth: Option<RegistryAuth>,
    ) -> BoxStream<Result<PullItem, RuntimeError>>;

    /// Loads a `docker save` or OCI archive, compressed or not, given in chunks.
    /// An archive may hold several images: there is a record for each, at the end.
    fn load_image(
        &self,
        archive: BoxStream<std::io::Result<bytes::Bytes>>,
    ) -> BoxStream<Result<PullItem, RuntimeError>>;

    fn list_images(&self) -> impl Future<Output = Result<Vec<ImageRecord>, RuntimeError>> + Send;

    /// Removes a reference, and the image with its last one; refused while a container uses it,
    /// unless `force`.
    fn remove_image(
        &self,
        reference: &str,
        force: bool,
    ) -> impl Future<Output = Result<Vec<ImageRemoval>, RuntimeError>> + Send;

    /// `true` if a container can bind-mount this path without creating it.
    fn has_bind_source(&self, _source: &str) -> impl Future<Output = bool> + Send {
        std::future::ready(true)
    }

    /// `true` if the path exists, and is a file or a socket rather than a directory.
    fn is_file_source(&self, _source: &str) -> impl Future<Output = bool> + Send {
        std::future::ready(false)
    }

    /// `None` if the path is no directory that could be a slot's data: it is missing, a file, on a
    /// share, or one of Shoal's or Docker's own.
    fn identify_directory(
        &self,
        _path: &str,
    ) -> impl Future<Output = Result<Option<DirectoryId>, RuntimeError>> + Send {
        std::future::ready(Ok(None))
    }

    /// Looks for writes to a host directory by a container that has run. `mount_points` are those
    /// of its other mounts, relative to the directory.
    fn examine_directory(
        &self,
        _id: &str,
        _path: &str,
        _mount_points: Vec<PathBuf>,
    ) -> impl Future<Output = Result<DirectoryUse, RuntimeError>> + Send {
        std::future::ready(Ok(DirectoryUse::NoData))
    }

    /// Sets a task's claim to its writable data, until its container is removed. The container
    /// needn't exist yet.
    fn set_claim(&self, _id: &str, _claim: Claim) {}

    /// Says that the container is going to be stopped, so that others wait for its data.
    fn mark_leaving(&self, _id: &str) {}

    /// After a start has failed with [`RuntimeError::DataHeld`], waits until that error is out of
    /// date.
    fn wait_for_holder(&self, _id: &str, _holder: &DataHolder) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }

    /// Returns the container's anonymous volumes that the next task of its slot gets too.
    fn slot_volumes(&self, _id: &str) -> impl Future<Output = Vec<SlotVolume>> + Send {
        std::future::ready(Vec::new())
    }

    /// Waits until [`Self::slot_volumes`] differs from `known`, and returns it.
    fn wait_for_slot_volumes(
        &self,
        _id: &str,
        _known: &[SlotVolume],
    ) -> impl Future<Output = Vec<SlotVolume>> + Send {
        std::future::pending()
    }

    /// `true` if a slot's anonymous volume is missing, and wasn't removed on purpose.
    fn is_slot_volume_lost(&self, _name: &str) -> bool {
        false
    }

    /// Keeps the service's next task from getting these volumes. They then expire like any other.
    fn leave_slot_volumes(&self, _service: &str, _names: &[&str]) {}

    /// The holders of writable data, without the tasks for which `is_known` returns `true`.
    fn unknown_writers(&self, is_known: &dyn Fn(TaskId) -> bool) -> Vec<UnknownWriter>;

    /// Signals when [`Self::unknown_writers`] may have changed.
    fn watch_writers(&self) -> tokio::sync::watch::Receiver<()>;

    /// Prepares the container; does nothing when it is there already.
    fn create(
        &self,
        config: &ContainerConfig,
    ) -> impl Future<Output = Result<(), RuntimeError>> + Send;

    /// Fails if a created container has a user or a mount that would make its start fail.
    fn check(&self, _id: &str) -> impl Future<Output = Result<(), RuntimeError>> + Send {
        std::future::ready(Ok(()))
    }

    /// Provides a container's secrets and configs: all of them before it starts, or replacements
    /// while it runs.
    fn set_secrets_and_configs(
        &self,
        id: &str,
        files: Vec<MountedSecretOrConfig>,
    ) -> impl Future<Output = Result<(), RuntimeError>> + Send;

    /// Waits until the health check results differ from `seen`. Never returns if the container has
    /// no health check or is not running.
    fn wait_for_health_change(
        &self,
        id: &str,
        seen: Option<HealthCounts>,
    ) -> impl Future<Output = HealthCounts> + Send;

    /// The exit code and output of the container's last health check, if there has been one.
    fn last_health_check(&self, _id: &str) -> Option<(i32, String)> {
        None
    }

    /// Returns `None` if there is no such container, or it doesn't name a service.
    fn describe_task(&self, _id: &str) -> Option<TaskDescription> {
        None
    }

    /// Returns `true` if such a container's connections may bypass the sockets of its network
    /// namespace, as they do under gVisor or in nested containers.
    fn may_hide_sockets(&self, _spec: &ContainerSpec) -> bool {
        false
    }

    /// Waits until one of these TCP ports has a listener in the container's network namespace, and
    /// returns those that have none yet. Never returns if the container is not running.
    fn wait_until_listening(
        &self,
        id: &str,
        ports: &[u16],
    ) -> impl Future<Output = Vec<u16>> + Send;

    /// Starts a created container and returns once its program has been executed.
    /// A container that runs or has ended is left alone.
    fn start(&self, id: &str) -> impl Future<Output = Result<(), RuntimeError>> + Send;

    /// Sends the stop signal, waits up to `grace`, then kills every process of the container.
    /// Returns when it has ended; a container that is not running is left alone.
    fn stop(
        &self,
        id: &str,
        grace: Millis,
    ) -> impl Future<Output = Result<(), RuntimeError>> + Send;

    /// Allows a container that must not run without managers to start, or keep running, until
    /// `until` on `Clock::monotonic`. Has no effect on other containers.
    fn extend_isolation_deadline(&self, id: &str, until: Millis)
    -> impl Future<Output = ()> + Send;

    /// Sets or lifts the deadlines of a container with replicated volumes. They are enforced even
    /// while the daemon is down, and are independent of [`Self::extend_isolation_deadline`].
    fn set_volume_lease(
        &self,
        id: &str,
        lease: Option<VolumeLease>,
    ) -> impl Future<Output = ()> + Send;

    /// Waits until the container has exited or is `Lost`.
    fn wait(&self, id: &str) -> impl Future<Output = Result<ContainerState, RuntimeError>> + Send;

    /// Every container of this daemon instance, from what is on disk and running now.
    fn observe(
        &self,
    ) -> impl Future<Output = Result<Vec<ContainerObservation>, RuntimeError>> + Send;

    /// Kills what still runs and removes its processes, mounts, cgroups and files. A task's log is
    /// retained. A container that is not there is not an error.
    fn remove(&self, id: &str) -> impl Future<Output = Result<(), RuntimeError>> + Send;

    /// Lines of a container's output, oldest first, while its files are there.
    fn logs(&self, id: &str, options: LogOptions) -> BoxStream<Result<LogLine, RuntimeError>>;

    /// The retained lines, task by task. For `tail`, all tasks of a service count as one log.
    fn former_logs(
        &self,
        tasks: FormerTasks,
        options: LogOptions,
    ) -> BoxStream<Result<(FormerTask, LogLine), RuntimeError>>;
}

/// One item of a pull or a load.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PullItem {
    Progress(ImageProgress),
    Done(ImageRecord),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_from_each_client_are_parsed() {
        let json = r#"{"Username":"a","PASSWORD":"??????","identitytoken":null}"#;
        let login = RegistryAuth::Password { username: "a".into(), password: "??????".into() };
        for form in [URL_SAFE, URL_SAFE_NO_PAD, STANDARD] {
            assert_eq!(
                RegistryAuth::from_header(form.encode(json).as_bytes()),
                Some(login.clone())
            );
        }
    }
}
