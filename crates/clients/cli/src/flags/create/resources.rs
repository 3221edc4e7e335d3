//! The resource limit and restart options of a standalone container. Unset limits are not sent, so
//! `update` leaves them alone.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::{Value as Json, json};
use types::Ulimit;

use super::merge_objects;
use crate::flags::mounts::parse_ulimit;
use crate::flags::values::{parse_bytes, parse_cpus, parse_swap};

// The part that `update` can change.
#[derive(clap::Args, Debug, Serialize)]
#[command(next_help_heading = "Restarts and limits")]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Resources {
    /// Restart policy: no, always, unless-stopped or on-failure[:N]
    #[arg(long = "restart", value_name = "POLICY", value_parser = parse_restart)]
    restart_policy: Option<Json>,
    /// Number of CPUs, such as 0.5
    #[arg(long = "cpus", value_name = "N", value_parser = parse_cpus)]
    nano_cpus: Option<u64>,
    /// Relative CPU weight when containers compete for CPU time
    #[arg(short, long, value_name = "N")]
    cpu_shares: Option<i64>,
    /// Length of the CPU quota period
    #[arg(long, value_name = "MICROSECONDS")]
    cpu_period: Option<i64>,
    /// CPU time allowed per period
    #[arg(long, value_name = "MICROSECONDS")]
    cpu_quota: Option<i64>,
    /// Length of the real-time scheduling period
    #[arg(long = "cpu-rt-period", value_name = "MICROSECONDS")]
    cpu_realtime_period: Option<i64>,
    /// Real-time CPU time allowed per period
    #[arg(long = "cpu-rt-runtime", value_name = "MICROSECONDS")]
    cpu_realtime_runtime: Option<i64>,
    /// CPUs to run on, such as 0-3 or 0,1
    #[arg(long, value_name = "LIST")]
    cpuset_cpus: Option<String>,
    /// NUMA memory nodes to use
    #[arg(long, value_name = "LIST")]
    cpuset_mems: Option<String>,
    /// Memory limit, such as 512m
    #[arg(short, long, value_name = "SIZE", value_parser = parse_bytes)]
    memory: Option<u64>,
    /// Soft memory limit
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    memory_reservation: Option<u64>,
    /// Limit for memory plus swap, or -1 for unlimited swap
    #[arg(long, value_name = "SIZE", value_parser = parse_swap)]
    memory_swap: Option<i64>,
    /// Maximum number of processes, or -1 for no limit
    #[arg(long, value_name = "N")]
    pids_limit: Option<i64>,
    /// Relative block I/O weight, from 10 to 1000
    #[arg(long, value_name = "N")]
    blkio_weight: Option<u16>,
}

impl Resources {
    pub(super) fn restarts(&self) -> bool {
        let name = self.restart_policy.as_ref().and_then(|policy| policy["Name"].as_str());
        !matches!(name, None | Some("" | "no"))
    }
}

#[derive(clap::Args, Debug, Serialize)]
#[command(next_help_heading = "Restarts and limits")]
#[serde(rename_all = "PascalCase")]
pub(super) struct FixedLimits {
    /// Relative block I/O weight for one device
    #[arg(long, value_name = "DEVICE:N", value_parser = parse_weight)]
    blkio_weight_device: Option<Vec<Json>>,
    /// Limit the bytes per second read from a device
    #[arg(long = "device-read-bps", value_name = "DEVICE:SIZE", value_parser = parse_bps)]
    blkio_device_read_bps: Option<Vec<Json>>,
    /// Limit the bytes per second written to a device
    #[arg(long = "device-write-bps", value_name = "DEVICE:SIZE", value_parser = parse_bps)]
    blkio_device_write_bps: Option<Vec<Json>>,
    /// Limit the read operations per second on a device
    #[arg(long, value_name = "DEVICE:N", value_parser = parse_iops)]
    #[serde(rename = "BlkioDeviceReadIOps")]
    device_read_iops: Option<Vec<Json>>,
    /// Limit the write operations per second on a device
    #[arg(long, value_name = "DEVICE:N", value_parser = parse_iops)]
    #[serde(rename = "BlkioDeviceWriteIOps")]
    device_write_iops: Option<Vec<Json>>,
    /// How readily the kernel swaps out the container's memory, from 0 to 100
    #[arg(long, value_name = "N", value_parser = -1..=100)]
    memory_swappiness: Option<i64>,
    /// Do not kill the container when it is out of memory
    #[arg(long)]
    oom_kill_disable: bool,
    /// OOM score adjustment, from -1000 to 1000; a higher score is killed first
    #[arg(long, value_name = "N")]
    oom_score_adj: Option<i64>,
    /// Parent cgroup for the container
    #[arg(long, value_name = "PATH")]
    cgroup_parent: Option<String>,
    /// Set a ulimit, such as nofile=1024:2048
    #[arg(long, value_name = "NAME=SOFT[:HARD]", value_parser = parse_ulimit)]
    #[serde(skip)]
    ulimit: Vec<Ulimit>,
}

impl FixedLimits {
    pub(super) fn host_config(&self) -> Json {
        let last: BTreeMap<_, _> = self.ulimit.iter().map(|limit| (&limit.name, limit)).collect();
        merge_objects([json!(self), json!({ "Ulimits": last.values().collect::<Vec<_>>() })])
    }
}

fn parse_restart(text: &str) -> Result<Json, String> {
    let (name, count) = text.split_once(':').unwrap_or((text, "0"));
    let count: i64 = count.parse().map_err(|_| format!("`{count}` is not a number of retries"))?;
    Ok(json!({ "Name": name, "MaximumRetryCount": count }))
}

fn split_device(text: &str) -> Result<(&str, &str), String> {
    let parts = text.rsplit_once(':').filter(|(path, _)| path.starts_with("/dev/"));
    parts.ok_or_else(|| "expected a device and a value, such as /dev/sda:100".to_owned())
}

fn parse_weight(text: &str) -> Result<Json, String> {
    let (path, weight) = split_device(text)?;
    match weight.parse::<u16>() {
        Ok(weight @ (0 | 10..=1_000)) => Ok(json!({ "Path": path, "Weight": weight })),
        _ => Err(format!("`{weight}` is not a weight from 10 to 1000")),
    }
}

fn parse_bps(text: &str) -> Result<Json, String> {
    let (path, rate) = split_device(text)?;
    Ok(json!({ "Path": path, "Rate": parse_bytes(rate)? }))
}

fn parse_iops(text: &str) -> Result<Json, String> {
    let (path, rate) = split_device(text)?;
    let rate: u64 = rate.parse().map_err(|_| format!("`{rate}` is not a number"))?;
    Ok(json!({ "Path": path, "Rate": rate }))
}
