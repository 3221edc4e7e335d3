//! Detects which resource limits and security features this host supports.
//!
//! Detection runs once. It uses a temporary cgroup, which is removed again.

use std::fs;
use std::path::{Path, PathBuf};

use shim::oci::Resources;

use crate::spec::APPARMOR;
use crate::{ContainerRuntime, Inner};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostFeatures {
    /// The host uses only cgroup v2.
    pub unified: bool,
    pub swap_limit: bool,
    pub swappiness: bool,
    pub oom_kill_disable: bool,
    pub blkio_weight: bool,
    pub blkio_weight_device: bool,
    pub apparmor: bool,
    /// The CPUs and memory nodes that are online, as lists such as `0-2,7`.
    pub cpus: String,
    pub mems: String,
}

impl ContainerRuntime {
    #[must_use]
    pub fn host_features(&self) -> HostFeatures {
        self.inner.features().clone()
    }
}

impl Inner {
    pub(crate) fn features(&self) -> &HostFeatures {
        self.features.get_or_init(|| {
            if !self.cgroups.is_unified() {
                return detect(self, &self.cgroups.dirs(Path::new("/")));
            }
            // The v2 root cgroup has no limit files. Container IDs never contain a dot.
            let group = self.options.instance_cgroup().join("features.probe");
            if let Err(error) = self.cgroups.create(&group, &Resources::default()) {
                tracing::warn!(%error, "cannot detect which resource limits this host supports");
            }
            let features = detect(self, &self.cgroups.dirs(&group));
            self.cgroups.remove_unused(&group);
            features
        })
    }
}

fn detect(inner: &Inner, group: &[PathBuf]) -> HostFeatures {
    let has = |file: &str| group.iter().any(|dir| dir.join(file).exists());
    // A kernel without NUMA lists no nodes, but has node 0.
    let online = |kind: &str| {
        let list = fs::read_to_string(format!("/sys/devices/system/{kind}/online"));
        list.map_or_else(|_| "0".to_owned(), |list| list.trim().to_owned())
    };
    let io_weight = has("io.weight") || has("io.bfq.weight");
    HostFeatures {
        unified: inner.cgroups.is_unified(),
        swap_limit: has("memory.memsw.limit_in_bytes") || has("memory.swap.max"),
        swappiness: has("memory.swappiness"),
        oom_kill_disable: has("memory.oom_control"),
        blkio_weight: io_weight || has("blkio.weight") || has("blkio.bfq.weight"),
        blkio_weight_device: io_weight
            || has("blkio.weight_device")
            || has("blkio.bfq.weight_device"),
        apparmor: Path::new(APPARMOR).exists(),
        cpus: online("cpu"),
        mems: online("node"),
    }
}
