//! Defines the launch record, which the daemon writes and the shim reads once.
//!
//! Fields may only be added, and each needs a default for records that an older daemon wrote.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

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
    /// Where the short links to the layers are; the shim goes there to keep the mount data short.
    pub layers_dir: PathBuf,
    /// Layers relative to `layers_dir`, lowest first.
    pub layers: Vec<String>,
    /// Compiled system call filter; none: every call is allowed.
    pub seccomp: PathBuf,
    /// Bit set of the capabilities the container may have.
    pub capabilities: u64,
    /// `name|uid[:group|gid]`; empty is root.
    #[serde(default)]
    pub user: String,
    /// Supplementary groups, names or numbers.
    #[serde(default)]
    pub groups: Vec<String>,
    /// Directories that the image's program expects, made where they are missing.
    #[serde(default)]
    pub directories: Vec<PathBuf>,
    pub log_file_bytes: u64,
    /// None: nothing is kept of the output.
    pub log_files: u32,
    #[serde(flatten)]
    pub more: LaunchExtras,
}

/// Launch settings that shims of the first release do not know.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LaunchExtras {
    /// The program's standard input stays open for whoever attaches.
    #[serde(skip_serializing_if = "is_default")]
    pub stdin: bool,
    /// A process of ours is the first one, and reaps what the program leaves behind.
    #[serde(skip_serializing_if = "is_default")]
    pub init: bool,
    /// Files that the daemon sends before the start: see [`crate::given`].
    #[serde(skip_serializing_if = "is_default")]
    pub files: u32,
    #[serde(skip_serializing_if = "is_default")]
    pub volumes: Vec<VolumeSetup>,
    #[serde(skip_serializing_if = "is_default")]
    pub images: Vec<ImageMount>,
    #[serde(skip_serializing_if = "is_default")]
    pub shared: Vec<SharedSource>,
    #[serde(skip_serializing_if = "is_default")]
    pub health: Option<HealthCheckConfig>,
    /// Somebody attaches at once and wants all that the program writes.
    #[serde(skip_serializing_if = "is_default")]
    pub hold: bool,
    /// It must not run for longer than it is allowed to.
    #[serde(skip_serializing_if = "is_default")]
    pub lease: Option<LeaseStop>,
    /// The first process of the container that a program joins.
    #[serde(skip_serializing_if = "is_default")]
    pub join: Option<ProcessIdentity>,
    /// Number of this run of a standalone container, from 1. Zero for a task's, which runs once.
    #[serde(skip_serializing_if = "is_default")]
    pub run: u64,
    /// Nothing of it is used after a reboot, so neither its layer nor its records are synced.
    #[serde(skip_serializing_if = "is_default")]
    pub volatile: bool,
    /// Group of the shim itself. `None`: beside the container's.
    #[serde(skip_serializing_if = "is_default")]
    pub shims_group: Option<PathBuf>,
    /// First processes of the containers whose namespaces the configuration names by their pids.
    #[serde(skip_serializing_if = "is_default")]
    pub donors: Vec<ProcessIdentity>,
    /// First process of the container whose `/dev/shm` is mounted at [`crate::files::SHM`].
    #[serde(skip_serializing_if = "is_default")]
    pub shm_of: Option<ProcessIdentity>,
}

/// A volume that needs preparation before it is mounted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeSetup {
    /// Where its content is.
    pub path: PathBuf,
    /// Empty, it gets what the image has at `target`.
    pub fill: bool,
    pub target: PathBuf,
    /// Only this folder is mounted, by way of `at`.
    #[serde(skip_serializing_if = "is_default")]
    pub subpath: PathBuf,
    #[serde(skip_serializing_if = "is_default")]
    pub at: PathBuf,
}

/// An image whose layers are mounted at `at`, so that the container can see it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageMount {
    pub layers: Vec<String>,
    pub at: PathBuf,
    #[serde(default, skip_serializing_if = "is_default")]
    pub subpath: PathBuf,
}

/// A host directory with shared propagation: mounts made on either side appear on the other.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedSource {
    pub source: PathBuf,
    /// Where the container's configuration finds it.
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
