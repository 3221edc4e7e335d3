//! What goes on in a container: its processes, what it uses, and its files.
//!
//! Owns: docker's words for them. Does not know: how any of it is read.
//! Invariant: nothing here starts a program in a container.

use std::sync::Arc;
use std::time::Duration;

use base::Timestamp;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use docker_api::object::stats::{
    Blkio, BlkioEntry, ContainerStats, Cpu, CpuUsage, Interface, Memory, Pids, Throttling,
};
use docker_api::{Answer, ApiRequest};
use futures::{StreamExt, TryStreamExt};
use http::{HeaderValue, Method};
use http_body_util::BodyExt;
use interfaces::runtime::RuntimeError;
use node::Node;
use runtime::{PathFacts, Usage};
use serde_json::json;
use types::{ErrorCode, Fault};

use super::containers::{find, find_running, long_id};
use super::fault;

pub(crate) async fn top(node: Arc<Node>, request: ApiRequest) -> Answer {
    let facts = find_running(&node, &request.parameter)?;
    let listed = node.runtime.processes(&facts.id, request.query.get("ps_args")).await;
    let listed = listed.map_err(|error| fault(&error))?;
    node.events.container(&facts, "top", &[]);
    Ok(docker_api::json(&json!({ "Titles": listed.titles, "Processes": listed.rows })))
}

/// One reading a second, or one alone: with the time of a second before it, unless that is not
/// wanted either.
pub(crate) async fn stats(node: Arc<Node>, request: ApiRequest) -> Answer {
    let facts = find(&node, &request.parameter)?;
    let follows = request.query.get("stream").is_empty() || request.query.flag("stream");
    let at_once = !follows && request.query.flag("one-shot");
    let (id, name) = (long_id(&facts), format!("/{}", facts.name));
    let first = read(&node, &facts.id).await?;
    let shown = move |(usage, before): &(Reading, Reading)| ContainerStats {
        name: name.clone(),
        id: id.clone(),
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
        return Ok(docker_api::lines(readings.map(move |pair| shown(&pair))));
    }
    let pair = readings.into_future().await.0.unwrap_or_default();
    Ok(docker_api::json(&shown(&pair)))
}

/// Resource usage of a container at one moment; empty when it did not run.
#[derive(Clone, Debug, Default)]
struct Reading {
    at: Option<Timestamp>,
    usage: Option<Usage>,
}

async fn read(node: &Node, id: &str) -> Result<Reading, Fault> {
    let usage = node.runtime.usage(id).await.map_err(|error| fault(&error))?;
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
    let entries = |read: fn(&runtime::DiskUsage) -> (u64, u64)| {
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
    let interface = |one: &runtime::InterfaceUsage| {
        let (
            [rx_bytes, rx_packets, rx_errors, rx_dropped],
            [tx_bytes, tx_packets, tx_errors, tx_dropped],
        ) = (one.received, one.sent);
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
    let networks = usage.interfaces.iter().map(|(name, one)| (name.clone(), interface(one)));
    stats.networks = networks.collect();
    stats
}

fn cpu(usage: &Usage) -> Cpu {
    let (periods, throttled_periods, throttled_time) = usage.periods;
    Cpu {
        cpu_usage: CpuUsage {
            total_usage: usage.cpu_ns,
            usage_in_kernelmode: usage.kernel_ns,
            usage_in_usermode: usage.user_ns,
        },
        system_cpu_usage: usage.node_ns,
        online_cpus: std::thread::available_parallelism().map_or(1, |count| count.get() as u32),
        throttling_data: Throttling { periods, throttled_periods, throttled_time },
    }
}

/// An archive of a path; of `HEAD` only what is there, which a header says.
pub(crate) async fn copy_out(node: Arc<Node>, request: ApiRequest) -> Answer {
    let facts = find(&node, &request.parameter)?;
    let path = request.query.get("path").to_owned();
    let found =
        node.runtime.path_facts(&facts.id, &path).await.map_err(of_path(&facts.name, &path))?;
    let mut response = match *request.method() == Method::HEAD {
        true => docker_api::empty(),
        false => {
            let archive = node.runtime.copy_out(&facts.id, &path).await;
            node.events.container(&facts, "archive-path", &[]);
            docker_api::stream("application/x-tar", archive.map_err(|error| fault(&error))?)
        }
    };
    let said = STANDARD.encode(path_stat(&found).to_string());
    let said =
        HeaderValue::try_from(said).map_err(|error| Fault::invalid("path", error.to_string()))?;
    response.headers_mut().insert("x-docker-container-path-stat", said);
    Ok(response)
}

/// Docker's words, which clients look for.
fn of_path(name: &str, path: &str) -> impl FnOnce(RuntimeError) -> Fault {
    move |error| match error {
        RuntimeError::NoContainer { .. } => {
            let message = format!("Could not find the file {path} in container {name}");
            Fault::new(ErrorCode::NotFound, message)
        }
        error => bare_fault(error),
    }
}

/// A fault without the field or step before its text, and with docker's status.
pub(super) fn bare_fault(error: RuntimeError) -> Fault {
    match error {
        RuntimeError::Invalid { problem, .. } => Fault::new(ErrorCode::Invalid, problem),
        RuntimeError::Failed { problem, .. } => Fault::new(ErrorCode::Internal, problem),
        error => fault(&error),
    }
}

fn path_stat(found: &PathFacts) -> serde_json::Value {
    let (seconds, nanos) = found.modified;
    let at = u64::try_from(seconds).unwrap_or_default() * 1_000 + u64::from(nanos) / 1_000_000;
    json!({
        "name": found.name, "size": found.size, "mode": go_mode(found.mode),
        "mtime": Timestamp(at).to_string(), "linkTarget": found.target,
    })
}

/// Go's `os.FileMode`, which has bits of its own for all but the permissions.
fn go_mode(mode: u32) -> u32 {
    let kind = match mode & 0o170_000 {
        0o040_000 => 1 << 31,
        0o120_000 => 1 << 27,
        0o060_000 => 1 << 26,
        0o020_000 => 1 << 26 | 1 << 21,
        0o010_000 => 1 << 25,
        0o140_000 => 1 << 24,
        _ => 0,
    };
    let special = [(0o4000, 23), (0o2000, 22), (0o1000, 20)];
    let special = special.into_iter().filter(|(bit, _)| mode & bit != 0);
    special.fold(kind | mode & 0o777, |all, (_, bit)| all | 1 << bit)
}

pub(crate) async fn copy_in(node: Arc<Node>, request: ApiRequest) -> Answer {
    let facts = find(&node, &request.parameter)?;
    let path = request.query.get("path").to_owned();
    let own = request.query.flag("copyUIDGID");
    let body = request.into_body().into_data_stream();
    let archive = body.map_err(std::io::Error::other);
    let copied = node.runtime.copy_in(&facts.id, &path, own, Box::pin(archive)).await;
    copied.map_err(of_path(&facts.name, &path))?;
    node.events.container(&facts, "extract-to-dir", &[]);
    Ok(docker_api::empty())
}

/// Docker's time between two readings.
const PERIOD: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_are_those_of_go() {
        assert_eq!(go_mode(0o040_755), 0x8000_01ed);
        assert_eq!(go_mode(0o100_644), 0o644);
        assert_eq!(go_mode(0o120_777), 0x0800_01ff);
        assert_eq!(go_mode(0o041_777), 0x8010_01ff);
    }
}
