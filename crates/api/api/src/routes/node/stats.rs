//! `GET /containers/{id}/stats`: the resource usage of a container, in Docker's format.

use std::sync::Arc;
use std::time::Duration;

use base::Timestamp;
use docker_api::object::stats::{
    Blkio, BlkioEntry, ContainerStats, Cpu, CpuUsage, Interface, Memory, Pids, Throttling,
};
use docker_api::{ApiRequest, ApiResult};
use futures::StreamExt;
use interfaces::runtime_faults::{FaultStyle, OrFault};
use node::Node;
use runtime::ContainerUsage;
use types::Fault;

use super::containers::{find, long_id};

/// Streams one reading per second, or returns a single one. A single reading includes the one from
/// a second earlier, unless `one-shot` is set.
pub(crate) async fn stats(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let facts = find(&node, &request.parameter)?;
    let follows = request.query.get("stream").is_empty() || request.query.flag("stream");
    let at_once = !follows && request.query.flag("one-shot");
    let id = long_id(&facts);
    let name = format!("/{}", facts.name);
    let first = read(&node, &facts.id).await?;
    let shown = move |(usage, before): &(Reading, Reading)| ContainerStats {
        name: name.clone(),
        id: id.clone(),
        os_type: "linux".into(),
        ..stats_of(usage, before)
    };
    if at_once || first.usage.is_none() {
        return Ok(docker_api::json(&shown(&(first, Reading::default()))));
    }
    let readings = futures::stream::unfold((node, facts.id, first), |(node, id, before)| async {
        tokio::time::sleep(PERIOD).await;
        let now = read(&node, &id).await.ok().filter(|now| now.usage.is_some())?;
        Some(((now.clone(), before), (node, id, now)))
    });
    let readings = Box::pin(readings);
    if follows {
        return Ok(docker_api::json_lines(readings.map(move |pair| shown(&pair))));
    }
    let pair = readings.into_future().await.0.unwrap_or_default();
    Ok(docker_api::json(&shown(&pair)))
}

/// Resource usage of a container at one moment; empty when it did not run.
#[derive(Clone, Debug, Default)]
struct Reading {
    at: Option<Timestamp>,
    usage: Option<ContainerUsage>,
}

async fn read(node: &Node, id: &str) -> Result<Reading, Fault> {
    let usage = node.runtime.usage(id).await.or_fault(FaultStyle::Node)?;
    Ok(Reading { at: Some(node.now()), usage })
}

fn stats_of(now: &Reading, before: &Reading) -> ContainerStats {
    let time = |reading: &Reading| match reading.at {
        Some(at) => at.to_string(),
        None => "0001-01-01T00:00:00Z".to_owned(),
    };
    let mut stats = ContainerStats { read: time(now), preread: time(before), ..Default::default() };
    stats.precpu_stats = before.usage.as_ref().map(cpu).unwrap_or_default();
    let Some(usage) = &now.usage else { return stats };
    let entries = |read: fn(&runtime::BlockIoUsage) -> (u64, u64)| {
        let entries = usage.disks.iter().flat_map(move |disk| {
            let (reads, writes) = read(disk);
            [("read", reads), ("write", writes)].map(|(op, value)| BlkioEntry {
                major: disk.major,
                minor: disk.minor,
                op: op.to_owned(),
                value,
            })
        });
        entries.collect()
    };
    stats.cpu_stats = cpu(usage);
    stats.pids_stats = Pids { current: usage.processes, limit: usage.processes_max };
    stats.blkio_stats = Blkio {
        io_service_bytes_recursive: entries(|disk| (disk.read_bytes, disk.written_bytes)),
        io_serviced_recursive: entries(|disk| (disk.reads, disk.writes)),
    };
    stats.memory_stats = Memory {
        usage: usage.memory_bytes,
        stats: usage.memory.clone(),
        limit: usage.memory_limit,
    };
    let interface = |item: &runtime::InterfaceUsage| {
        let [rx_bytes, rx_packets, rx_errors, rx_dropped] = item.received;
        let [tx_bytes, tx_packets, tx_errors, tx_dropped] = item.sent;
        Interface {
            rx_bytes,
            rx_packets,
            rx_errors,
            rx_dropped,
            tx_bytes,
            tx_packets,
            tx_errors,
            tx_dropped,
        }
    };
    let networks = usage.interfaces.iter().map(|(name, item)| (name.clone(), interface(item)));
    stats.networks = networks.collect();
    stats
}

fn cpu(usage: &ContainerUsage) -> Cpu {
    let (periods, throttled_periods, throttled_time) = usage.periods;
    Cpu {
        cpu_usage: CpuUsage {
            total_usage: usage.cpu_ns,
            percpu_usage: usage.per_cpu_ns.clone(),
            usage_in_kernelmode: usage.kernel_ns,
            usage_in_usermode: usage.user_ns,
        },
        system_cpu_usage: usage.node_ns,
        online_cpus: std::thread::available_parallelism().map_or(1, |count| count.get() as u32),
        throttling_data: Throttling { periods, throttled_periods, throttled_time },
    }
}

/// Docker's time between two readings.
const PERIOD: Duration = Duration::from_secs(1);
