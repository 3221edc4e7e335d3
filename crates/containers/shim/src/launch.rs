//! Defines the launch record, which the daemon writes and the shim reads once.
//!
//! Fields may only be added, and each needs a default for records that an older daemon wrote.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use types::sandbox::{IdPool, OciRuntime};

use crate::process::ProcessIdentity;

/// Describes a container, or an exec process, that is ready to start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LaunchRecord {
    pub format: u32,
    pub id: String,
    /// Run directory of this container: lock, socket, state.
    pub run_dir: PathBuf,
    /// Path below each cgroup hierarchy's root, with a leading slash.
    pub cgroup: PathBuf,
    /// The directory of short links to the layers. The shim enters it to keep mount options short.
    pub layers_dir: PathBuf,
    /// Layers relative to `layers_dir`, lowest first.
    pub layers: Vec<String>,
    /// The compiled seccomp filter, or for another runtime its OCI form. If it is empty, every call
    /// is allowed.
    pub seccomp: PathBuf,
    /// Bit set of the capabilities the container may have.
    pub capabilities: u64,
    /// `name|uid[:group|gid]`; empty is root.
    #[serde(default)]
    pub user: String,
    /// Supplementary groups, names or numbers.
    #[serde(default)]
    pub groups: Vec<String>,
    /// Directories that the image expects. They are created if missing.
    #[serde(default)]
    pub directories: Vec<PathBuf>,
    pub log_file_bytes: u64,
    /// Zero means that no output is stored.
    pub log_files: u32,
    #[serde(flatten)]
    pub more: LaunchExtras,
}

impl LaunchRecord {
    /// Returns the cgroup that the shim moves into.
    pub(crate) fn shims_group(&self) -> Option<PathBuf> {
        let beside = || self.cgroup.parent().map(|parent| parent.join(crate::SHIMS_CGROUP));
        self.more.shims_group.clone().or_else(beside)
    }
}

/// Launch settings that shims of the first release do not know.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LaunchExtras {
    /// Keeps standard input open for clients that attach.
    #[serde(skip_serializing_if = "is_default")]
    pub stdin: bool,
    /// Metadata for each line of the log.
    #[serde(skip_serializing_if = "is_default")]
    pub log_attrs: std::collections::BTreeMap<String, String>,
    /// Runs our init as PID 1, to reap orphaned processes.
    #[serde(skip_serializing_if = "is_default")]
    pub init: bool,
    /// Files that the daemon sends before the start: see [`crate::given`].
    #[serde(skip_serializing_if = "is_default")]
    pub files: u32,
    /// Environment variables, each with the in-memory file that holds its value.
    #[serde(skip_serializing_if = "is_default")]
    pub secret_env: Vec<(String, PathBuf)>,
    #[serde(skip_serializing_if = "is_default")]
    pub volumes: Vec<VolumeSetup>,
    #[serde(skip_serializing_if = "is_default")]
    pub inner_directories: Vec<InnerDirectory>,
    #[serde(skip_serializing_if = "is_default")]
    pub images: Vec<ImageMount>,
    #[serde(skip_serializing_if = "is_default")]
    pub shared: Vec<SharedSource>,
    #[serde(skip_serializing_if = "is_default")]
    pub health: Option<HealthCheckConfig>,
    /// A client is about to attach and needs all of the output.
    #[serde(skip_serializing_if = "is_default")]
    pub hold: bool,
    /// How to stop the container when its lease expires.
    #[serde(skip_serializing_if = "is_default")]
    pub lease: Option<LeaseStop>,
    /// For an exec, the init process of the container to join.
    #[serde(skip_serializing_if = "is_default")]
    pub join: Option<ProcessIdentity>,
    /// Number of this run of a standalone container, from 1. Zero for a task's, which runs once.
    #[serde(skip_serializing_if = "is_default")]
    pub run: u64,
    /// The container is not used after a reboot, so neither its layer nor its records are synced.
    #[serde(skip_serializing_if = "is_default")]
    pub volatile: bool,
    /// The shim's own cgroup. `None` means next to the container's.
    #[serde(skip_serializing_if = "is_default")]
    pub shims_group: Option<PathBuf>,
    /// The init processes of the containers whose namespaces the configuration refers to by PID.
    #[serde(skip_serializing_if = "is_default")]
    pub donors: Vec<ProcessIdentity>,
    /// The init process of the container whose `/dev/shm` is mounted at [`crate::files::SHM`].
    #[serde(skip_serializing_if = "is_default")]
    pub shm_of: Option<ProcessIdentity>,
    /// The container gets a user namespace with IDs from this pool.
    #[serde(skip_serializing_if = "is_default")]
    pub userns: Option<IdPool>,
    /// The program that starts the process instead of the built-in executor.
    #[serde(skip_serializing_if = "is_default")]
    pub runtime: Option<OciRuntime>,
}

/// A volume that needs preparation before it is mounted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeSetup {
    /// The volume's data directory.
    pub path: PathBuf,
    /// If the volume is empty, it is filled with the image's files at `target`.
    pub fill: bool,
    pub target: PathBuf,
    /// Only this subdirectory is mounted, through `at`.
    #[serde(skip_serializing_if = "is_default")]
    pub subpath: PathBuf,
    #[serde(skip_serializing_if = "is_default")]
    pub at: PathBuf,
}

/// A `VOLUME` of the image that is just a directory in one of the user's mounts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InnerDirectory {
    /// The mount's source on the host, and the part of it that is mounted.
    pub source: PathBuf,
    pub subpath: PathBuf,
    /// The directory's path in the mount, and in the container.
    pub below: PathBuf,
    pub target: PathBuf,
}

/// An image whose layers are mounted at `at`, so that the container can see it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageMount {
    pub layers: Vec<String>,
    pub at: PathBuf,
    #[serde(default, skip_serializing_if = "is_default")]
    pub subpath: PathBuf,
    /// The subpath is resolved as a container of this image would resolve it, as build steps need.
    /// Otherwise an absolute symlink is an error.
    #[serde(default, skip_serializing_if = "is_default")]
    pub follows_absolute_links: bool,
}

/// A host directory with shared propagation: mounts made on either side appear on the other.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedSource {
    pub source: PathBuf,
    /// The path that the container's configuration uses as the mount source.
    pub at: PathBuf,
}

/// How to stop a container whose lease from the managers has expired.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseStop {
    pub signal: i32,
    pub grace_ms: u64,
}

/// The container's health check, with Docker's defaults filled in.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthCheckConfig {
    pub args: Vec<String>,
    pub interval_ms: u64,
    pub timeout_ms: u64,
    pub retries: u32,
    pub start_period_ms: u64,
    /// Between checks within the start period, before the first success.
    pub start_interval_ms: u64,
}

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
