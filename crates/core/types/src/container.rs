//! The container spec of a service, in Docker's JSON form. Empty fields mean what they mean in
//! Docker.

use std::collections::BTreeMap;

use base::{Millis, Nanos};
use serde::{Deserialize, Serialize};

use crate::json::{self, is_default};
use crate::{DeviceRequest, Fault, Labels, SecretOrConfigId, limits, parse_size};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerSpec {
    pub image: String,
    #[serde(skip_serializing_if = "is_default")]
    pub labels: Labels,
    /// Replaces the image's entrypoint when not empty.
    #[serde(skip_serializing_if = "is_default")]
    pub command: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub args: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub hostname: String,
    #[serde(skip_serializing_if = "is_default")]
    pub env: Vec<String>,
    #[serde(rename = "Dir", skip_serializing_if = "is_default")]
    pub workdir: String,
    #[serde(skip_serializing_if = "is_default")]
    pub user: String,
    /// Further groups, names or numbers.
    #[serde(skip_serializing_if = "is_default")]
    pub groups: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub read_only: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub stop_signal: String,
    /// `None`: [`limits::STOP_GRACE_DEFAULT`].
    #[serde(
        rename = "StopGracePeriod",
        with = "json::nanos_given",
        skip_serializing_if = "Option::is_none"
    )]
    pub stop_grace: Option<Millis>,
    #[serde(rename = "CapabilityAdd", skip_serializing_if = "is_default")]
    pub cap_add: Vec<String>,
    #[serde(rename = "CapabilityDrop", skip_serializing_if = "is_default")]
    pub cap_drop: Vec<String>,
    #[serde(rename = "TTY", skip_serializing_if = "is_default")]
    pub tty: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub open_stdin: bool,
    /// Runs a small init process that reaps zombies.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub init: Option<bool>,
    #[serde(skip_serializing_if = "is_default")]
    pub mounts: Vec<Mount>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub healthcheck: Option<Healthcheck>,
    /// `name:address`, in the order in which they were written.
    #[serde(with = "json::hosts", skip_serializing_if = "is_default")]
    pub hosts: Vec<String>,
    #[serde(rename = "DNSConfig", skip_serializing_if = "Option::is_none")]
    pub dns: Option<DnsConfig>,
    #[serde(with = "json::secrets", skip_serializing_if = "is_default")]
    pub secrets: Vec<FileReference>,
    #[serde(with = "json::configs", skip_serializing_if = "is_default")]
    pub configs: Vec<FileReference>,
    #[serde(skip_serializing_if = "is_default")]
    pub sysctls: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "is_default")]
    pub ulimits: Vec<Ulimit>,
    #[serde(skip_serializing_if = "is_default")]
    pub oom_score_adj: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub privileges: Option<Privileges>,
    #[serde(skip_serializing_if = "is_default")]
    pub isolation: String,
    /// Options of `docker run` that Docker's services never got.
    #[serde(rename = "HostConfig", skip_serializing_if = "is_default")]
    pub host: HostOptions,
    /// Never shown.
    #[serde(skip)]
    pub registry_auth: RedactedString,
}

impl ContainerSpec {
    /// Secrets and configs.
    pub fn files(&self) -> impl Iterator<Item = &FileReference> {
        self.secrets.iter().chain(&self.configs)
    }

    #[must_use]
    pub fn stop_grace(&self) -> Millis {
        self.stop_grace.unwrap_or(limits::STOP_GRACE_DEFAULT)
    }

    /// How long after its node is marked as down a task has certainly stopped. `None` without
    /// `--isolation-stop`. The extra 5% allow for clocks that run at different speeds.
    #[must_use]
    pub fn isolation_wait(&self) -> Option<Millis> {
        let timeout = self.isolation_stop()?;
        Some(Millis(timeout.0 + timeout.0 / 20 + self.stop_grace().0))
    }
}

/// A string that is never printed.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RedactedString(pub String);

impl std::fmt::Debug for RedactedString {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.0.is_empty() { "none" } else { "redacted" })
    }
}

/// A mount in a container's file system.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Mount {
    #[serde(rename = "Type")]
    pub kind: MountKind,
    /// A host path or a volume name. If empty, the task gets an anonymous volume.
    #[serde(skip_serializing_if = "is_default")]
    pub source: String,
    #[serde(skip_serializing_if = "is_default")]
    pub target: String,
    #[serde(skip_serializing_if = "is_default")]
    pub read_only: bool,
    /// For Docker Desktop. As in Docker, it is stored but has no effect.
    #[serde(skip_serializing_if = "is_default")]
    pub consistency: String,
    #[serde(rename = "BindOptions", skip_serializing_if = "Option::is_none")]
    pub bind: Option<BindOptions>,
    #[serde(rename = "VolumeOptions", skip_serializing_if = "Option::is_none")]
    pub volume: Option<VolumeOptions>,
    #[serde(rename = "ImageOptions", skip_serializing_if = "Option::is_none")]
    pub image: Option<ImageOptions>,
    #[serde(rename = "TmpfsOptions", skip_serializing_if = "Option::is_none")]
    pub tmpfs: Option<TmpfsOptions>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MountKind {
    Bind = 1,
    #[default]
    Volume = 2,
    Tmpfs = 3,
    Image = 4,
    /// A volume of a CSI driver.
    Cluster = 5,
}

impl MountKind {
    pub const ALL: [Self; 5] = [Self::Bind, Self::Volume, Self::Tmpfs, Self::Image, Self::Cluster];

    /// Docker's name for it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Bind => "bind",
            Self::Volume => "volume",
            Self::Tmpfs => "tmpfs",
            Self::Image => "image",
            Self::Cluster => "cluster",
        }
    }

    /// An empty name selects Docker's default.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        let name = if name.is_empty() { "volume" } else { name };
        Self::ALL.into_iter().find(|kind| kind.name() == name)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BindOptions {
    /// `rprivate`, the default, `private`, `rshared`, `shared`, `rslave` or `slave`.
    #[serde(skip_serializing_if = "is_default")]
    pub propagation: String,
    /// Leaves out the mounts below the source.
    #[serde(skip_serializing_if = "is_default")]
    pub non_recursive: bool,
    /// Make the source when the node does not have it.
    #[serde(skip_serializing_if = "is_default")]
    pub create_mountpoint: bool,
    /// For a read-only mount: mounts below the source stay writable.
    #[serde(skip_serializing_if = "is_default")]
    pub read_only_non_recursive: bool,
    /// For a read-only mount: fails if the kernel can't make the mounts below it read-only too.
    #[serde(skip_serializing_if = "is_default")]
    pub read_only_force_recursive: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeOptions {
    /// Doesn't copy the image's files into an empty volume.
    #[serde(skip_serializing_if = "is_default")]
    pub no_copy: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub labels: Labels,
    #[serde(rename = "DriverConfig", skip_serializing_if = "Option::is_none")]
    pub driver: Option<VolumeDriver>,
    /// Mounts only this directory of the volume.
    #[serde(skip_serializing_if = "is_default")]
    pub subpath: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeDriver {
    #[serde(skip_serializing_if = "is_default")]
    pub name: String,
    #[serde(skip_serializing_if = "is_default")]
    pub options: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageOptions {
    #[serde(skip_serializing_if = "is_default")]
    pub subpath: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TmpfsOptions {
    /// Zero: half of the node's memory.
    #[serde(skip_serializing_if = "is_default")]
    pub size_bytes: u64,
    /// Zero: 1777.
    #[serde(skip_serializing_if = "is_default")]
    pub mode: u32,
    /// Words such as `noexec`, and pairs.
    #[serde(skip_serializing_if = "is_default")]
    pub options: Vec<Vec<String>>,
}

/// How to check whether a container is healthy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Healthcheck {
    /// `NONE`, `CMD` with a command, or `CMD-SHELL` with a shell line. If empty, the image's check
    /// applies.
    #[serde(skip_serializing_if = "is_default")]
    pub test: Vec<String>,
    #[serde(with = "json::short_nanos", skip_serializing_if = "is_default")]
    pub interval: Nanos,
    #[serde(with = "json::short_nanos", skip_serializing_if = "is_default")]
    pub timeout: Nanos,
    /// Failures in a row that make it unhealthy.
    #[serde(skip_serializing_if = "is_default")]
    pub retries: u64,
    /// Failures do not count before the first success or this time.
    #[serde(with = "json::short_nanos", skip_serializing_if = "is_default")]
    pub start_period: Nanos,
    #[serde(with = "json::short_nanos", skip_serializing_if = "is_default")]
    pub start_interval: Nanos,
}

impl Healthcheck {
    /// All its durations.
    pub fn durations(&mut self) -> [&mut Nanos; 4] {
        [&mut self.interval, &mut self.timeout, &mut self.start_period, &mut self.start_interval]
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DnsConfig {
    #[serde(skip_serializing_if = "is_default")]
    pub nameservers: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub search: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub options: Vec<String>,
}

/// A secret or config given to a task as a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileReference {
    pub id: SecretOrConfigId,
    pub name: String,
    /// A path, or a name below `/run/secrets` for a secret and below `/` for a config.
    pub target: String,
    pub uid: String,
    pub gid: String,
    pub mode: u32,
    /// Whether new content is written into running containers. Otherwise their tasks are replaced.
    pub in_place: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Ulimit {
    pub name: String,
    pub soft: i64,
    pub hard: i64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "json::Privileges", into = "json::Privileges")]
pub struct Privileges {
    pub selinux: Selinux,
    /// `default` or nothing, `unconfined` or `custom`.
    pub seccomp_mode: String,
    /// In Docker's JSON.
    pub seccomp_profile: Vec<u8>,
    /// `default` or nothing, `disabled`; or `custom`, which Docker's services do not have.
    pub apparmor_mode: String,
    pub apparmor_profile: String,
    pub no_new_privileges: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Selinux {
    #[serde(skip_serializing_if = "is_default")]
    pub disable: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub user: String,
    #[serde(skip_serializing_if = "is_default")]
    pub role: String,
    #[serde(rename = "Type", skip_serializing_if = "is_default")]
    pub kind: String,
    #[serde(skip_serializing_if = "is_default")]
    pub level: String,
}

/// The names are those of Docker's `HostConfig`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HostOptions {
    #[serde(skip_serializing_if = "is_default")]
    pub privileged: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub devices: Vec<DeviceMapping>,
    /// Such as `c 10:200 rwm`.
    #[serde(skip_serializing_if = "is_default")]
    pub device_cgroup_rules: Vec<String>,
    /// Devices by the names of the Container Device Interface, such as `nvidia.com/gpu=all`.
    #[serde(skip_serializing_if = "is_default")]
    pub device_requests: Vec<DeviceRequest>,
    /// Bytes of `/dev/shm`; zero: 64 MiB.
    #[serde(skip_serializing_if = "is_default")]
    pub shm_size: u64,
    /// `host`, or nothing for processes of the container's own.
    #[serde(skip_serializing_if = "is_default")]
    pub pid_mode: String,
    /// `host`, `private`, `none` or nothing.
    #[serde(skip_serializing_if = "is_default")]
    pub ipc_mode: String,
    #[serde(rename = "UTSMode", skip_serializing_if = "is_default")]
    pub uts_mode: String,
    #[serde(skip_serializing_if = "is_default")]
    pub cpuset_cpus: String,
    #[serde(skip_serializing_if = "is_default")]
    pub cpuset_mems: String,
    /// The relative CPU weight under contention. Zero means 1024.
    #[serde(skip_serializing_if = "is_default")]
    pub cpu_shares: u64,
    /// `size`: bytes that the container may write to its own layer.
    #[serde(skip_serializing_if = "is_default")]
    pub storage_opt: BTreeMap<String, String>,
}

impl HostOptions {
    /// The size limit of the container's writable layer, if any. Fails if the option is not a size.
    pub fn layer_size(&self) -> Result<Option<u64>, Fault> {
        let Some(text) = self.storage_opt.get("size") else { return Ok(None) };
        match parse_size(text) {
            Some(bytes) if bytes >= limits::LAYER_BYTES_MIN => Ok(Some(bytes)),
            _ => {
                let message = format!("size `{text}`: use at least 1M, such as 10G");
                Err(Fault::invalid("--storage-opt", message))
            }
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DeviceMapping {
    pub path_on_host: String,
    pub path_in_container: String,
    /// A combination of `r`, `w` and `m`.
    pub cgroup_permissions: String,
}
