//! Validates limits on memory, CPUs, processes and block devices, for a create or an update.
//!
//! As in Docker, a limit that the kernel does not support is dropped with a warning.

use std::collections::BTreeSet;

use docker_api::object::create::{DeviceRate, HostConfig};
use runtime::host::Controller;
use runtime::{HostFeatures, ResourceLimits};
use serde_json::json;
use types::Fault;

use crate::errors::{check_rules, conflict, invalid};

pub(crate) fn limits(host: &HostConfig) -> ResourceLimits {
    let rates =
        |all: &[DeviceRate]| all.iter().map(|item| (item.path.clone(), item.rate)).collect();
    let weights = host.blkio_weight_device.iter();
    ResourceLimits {
        memory: host.memory,
        memory_reservation: host.memory_reservation,
        memory_swap: host.memory_swap,
        memory_swappiness: host.memory_swappiness.map(i64::unsigned_abs),
        oom_kill_disable: host.oom_kill_disable,
        nano_cpus: host.nano_cpus,
        cpu_shares: host.cpu_shares,
        cpu_period: host.cpu_period,
        cpu_quota: host.cpu_quota,
        pids: host.pids_limit.unwrap_or(0),
        cpuset_cpus: host.cpuset_cpus.clone(),
        cpuset_mems: host.cpuset_mems.clone(),
        blkio_weight: host.blkio_weight,
        blkio_weight_devices: weights.map(|item| (item.path.clone(), item.weight.into())).collect(),
        read_bps: rates(&host.blkio_device_read_bps),
        write_bps: rates(&host.blkio_device_write_bps),
        read_iops: rates(&host.blkio_device_read_iops),
        write_iops: rates(&host.blkio_device_write_iops),
    }
}

/// Checks the limits of a new container. Returns warnings.
pub(super) fn check(host: &mut HostConfig, features: &HostFeatures) -> Result<Vec<String>, Fault> {
    let text = "You should always set the Memory limit when using Memoryswap limit, see usage";
    check_rules(&[(host.memory == 0 && host.memory_swap > 0, text)])?;
    check_values(host, features)
}

/// Validates the body of an update in isolation. Returns warnings.
pub(crate) fn check_update(
    change: &mut HostConfig,
    features: &HostFeatures,
) -> Result<Vec<String>, Fault> {
    super::check_unsupported(change)?;
    super::check_restart_policy(&change.restart_policy)?;
    let mut warnings = super::discard_unused(change);
    warnings.extend(check_values(change, features)?);
    Ok(warnings)
}

fn check_values(host: &mut HostConfig, features: &HostFeatures) -> Result<Vec<String>, Fault> {
    host.memory_swappiness = host.memory_swappiness.filter(|value| *value != -1);
    check_memory(host)?;
    check_cpu(host, parse_cpuset(&features.cpus).map_or(1, |all| all.len()))?;
    check_cpuset(("cpus", "CPUs"), &host.cpuset_cpus, &features.cpus)?;
    check_cpuset(("mems", "memory nodes"), &host.cpuset_mems, &features.mems)?;
    let warnings = drop_unsupported(host, features);
    let is_weight = matches!(host.blkio_weight, 0 | 10..=1_000);
    check_rules(&[(!is_weight, "Range of blkio weight is from 10 to 1000")])?;
    Ok(warnings)
}

fn check_memory(host: &HostConfig) -> Result<(), Fault> {
    let HostConfig { memory, memory_swap: swap, memory_reservation: reservation, .. } = *host;
    for (bytes, setting, field) in [
        (memory, "limit", "HostConfig.Memory"),
        (reservation, "reservation", "HostConfig.MemoryReservation"),
    ] {
        if bytes != 0 && bytes < MEMORY_MIN {
            let fault =
                invalid(format!("Minimum memory {setting} allowed is 6MB")).concerning(field);
            return Err(fault.hint(types::small_size_hint(bytes.cast_unsigned())));
        }
    }

    check_rules(&[
        (
            swap < -1 || (swap > 0 && swap < memory),
            "Minimum memoryswap limit should be larger than memory limit, see usage",
        ),
        (
            memory > 0 && memory < reservation,
            "Minimum memory limit can not be less than memory reservation limit, see usage",
        ),
        (
            host.memory_swappiness.is_some_and(|value| !(0..=100).contains(&value)),
            "valid memory swappiness range is 0-100",
        ),
    ])
}

fn check_cpu(host: &HostConfig, cpus: usize) -> Result<(), Fault> {
    let HostConfig { nano_cpus, cpu_period: period, cpu_quota: quota, cpu_shares, .. } = *host;
    let both = |name| format!("Conflicting options: Nano CPUs and CPU {name} cannot both be set");
    check_rules(&[
        (nano_cpus > 0 && period > 0, &both("Period")),
        (nano_cpus > 0 && quota > 0, &both("Quota")),
        (
            !(0..=cpus as i64 * 1_000_000_000).contains(&nano_cpus),
            &format!(
                "range of CPUs is from 0.01 to {cpus}.00, as there are only {cpus} CPUs available"
            ),
        ),
    ])
    .map_err(|fault| fault.concerning("HostConfig.NanoCpus"))?;
    check_rules(&[
        (
            cpu_shares < 0,
            &format!("invalid CPU shares ({cpu_shares}): value must be a positive integer"),
        ),
        (
            !matches!(period, 0 | 1_000..=1_000_000),
            "CPU cfs period can not be less than 1ms (i.e. 1000) or larger than 1s (i.e. 1000000)",
        ),
        ((1..1_000).contains(&quota), "CPU cfs quota can not be less than 1ms (i.e. 1000)"),
    ])
}

fn check_cpuset((kind, noun): (&str, &str), text: &str, online: &str) -> Result<(), Fault> {
    let wrong =
        || invalid(format!("Invalid value {text} for cpuset {kind}: invalid format: {text}"));
    let wanted = parse_cpuset(text).ok_or_else(wrong)?;
    check_rules(&[(
        !wanted.is_subset(&parse_cpuset(online).unwrap_or_default()),
        &format!("Requested {noun} are not available - requested {text}, available: {online}"),
    )])
}

/// Parses a CPU list such as `0-2,7`.
fn parse_cpuset(text: &str) -> Option<BTreeSet<u16>> {
    let mut all = Vec::new();
    for part in text.split_terminator(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let range = first.parse::<u16>().ok()?..=last.parse().ok()?;
        if range.is_empty() || all.len() + range.len() > CPUS_MAX {
            return None;
        }
        all.extend(range);
    }
    Some(all.into_iter().collect())
}

fn drop_unsupported(host: &mut HostConfig, features: &HostFeatures) -> Vec<String> {
    let mut warnings = Vec::new();
    let mut lacks = |feature: &str, result: &str| {
        let cause = "or the cgroup is not mounted";
        warnings.push(format!("Your kernel does not support {feature} {cause}. {result}."));
    };

    drop_without_controller(host, features, &mut lacks);
    if host.memory > 0 && host.memory_swap != -1 && !features.swap_limit {
        lacks("swap limit capabilities", "Memory limited without swap");
        host.memory_swap = -1;
    }
    if !features.swappiness && host.memory_swappiness.take().is_some() {
        lacks("memory swappiness capabilities", "Memory swappiness discarded");
    }
    if !features.oom_kill_disable && std::mem::take(&mut host.oom_kill_disable) {
        lacks("OomKillDisable", "OomKillDisable discarded");
    }
    if !features.blkio_weight && std::mem::take(&mut host.blkio_weight) > 0 {
        lacks("Block I/O weight", "Weight discarded");
    }
    if !features.blkio_weight_device && !host.blkio_weight_device.is_empty() {
        lacks("Block I/O weight_device", "Weight-device discarded");
        host.blkio_weight_device.clear();
    }
    if host.oom_kill_disable && host.memory == 0 {
        let text = "OOM killer is disabled for the container, but no memory limit is set, this can \
                    result in the system running out of resources.";
        warnings.push(text.to_owned());
    }
    warnings
}

/// Calls `lacks` with the feature and the result for each kind of limit that it drops.
fn drop_without_controller(
    host: &mut HostConfig,
    features: &HostFeatures,
    lacks: &mut impl FnMut(&str, &str),
) {
    if !features.has(Controller::Memory) {
        if clear([&mut host.memory]) {
            lacks("memory limit capabilities", "Limitation discarded");
            host.memory_swap = -1;
        }
        if clear([&mut host.memory_reservation]) {
            lacks("memory soft limit capabilities", "Limitation discarded");
        }
    }
    if !features.has(Controller::Pids) && host.pids_limit.take().is_some_and(|limit| limit > 0) {
        lacks("PIDs limit capabilities", "PIDs limit discarded");
    }

    if !features.has(Controller::Cpu) && clear([&mut host.cpu_shares]) {
        lacks("CPU shares", "Shares discarded");
    }
    let quota = [&mut host.nano_cpus, &mut host.cpu_period, &mut host.cpu_quota];
    if features.lacks_cpu_quota && clear(quota) {
        lacks("CPU CFS scheduler", "CPU period/quota discarded");
    }
    if !features.has(Controller::Cpuset) && clear([&mut host.cpuset_cpus, &mut host.cpuset_mems]) {
        lacks("cpuset", "Cpuset discarded");
    }

    let rates = [
        &mut host.blkio_device_read_bps,
        &mut host.blkio_device_write_bps,
        &mut host.blkio_device_read_iops,
        &mut host.blkio_device_write_iops,
    ];
    if !features.has(Controller::Io) && rates.iter().any(|devices| !devices.is_empty()) {
        rates.into_iter().for_each(|devices| devices.clear());
        lacks("Block I/O limits", "Block I/O limits discarded");
    }
}

/// Resets the fields, and returns whether any of them was set.
fn clear<T: Default + PartialEq, const N: usize>(fields: [&mut T; N]) -> bool {
    fields.map(std::mem::take).iter().any(|value| *value != T::default())
}

/// Applies the fields that an update sets. Zero and `null` leave a field unchanged, and an empty
/// list of devices removes their limits.
pub(crate) fn apply_update(host: &mut HostConfig, mut change: HostConfig) -> Result<(), Fault> {
    check_conflicts(host, &change).map_err(|fault| conflict(fault.message))?;
    take(&mut host.restart_policy, &mut change.restart_policy);
    take(&mut host.memory, &mut change.memory);
    take(&mut host.memory_swap, &mut change.memory_swap);
    take(&mut host.memory_reservation, &mut change.memory_reservation);
    take(&mut host.nano_cpus, &mut change.nano_cpus);
    take(&mut host.cpu_shares, &mut change.cpu_shares);
    take(&mut host.cpu_period, &mut change.cpu_period);
    take(&mut host.cpu_quota, &mut change.cpu_quota);
    take(&mut host.cpuset_cpus, &mut change.cpuset_cpus);
    take(&mut host.cpuset_mems, &mut change.cpuset_mems);
    take(&mut host.blkio_weight, &mut change.blkio_weight);
    take(&mut host.blkio_weight_device, &mut change.blkio_weight_device);
    take(&mut host.blkio_device_read_bps, &mut change.blkio_device_read_bps);
    take(&mut host.blkio_device_write_bps, &mut change.blkio_device_write_bps);
    take(&mut host.blkio_device_read_iops, &mut change.blkio_device_read_iops);
    take(&mut host.blkio_device_write_iops, &mut change.blkio_device_write_iops);
    take(&mut host.pids_limit, &mut change.pids_limit);
    host.pids_limit = host.pids_limit.map(|limit| limit.max(0));
    // Clients send back what `inspect` showed, so unchanged values are accepted.
    let rest = json!(change);
    let empty = json!(HostConfig::default());
    let stored = json!(host);
    for (field, value) in rest.as_object().into_iter().flatten() {
        if ![&empty[field], &stored[field], &json!([])].contains(&value) {
            return Err(Fault::invalid(field, "cannot be updated: create the container again"));
        }
    }
    check_memory(host)
}

fn take<T: Default + PartialEq>(field: &mut T, change: &mut T) {
    if *change != T::default() {
        *field = std::mem::take(change);
    }
}

fn check_conflicts(host: &HostConfig, change: &HostConfig) -> Result<(), Fault> {
    let text = |new: &str, old: &str| {
        format!("Conflicting options: {new} cannot be updated as {old} has already been set")
    };
    check_rules(&[
        (change.nano_cpus > 0 && host.cpu_period > 0, &text("Nano CPUs", "CPU Period")),
        (change.nano_cpus > 0 && host.cpu_quota > 0, &text("Nano CPUs", "CPU Quota")),
        (change.cpu_period > 0 && host.nano_cpus > 0, &text("CPU Period", "NanoCPUs")),
        (change.cpu_quota > 0 && host.nano_cpus > 0, &text("CPU Quota", "NanoCPUs")),
        (
            change.memory_swap == 0 && host.memory_swap > 0 && change.memory > host.memory_swap,
            "Memory limit should be smaller than already set memoryswap limit, update the \
             memoryswap at the same time",
        ),
        (
            host.auto_remove && !matches!(change.restart_policy.name.as_str(), "" | "no"),
            "Restart policy cannot be updated because AutoRemove is enabled for the container",
        ),
    ])
}

/// Docker's minimum memory limit.
const MEMORY_MIN: i64 = 6 * 1024 * 1024;
/// The largest `NR_CPUS` of Linux.
const CPUS_MAX: usize = 8_192;
