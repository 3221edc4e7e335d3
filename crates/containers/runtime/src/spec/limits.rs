//! Converts resource limits and ulimits from Docker's units to the kernel's.
//!
//! Zero always means no limit.

use std::os::unix::fs::MetadataExt;

use interfaces::runtime::{ContainerConfig, RuntimeError};
use interfaces::runtime_errors::refused;
use shim::executor::os_text;
use shim::oci::{BlockIo, Cpu, DeviceRate, DeviceWeight, Memory, Pids, Resources, Rlimit};
use types::Ulimit;

use crate::HostFeatures;

/// The limits of a standalone container, with Docker's names and units. Zero means unset.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ResourceLimits {
    pub memory: i64,
    pub memory_reservation: i64,
    /// Memory and swap together; -1 is no limit.
    pub memory_swap: i64,
    pub memory_swappiness: Option<u64>,
    pub oom_kill_disable: bool,
    pub nano_cpus: i64,
    pub cpu_shares: i64,
    pub cpu_period: i64,
    pub cpu_quota: i64,
    pub pids: i64,
    pub cpuset_cpus: String,
    pub cpuset_mems: String,
    pub blkio_weight: u16,
    /// By device path, like the rate limits below.
    pub blkio_weight_devices: Vec<(String, u64)>,
    pub read_bps: Vec<(String, u64)>,
    pub write_bps: Vec<(String, u64)>,
    pub read_iops: Vec<(String, u64)>,
    pub write_iops: Vec<(String, u64)>,
}

impl ResourceLimits {
    /// Returns the limits to apply to a cgroup that has the `old` ones. The kernel keeps a device's
    /// rate limit until it is overwritten, so a dropped one is set to zero, which lifts it.
    #[must_use]
    pub fn replacing(&self, old: &Self) -> Self {
        let merge = |old: &[(String, u64)], new: &[(String, u64)]| {
            let is_dropped = |path: &String| {
                new.iter().all(|(kept, _)| kept != path) && std::fs::exists(path).unwrap_or(false)
            };
            let lifted = old.iter().filter(|it| is_dropped(&it.0)).map(|it| (it.0.clone(), 0));
            lifted.chain(new.iter().cloned()).collect()
        };
        Self {
            read_bps: merge(&old.read_bps, &self.read_bps),
            write_bps: merge(&old.write_bps, &self.write_bps),
            read_iops: merge(&old.read_iops, &self.read_iops),
            write_iops: merge(&old.write_iops, &self.write_iops),
            ..self.clone()
        }
    }

    /// Returns the OCI resources, without device rules and limits that the host lacks.
    pub(crate) fn resources(&self, host: &HostFeatures) -> Result<Resources, RuntimeError> {
        if self.cpu_shares == 1 {
            // The kernel would round it up to 2.
            return Err(refused(
                "cannot set the container's limits",
                "the minimum allowed cpu-shares is 2",
            ));
        }
        let set = |number: i64| (number != 0).then_some(number);
        let positive = |number: i64| u64::try_from(number).ok().filter(|number| *number > 0);
        let mut cpu = Cpu {
            shares: positive(self.cpu_shares),
            quota: set(self.cpu_quota),
            period: positive(self.cpu_period),
            cpus: self.cpuset_cpus.clone(),
            mems: self.cpuset_mems.clone(),
        };
        set_cpu_quota(&mut cpu, positive(self.nano_cpus).unwrap_or(0));
        let twice = (self.memory > 0).then(|| self.memory.saturating_mul(2));
        let memory = Memory {
            limit: set(self.memory),
            reservation: set(self.memory_reservation),
            swap: set(self.memory_swap).or(twice).filter(|_| host.swap_limit),
            swappiness: self.memory_swappiness,
            disable_oom_killer: self.oom_kill_disable.then_some(true),
        };
        let weight =
            |DeviceRate { major, minor, rate }| DeviceWeight { major, minor, weight: rate };
        let block_io = BlockIo {
            weight: (self.blkio_weight > 0).then_some(self.blkio_weight),
            weights: resolve_devices(&self.blkio_weight_devices)?.into_iter().map(weight).collect(),
            read_bps: resolve_devices(&self.read_bps)?,
            write_bps: resolve_devices(&self.write_bps)?,
            read_iops: resolve_devices(&self.read_iops)?,
            write_iops: resolve_devices(&self.write_iops)?,
        };

        let mut resources = Resources {
            devices: Vec::new(),
            cpu: (cpu != Cpu::default()).then_some(cpu),
            memory: (memory != Memory::default()).then_some(memory),
            pids: set(self.pids).map(|limit| Pids { limit }),
            block_io: (block_io != BlockIo::default()).then_some(block_io),
        };
        host.drop_unsupported(&mut resources);
        Ok(resources)
    }
}

fn resolve_devices(devices: &[(String, u64)]) -> Result<Vec<DeviceRate>, RuntimeError> {
    let item = |(path, rate): &(String, u64)| {
        let missing = |error| {
            refused("cannot set a device limit", format!("stat {path}: {}", os_text(&error)))
        };
        let device = std::fs::metadata(path).map_err(missing)?.rdev();
        Ok(DeviceRate { major: libc::major(device), minor: libc::minor(device), rate: *rate })
    };
    devices.iter().map(item).collect()
}

/// Converts nanoseconds of CPU time per second into microseconds per period.
fn set_cpu_quota(cpu: &mut Cpu, nanos: u64) {
    if nanos > 0 {
        let quota = (nanos / (1_000_000_000 / CPU_PERIOD_US)).max(CPU_QUOTA_MIN_US);
        cpu.quota = Some(i64::try_from(quota).unwrap_or(i64::MAX));
        cpu.period = Some(CPU_PERIOD_US);
    }
}

pub(super) fn resources(config: &ContainerConfig, swap_limit: bool) -> Resources {
    let limits = &config.resources.limits;
    let host = &config.spec.host;
    let mut cpu = Cpu {
        shares: (host.cpu_shares > 0).then_some(host.cpu_shares),
        cpus: host.cpuset_cpus.clone(),
        mems: host.cpuset_mems.clone(),
        ..Cpu::default()
    };
    set_cpu_quota(&mut cpu, limits.cpu_nanos);
    let pids =
        (limits.pids > 0).then(|| Pids { limit: i64::try_from(limits.pids).unwrap_or(i64::MAX) });
    Resources {
        cpu: (cpu != Cpu::default()).then_some(cpu),
        memory: (limits.memory_bytes > 0).then(|| memory(config, swap_limit)),
        pids,
        ..Resources::default()
    }
}

fn memory(config: &ContainerConfig, swap_limit: bool) -> Memory {
    let limit = i64::try_from(config.resources.limits.memory_bytes).unwrap_or(i64::MAX);
    // The kernel limits memory plus swap. Docker's default is as much swap as memory.
    let swap = match config.resources.swap_bytes {
        None => limit.saturating_mul(2),
        Some(-1) => -1,
        Some(swap) => limit.saturating_add(swap),
    };
    let swappiness = config.resources.memory_swappiness.and_then(|value| u64::try_from(value).ok());
    Memory { limit: Some(limit), swap: swap_limit.then_some(swap), swappiness, ..Memory::default() }
}

pub(super) fn rlimits(ulimits: &[Ulimit]) -> Vec<Rlimit> {
    let amount = |number: i64| u64::try_from(number).unwrap_or(u64::MAX);
    let item = |limit: &Ulimit| Rlimit {
        kind: format!("RLIMIT_{}", limit.name.to_uppercase()),
        soft: amount(limit.soft),
        hard: amount(limit.hard),
    };
    ulimits.iter().map(item).collect()
}

const CPU_PERIOD_US: u64 = 100_000;
/// The kernel rejects a smaller quota.
const CPU_QUOTA_MIN_US: u64 = 1_000;

#[cfg(test)]
mod tests {
    use types::{Resources, TaskResources};

    use super::*;

    #[test]
    fn swap_counts_with_memory() {
        let swap = |swap_bytes| {
            let limits = Resources { memory_bytes: 100, ..Resources::default() };
            let resources = TaskResources { limits, swap_bytes, ..TaskResources::default() };
            let config = ContainerConfig { resources, ..ContainerConfig::default() };
            super::resources(&config, true).memory.unwrap().swap.unwrap()
        };
        assert_eq!(
            [swap(None), swap(Some(0)), swap(Some(50)), swap(Some(-1))],
            [200, 100, 150, -1]
        );
        let limit = Ulimit { name: "nofile".into(), soft: 5, hard: -1 };
        let expected = Rlimit { kind: "RLIMIT_NOFILE".into(), soft: 5, hard: u64::MAX };
        assert_eq!(rlimits(&[limit]), [expected]);
    }
}
