//! Samples the resource usage of this node's tasks and its host, and keeps the last day across
//! restarts.
//!
//! A request is served from memory, and never reads a container's files.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ::usage::{
    ContainerCounters, HostLoad, NodeReport, Span, UsageHistory, UsageMeter, UsageSample,
};
use interfaces::Clock as _;
use interfaces::runtime::ContainerState;
use parking_lot::{Mutex, MutexGuard};
use runtime::{ContainerInfo, ContainerRuntime};
use tokio::task::spawn_blocking;

pub struct UsageSampler {
    runtime: ContainerRuntime,
    data_dir: PathBuf,
    path: PathBuf,
    state: Mutex<State>,
}

struct State {
    day: UsageHistory,
    hour: UsageHistory,
    newest: UsageSample,
    host: HostLoad,
    /// Tasks have run since the history was saved. A node without tasks doesn't write to its disk.
    is_dirty: bool,
}

impl UsageSampler {
    pub(crate) fn open(runtime: ContainerRuntime, data_dir: PathBuf) -> Self {
        let path = data_dir.join("usage.json");
        let stored = fs::read(&path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let state = State {
            day: stored
                .filter(UsageHistory::is_valid)
                .unwrap_or_else(|| UsageHistory::new(Span::Day)),
            hour: UsageHistory::new(Span::Hour),
            newest: UsageSample::default(),
            host: HostLoad::default(),
            is_dirty: false,
        };
        Self { runtime, data_dir, path, state: Mutex::new(state) }
    }

    /// Samples until it is dropped.
    pub async fn run(self: Arc<Self>) {
        let mut meter = UsageMeter::default();
        let mut ticks = (0, 0);
        for round in 1..=u64::MAX {
            let at = clock::SystemClock.now();
            let mut containers = BTreeMap::new();
            for facts in self.runtime.containers() {
                containers.extend(self.counters(&facts).await.map(|read| (facts.id, read)));
            }
            let dir = self.data_dir.clone();
            let host;
            (host, ticks) =
                spawn_blocking(move || observe_host(&dir, ticks)).await.unwrap_or_default();
            self.record(meter.read(at, containers), host);
            if round % ROUNDS_PER_SAVE == 0 {
                self.save().await;
            }
            tokio::time::sleep(PERIOD).await;
        }
    }

    /// Writes the day's history to disk.
    pub async fn save(&self) {
        if !std::mem::take(&mut self.state().is_dirty) {
            return;
        }
        let day = self.state().day.clone();
        let path = self.path.clone();
        let write =
            move || anyhow::Ok(pki::write_atomic(&path, &serde_json::to_vec(&day)?, 0o600)?);
        if let Ok(Err(error)) = spawn_blocking(write).await {
            tracing::warn!(%error, "cannot save the services' usage history");
        }
    }

    pub fn report(&self, span: Span, service: Option<&str>) -> NodeReport {
        let state = self.state();
        let history = if span == Span::Day { &state.day } else { &state.hour };
        NodeReport { usage: history.report(service, &state.newest), host: state.host }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn record(&self, sample: Option<UsageSample>, host: HostLoad) {
        let mut state = self.state();
        state.host = host;
        let Some(sample) = sample else { return };
        state.day.record(&sample);
        state.hour.record(&sample);
        state.is_dirty |= !sample.services.is_empty();
        state.newest = sample;
    }

    async fn counters(&self, facts: &ContainerInfo) -> Option<ContainerCounters> {
        let service = facts.service()?;
        let ContainerState::Running { pid, started_at, .. } = facts.state else { return None };
        let usage = self.runtime.usage(&facts.id).await.ok()??;
        let connections = spawn_blocking(move || observe_connections(pid)).await.ok()?;
        let traffic = usage.interfaces.values().map(|item| item.received[0] + item.sent[0]);
        Some(ContainerCounters {
            service: service.to_string(),
            started: started_at,
            cpu_ns: usage.cpu_ns,
            memory_bytes: working_set(&usage),
            connections: connections.unwrap_or_default(),
            traffic_bytes: connections.map_or(0, |_| traffic.sum()),
        })
    }
}

/// A container's memory without the files that the kernel may drop, as `stats` shows it.
#[must_use]
pub fn working_set(usage: &runtime::ContainerUsage) -> u64 {
    docker_api::object::stats::without_cache(usage.memory_bytes, &usage.memory)
}

/// TCP connections that a container has accepted: the kernel counts them for each network namespace
/// anyway. `None` on the host's network, whose counters are not the container's.
fn observe_connections(pid: u32) -> Option<u64> {
    let namespace = |process: &str| fs::read_link(format!("/proc/{process}/ns/net")).ok();
    if namespace(&pid.to_string())? == namespace("self")? {
        return None;
    }
    let text = fs::read_to_string(format!("/proc/{pid}/net/snmp")).ok()?;
    let column = words(&text, "Tcp:", 0).position(|name| name == "PassiveOpens")?;
    words(&text, "Tcp:", 1).nth(column)?.parse().ok()
}

/// Returns the load, and the CPUs' idle and total ticks for the next call.
fn observe_host(data_dir: &Path, before: (u64, u64)) -> (HostLoad, (u64, u64)) {
    let numbers = |path, head| -> Vec<u64> {
        let text = fs::read_to_string(path).unwrap_or_default();
        words(&text, head, 0).filter_map(|word| word.parse().ok()).collect()
    };
    // proc(5): idle and iowait are the fourth and fifth; those after the eighth are counted twice.
    let times = numbers("/proc/stat", "cpu ");
    let ticks: (u64, u64) = (times.iter().skip(3).take(2).sum(), times.iter().take(8).sum());
    let memory = |head| numbers("/proc/meminfo", head).first().copied().unwrap_or_default();
    let used = |free: u64, all: u64| all.saturating_sub(free) as f32 / all.max(1) as f32;
    // As df counts: blocks that are reserved for root are neither used nor free.
    let disk = nix::sys::statvfs::statvfs(data_dir).map_or(0., |disk| {
        let free = disk.blocks_available();
        used(free, disk.blocks().saturating_sub(disk.blocks_free()) + free)
    });
    let processor = used(ticks.0.saturating_sub(before.0), ticks.1.saturating_sub(before.1));
    (
        HostLoad { processor, memory: used(memory("MemAvailable:"), memory("MemTotal:")), disk },
        ticks,
    )
}

/// Returns the fields after `head` in the `nth` line that starts with it.
fn words<'a>(text: &'a str, head: &str, nth: usize) -> std::str::SplitWhitespace<'a> {
    let line = text.lines().filter_map(|line| line.strip_prefix(head)).nth(nth);
    line.unwrap_or_default().split_whitespace()
}

const PERIOD: Duration = Duration::from_secs(10);
/// A crash loses at most one point of the day's history.
const ROUNDS_PER_SAVE: u64 = 30;
