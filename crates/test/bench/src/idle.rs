//! Measures what real daemons cost while their cluster has nothing to do.
//!
//! A node's CPU time includes its `netd`, and Docker's includes its containerd.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};
use integration::Host;

use crate::cpu::percent_of_a_core;
use crate::docker::Docker;
use crate::figure::{Figure, median};
use crate::production::cluster_of;

/// Joins and first probes are over by then.
const SETTLE_TIME: Duration = Duration::from_secs(20);
/// Covers the longest period of a node's own checks.
const MEASURED_TIME: Duration = Duration::from_secs(120);
const MANAGERS: usize = 3;

/// # Errors
/// Fails if a cluster cannot be formed. A peer that cannot be measured is skipped with a reason.
pub fn measure() -> Result<Vec<Figure>> {
    let mut figures = vec![single_manager()?];
    for nodes in [30, 99] {
        figures.extend(cluster(nodes)?);
    }
    Ok(figures)
}

fn single_manager() -> Result<Figure> {
    let lab = cluster_of(1, 0)?;
    let docker =
        Docker::start(lab.folder()).inspect_err(|reason| println!("idle: no peer: {reason:#}"));

    // dockerd has short-lived children while it sets up the ingress network.
    std::thread::sleep(SETTLE_TIME);
    let mut groups = vec![processes(lab.host(1))?];
    if let Ok(docker) = &docker {
        groups.push(with_children(docker.pid()?)?);
    }

    let loads = percent_of_a_core(&groups, MEASURED_TIME)?;
    let peer = loads.get(1).map(|load| (*load, "Docker Swarm"));
    Ok(Figure { peer, ..figure("CPU of a single idle manager".into(), "%", loads[0]) })
}

fn cluster(nodes: usize) -> Result<Vec<Figure>> {
    let lab = cluster_of(MANAGERS, nodes - MANAGERS)?;
    let groups = lab.hosts().iter().map(processes).collect::<Result<Vec<_>>>()?;
    std::thread::sleep(SETTLE_TIME);
    let name = lab.host(1).leader()?;
    let leader = lab.hosts().iter().position(|host| host.name() == name).context("no leader")?;
    let packets = || lab.hosts()[MANAGERS..].iter().map(packets).sum::<Result<u64>>();
    let before = packets()?;
    let loads = percent_of_a_core(&groups, MEASURED_TIME)?;
    let rate =
        (packets()? - before) as f64 / (nodes - MANAGERS) as f64 / MEASURED_TIME.as_secs_f64();
    Ok(vec![
        figure(format!("CPU of an idle worker, {nodes} nodes"), "%", median(&loads[MANAGERS..])),
        figure(format!("packets to and from an idle worker, {nodes} nodes"), "1/s", rate),
        figure(format!("CPU of an idle leader, {nodes} nodes"), "%", loads[leader]),
    ])
}

fn figure(name: String, unit: &'static str, ours: f64) -> Figure {
    Figure { name, unit, ours, peer: None, rounds: 1 }
}

pub(crate) fn processes(host: &Host) -> Result<Vec<u32>> {
    Ok(vec![host.pid()?, host.netd()?.as_raw().try_into()?])
}

fn with_children(parent: u32) -> Result<Vec<u32>> {
    let is_child = |pid: &u32| {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        status.contains(&format!("\nPPid:\t{parent}\n"))
    };
    let all =
        fs::read_dir("/proc")?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    Ok(all.filter(is_child).chain([parent]).collect())
}

/// Returns how many packets the host has sent and received in total.
fn packets(host: &Host) -> Result<u64> {
    let table = fs::read_to_string(format!("/proc/{}/net/dev", host.pid()?))?;
    let row =
        table.lines().find_map(|line| line.trim().strip_prefix("eth0:")).context("no eth0")?;
    // Each direction has eight columns, of which the second counts packets.
    Ok(row.split_whitespace().skip(1).step_by(8).map(str::parse::<u64>).sum::<Result<_, _>>()?)
}
