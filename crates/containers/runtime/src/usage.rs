//! Reads a container's resource usage from cgroup v1 or v2, and from its network interfaces.
//!
//! A file that this kernel does not have counts as zero, never as an error.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use futures::future::BoxFuture;
use interfaces::runtime::RuntimeError;
use interfaces::runtime_errors::blocking;

use crate::ContainerRuntime;
use crate::container::Phase;

/// A container's counters since it started, and its current usage.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ContainerUsage {
    /// The total CPU time. `user_ns` and `kernel_ns` are its parts.
    pub cpu_ns: u64,
    pub user_ns: u64,
    pub kernel_ns: u64,
    /// The CPU time on each CPU, which only cgroup v1 counts.
    pub per_cpu_ns: Vec<u64>,
    /// The CPU time of the whole node, including idle time.
    pub node_ns: u64,
    /// CPU quota periods: the total, how many were throttled, and the time spent throttled.
    pub periods: (u64, u64, u64),
    pub memory_bytes: u64,
    /// The node's memory if the container has no limit.
    pub memory_limit: u64,
    /// The memory statistics, under the kernel's names.
    pub memory: BTreeMap<String, u64>,
    pub processes: u64,
    /// Zero means no limit.
    pub processes_max: u64,
    pub disks: Vec<BlockIoUsage>,
    pub interfaces: BTreeMap<String, InterfaceUsage>,
    pub is_unified: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BlockIoUsage {
    pub major: u64,
    pub minor: u64,
    pub read_bytes: u64,
    pub written_bytes: u64,
    pub reads: u64,
    pub writes: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InterfaceUsage {
    /// Bytes, packets, errors and dropped packets.
    pub received: [u64; 4],
    pub sent: [u64; 4],
}

impl ContainerRuntime {
    /// Returns `None` if the container is not running.
    pub fn usage<'a>(
        &'a self,
        id: &'a str,
    ) -> BoxFuture<'a, Result<Option<ContainerUsage>, RuntimeError>> {
        Box::pin(async move {
            let container = self.container(id)?;
            let Phase::Running { pid, .. } = container.phase() else { return Ok(None) };
            let cgroups = self.inner.cgroups.clone();
            blocking("cannot read the container's resource usage", move || {
                let interfaces = read(Path::new(&format!("/proc/{pid}/net/dev")));
                Ok(Some(ContainerUsage {
                    node_ns: node_time(&read(Path::new("/proc/stat"))),
                    interfaces: parse_net_dev(&interfaces),
                    is_unified: cgroups.is_unified(),
                    ..CgroupDirs::usage(&cgroups, &container.record.cgroup)
                }))
            })
            .await
        })
    }
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

/// The directories of one cgroup, one per hierarchy.
pub(crate) struct CgroupDirs(Vec<PathBuf>);

impl CgroupDirs {
    pub(crate) fn usage(cgroups: &shim::cgroup::Cgroups, cgroup: &Path) -> ContainerUsage {
        let group = Self(cgroups.dirs(cgroup));
        if cgroups.is_unified() { group.usage_v2() } else { group.usage_v1() }
    }

    fn text(&self, name: &str) -> String {
        let found = self.0.iter().find_map(|dir| fs::read_to_string(dir.join(name)).ok());
        found.unwrap_or_default()
    }

    fn number(&self, name: &str) -> u64 {
        self.text(name).trim().parse().unwrap_or_default()
    }

    /// Returns `none` if the limit is missing, `max`, or larger than the node's memory.
    fn limit(&self, name: &str, none: u64) -> u64 {
        let limit = self.text(name).trim().parse().unwrap_or(u64::MAX);
        if none > 0 { limit.min(none) } else { limit % u64::MAX }
    }

    fn usage_v2(&self) -> ContainerUsage {
        let cpu = parse_pairs(&self.text("cpu.stat"));
        let cpu = |name: &str| cpu.get(name).copied().unwrap_or_default();
        ContainerUsage {
            cpu_ns: cpu("usage_usec") * 1_000,
            user_ns: cpu("user_usec") * 1_000,
            kernel_ns: cpu("system_usec") * 1_000,
            periods: (cpu("nr_periods"), cpu("nr_throttled"), cpu("throttled_usec") * 1_000),
            memory_bytes: self.number("memory.current"),
            memory_limit: self.limit("memory.max", node_memory()),
            memory: parse_pairs(&self.text("memory.stat")),
            processes: self.number("pids.current"),
            processes_max: self.limit("pids.max", 0),
            disks: self.text("io.stat").lines().filter_map(parse_io_stat).collect(),
            ..ContainerUsage::default()
        }
    }

    fn usage_v1(&self) -> ContainerUsage {
        let time = parse_pairs(&self.text("cpuacct.stat"));
        let cpu = parse_pairs(&self.text("cpu.stat"));
        let ticks = |name: &str| time.get(name).copied().unwrap_or_default() * TICK_NS;
        let cpu = |name: &str| cpu.get(name).copied().unwrap_or_default();
        ContainerUsage {
            cpu_ns: self.number("cpuacct.usage"),
            per_cpu_ns: self.text("cpuacct.usage_percpu").split(' ').flat_map(str::parse).collect(),
            user_ns: ticks("user"),
            kernel_ns: ticks("system"),
            periods: (cpu("nr_periods"), cpu("nr_throttled"), cpu("throttled_time")),
            memory_bytes: self.number("memory.usage_in_bytes"),
            memory_limit: self.limit("memory.limit_in_bytes", node_memory()),
            memory: parse_pairs(&self.text("memory.stat")),
            processes: self.number("pids.current"),
            processes_max: self.limit("pids.max", 0),
            disks: self.block_io_v1(),
            ..ContainerUsage::default()
        }
    }

    /// Parses lines such as `8:0 Read 4096`, from one file for bytes and one for operations.
    fn block_io_v1(&self) -> Vec<BlockIoUsage> {
        let mut disks: BTreeMap<(u64, u64), BlockIoUsage> = BTreeMap::new();
        let mut take = |file: &str, set: fn(&mut BlockIoUsage, &str, u64)| {
            for line in self.text(file).lines() {
                let words: Vec<&str> = line.split(' ').collect();
                let [device, kind, count] = words[..] else { continue };
                let (Some((major, minor)), Ok(count)) = (parse_device(device), count.parse())
                else {
                    continue;
                };
                let disk = disks.entry((major, minor)).or_default();
                disk.major = major;
                disk.minor = minor;
                set(disk, kind, count);
            }
        };
        take("blkio.throttle.io_service_bytes_recursive", |disk, kind, count| match kind {
            "Read" => disk.read_bytes = count,
            "Write" => disk.written_bytes = count,
            _ => {}
        });
        take("blkio.throttle.io_serviced_recursive", |disk, kind, count| match kind {
            "Read" => disk.reads = count,
            "Write" => disk.writes = count,
            _ => {}
        });
        disks.into_values().collect()
    }
}

/// Parses lines that have a name and a number.
fn parse_pairs(text: &str) -> BTreeMap<String, u64> {
    let pair = |line: &str| {
        let (name, number) = line.split_once(' ')?;
        Some((name.to_owned(), number.trim().parse().ok()?))
    };
    text.lines().filter_map(pair).collect()
}

fn parse_device(text: &str) -> Option<(u64, u64)> {
    let (major, minor) = text.split_once(':')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}

/// Parses a line such as `8:0 rbytes=1 wbytes=2 rios=3 wios=4 dbytes=0 dios=0`.
fn parse_io_stat(line: &str) -> Option<BlockIoUsage> {
    let (device, counters) = line.split_once(' ')?;
    let (major, minor) = parse_device(device)?;
    let find = |name: &str| {
        let mut words = counters.split(' ').filter_map(|word| word.split_once('='));
        words.find(|(key, _)| *key == name).and_then(|(_, count)| count.parse().ok())
    };
    Some(BlockIoUsage {
        major,
        minor,
        read_bytes: find("rbytes")?,
        written_bytes: find("wbytes")?,
        reads: find("rios")?,
        writes: find("wios")?,
    })
}

/// Parses `/proc/net/dev`, which has eight counters for each direction.
fn parse_net_dev(text: &str) -> BTreeMap<String, InterfaceUsage> {
    let interface = |line: &str| {
        let (name, counters) = line.split_once(':')?;
        let counters: Vec<u64> = counters.split_whitespace().flat_map(str::parse).collect();
        let first_four = |at: usize| counters.get(at..at + 4)?.try_into().ok();
        let usage = InterfaceUsage { received: first_four(0)?, sent: first_four(8)? };
        Some((name.trim().to_owned(), usage))
    };
    text.lines().filter_map(interface).filter(|(name, _)| name != "lo").collect()
}

/// Parses the first line of `/proc/stat`. Like Docker, it adds up user, nice, system, idle, iowait,
/// irq and softirq.
fn node_time(text: &str) -> u64 {
    let line = text.lines().next().unwrap_or_default();
    let ticks: u64 = line.split_whitespace().skip(1).take(7).flat_map(str::parse::<u64>).sum();
    ticks * TICK_NS
}

/// The node's memory in bytes.
#[must_use]
pub fn node_memory() -> u64 {
    let text = read(Path::new("/proc/meminfo"));
    let total = text.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let kilobytes = total.and_then(|total| total.split_whitespace().next()?.parse::<u64>().ok());
    kilobytes.unwrap_or_default() * 1_024
}

/// The kernel reports times in hundredths of a second on every architecture that runs containers.
const TICK_NS: u64 = 10_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_counters_are_parsed() {
        let text = "Inter-|   Receive                            |  Transmit\n face |bytes    \
                    packets errs drop fifo frame compressed multicast|bytes ...\n    lo: 1 1 0 0 0 \
                    0 0 0 1 1 0 0 0 0 0 0\n  eth0: 10 2 3 4 0 0 0 0 50 6 7 8 0 0 0 0\n";
        let found = parse_net_dev(text);
        let eth0 = InterfaceUsage { received: [10, 2, 3, 4], sent: [50, 6, 7, 8] };
        assert_eq!(found, [("eth0".to_owned(), eth0)].into());
        let expected = BlockIoUsage {
            major: 8,
            minor: 0,
            read_bytes: 1,
            written_bytes: 2,
            reads: 3,
            writes: 4,
        };
        assert_eq!(
            parse_io_stat("8:0 rbytes=1 wbytes=2 rios=3 wios=4 dbytes=0 dios=0"),
            Some(expected)
        );
        assert_eq!(parse_io_stat("8:0"), None);
        assert_eq!(node_time("cpu  1 2 3 4 5 6 7 8 9 10\ncpu0 1"), 28 * TICK_NS);
        assert_eq!(parse_pairs("anon 5\nbad\nfile 7\n").len(), 2);
    }
}
