//! Docker's container statistics, and the figures that clients compute from them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// One reading, with the one before it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerStats {
    pub name: String,
    pub id: String,
    pub os_type: String,
    pub read: String,
    pub preread: String,
    pub pids_stats: Pids,
    pub blkio_stats: Blkio,
    pub num_procs: u32,
    pub storage_stats: BTreeMap<String, u64>,
    pub cpu_stats: Cpu,
    pub precpu_stats: Cpu,
    pub memory_stats: Memory,
    pub networks: BTreeMap<String, Interface>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Pids {
    #[serde(skip_serializing_if = "super::is_default")]
    pub current: u64,
    #[serde(skip_serializing_if = "super::is_default")]
    pub limit: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Blkio {
    pub io_service_bytes_recursive: Vec<BlkioEntry>,
    pub io_serviced_recursive: Vec<BlkioEntry>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BlkioEntry {
    pub major: u64,
    pub minor: u64,
    pub op: String,
    pub value: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Cpu {
    pub cpu_usage: CpuUsage,
    /// The whole node's CPU time in nanoseconds, including idle time.
    #[serde(skip_serializing_if = "super::is_default")]
    pub system_cpu_usage: u64,
    #[serde(skip_serializing_if = "super::is_default")]
    pub online_cpus: u32,
    pub throttling_data: Throttling,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CpuUsage {
    pub total_usage: u64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub percpu_usage: Vec<u64>,
    pub usage_in_kernelmode: u64,
    pub usage_in_usermode: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Throttling {
    pub periods: u64,
    pub throttled_periods: u64,
    pub throttled_time: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Memory {
    #[serde(skip_serializing_if = "super::is_default")]
    pub usage: u64,
    #[serde(skip_serializing_if = "super::is_default")]
    pub stats: BTreeMap<String, u64>,
    #[serde(skip_serializing_if = "super::is_default")]
    pub limit: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Interface {
    pub rx_bytes: u64,
    pub rx_packets: u64,
    pub rx_errors: u64,
    pub rx_dropped: u64,
    pub tx_bytes: u64,
    pub tx_packets: u64,
    pub tx_errors: u64,
    pub tx_dropped: u64,
}

impl ContainerStats {
    /// CPU usage between the two readings, where 100 is one core.
    #[must_use]
    pub fn cpu_percent(&self) -> f64 {
        let now = &self.cpu_stats;
        let before = &self.precpu_stats;
        let used = now.cpu_usage.total_usage.saturating_sub(before.cpu_usage.total_usage);
        let passed = now.system_cpu_usage.saturating_sub(before.system_cpu_usage);
        if passed == 0 {
            return 0.0;
        }
        100.0 * f64::from(now.online_cpus.max(1)) * used as f64 / passed as f64
    }

    /// Memory usage without reclaimable page cache, as the Docker CLI counts it.
    #[must_use]
    pub fn memory_used(&self) -> u64 {
        without_cache(self.memory_stats.usage, &self.memory_stats.stats)
    }

    /// Bytes received and sent.
    #[must_use]
    pub fn traffic(&self) -> (u64, u64) {
        let all = self.networks.values();
        all.fold((0, 0), |(rx, tx), item| (rx + item.rx_bytes, tx + item.tx_bytes))
    }

    /// Bytes read from disks and written to them.
    #[must_use]
    pub fn disk(&self) -> (u64, u64) {
        let of = |op: &str| {
            let entries = self.blkio_stats.io_service_bytes_recursive.iter();
            entries.filter(|entry| entry.op.eq_ignore_ascii_case(op)).map(|entry| entry.value).sum()
        };
        (of("read"), of("write"))
    }
}

/// A cgroup's memory without the files that the kernel may drop, by its `memory.stat`.
#[must_use]
pub fn without_cache(usage: u64, stats: &BTreeMap<String, u64>) -> u64 {
    let kept = stats.get("total_inactive_file").or_else(|| stats.get("inactive_file"));
    kept.filter(|kept| **kept < usage).map_or(usage, |kept| usage - kept)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_are_those_of_docker_stats() {
        let cpu = |total_usage, system_cpu_usage| Cpu {
            cpu_usage: CpuUsage { total_usage, ..CpuUsage::default() },
            system_cpu_usage,
            online_cpus: 4,
            ..Cpu::default()
        };
        let mut stats = ContainerStats {
            cpu_stats: cpu(1_500, 8_000),
            precpu_stats: cpu(1_000, 4_000),
            memory_stats: Memory {
                usage: 100,
                stats: [("inactive_file".into(), 30)].into(),
                limit: 200,
            },
            ..ContainerStats::default()
        };
        assert!((stats.cpu_percent() - 50.0).abs() < f64::EPSILON);
        assert_eq!(stats.memory_used(), 70);
        stats.precpu_stats = stats.cpu_stats.clone();
        assert!(stats.cpu_percent() < f64::EPSILON);
    }
}
