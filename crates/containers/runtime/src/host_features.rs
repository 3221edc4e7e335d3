//! Detects which resource limits and security features this host supports.
//!
//! Detection runs once. It uses a temporary cgroup, which is removed again.

use std::fs;
use std::path::Path;

use shim::cgroup::Controller;
use shim::oci::Resources;

use crate::spec::APPARMOR;
use crate::{ContainerRuntime, Inner};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostFeatures {
    /// The host uses only cgroup v2.
    pub unified: bool,
    pub missing_controllers: Vec<Controller>,
    /// A kernel can have the CPU controller, but no quotas.
    pub lacks_cpu_quota: bool,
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

impl HostFeatures {
    #[must_use]
    pub fn has(&self, controller: Controller) -> bool {
        !self.missing_controllers.contains(&controller)
    }

    /// Removes the limits that this host can't enforce, and returns whether there were any.
    pub(crate) fn drop_unsupported(&self, resources: &mut Resources) -> bool {
        let requested = resources.clone();
        resources.memory.take_if(|_| !self.has(Controller::Memory));
        resources.pids.take_if(|_| !self.has(Controller::Pids));
        resources.block_io.take_if(|_| !self.has(Controller::Io));

        if let Some(cpu) = &mut resources.cpu {
            cpu.shares.take_if(|_| !self.has(Controller::Cpu));
            if self.lacks_cpu_quota {
                cpu.quota = None;
                cpu.period = None;
            }
            if !self.has(Controller::Cpuset) {
                cpu.cpus.clear();
                cpu.mems.clear();
            }
        }
        *resources != requested
    }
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
                return detect(self, Path::new("/"));
            }
            // The v2 root cgroup has no limit files. Container IDs never contain a dot.
            let group = self.options.instance_cgroup().join("features.probe");
            if let Err(error) = self.cgroups.create(&group, &Resources::default()) {
                tracing::warn!(%error, "cannot detect which resource limits this host supports");
            }
            let features = detect(self, &group);
            self.cgroups.remove_unused(&group);
            features
        })
    }
}

fn detect(inner: &Inner, path: &Path) -> HostFeatures {
    let group = inner.cgroups.dirs(path);
    let has = |file: &str| group.iter().any(|dir| dir.join(file).exists());
    // A kernel without NUMA lists no nodes, but has node 0.
    let online = |kind: &str| {
        let list = fs::read_to_string(format!("/sys/devices/system/{kind}/online"));
        list.map_or_else(|_| "0".to_owned(), |list| list.trim().to_owned())
    };
    let io_weight = has("io.weight") || has("io.bfq.weight");
    HostFeatures {
        unified: inner.cgroups.is_unified(),
        // If the detection has failed, a limit causes an error instead of being dropped.
        missing_controllers: inner.cgroups.missing_controllers(path).unwrap_or_default(),
        lacks_cpu_quota: !(group.is_empty() || has("cpu.max") || has("cpu.cfs_quota_us")),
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ResourceLimits;

    #[test]
    fn only_the_limits_of_missing_controllers_are_dropped() {
        let kept = ResourceLimits { pids: 9, cpu_shares: 512, ..ResourceLimits::default() };
        let all = ResourceLimits { memory: 1 << 26, cpuset_cpus: "0".into(), ..kept.clone() };
        let complete = HostFeatures::default();
        let missing_controllers = vec![Controller::Cpuset, Controller::Memory];
        let partial = HostFeatures { missing_controllers, ..HostFeatures::default() };

        assert_eq!(all.resources(&partial).unwrap(), kept.resources(&complete).unwrap());
        assert!(all.resources(&complete).unwrap().memory.is_some());
    }
}
