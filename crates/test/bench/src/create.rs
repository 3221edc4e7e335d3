//! Measures the time from `service create` until all replicas run, on one host, compared with
//! Docker Swarm. It also measures the memory of the daemon and the shims.
//!
//! Both log as they do in production, and are timed in the same way: an API client creates the
//! service, and polls until all tasks are running.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use integration::Host;

use crate::docker::Docker;
use crate::figure::{Figure, MEBI, median};
use crate::memory::memory_mib;
use crate::production::{cluster_of, cluster_with_log};
use crate::services::Services;

/// Replicas of the services that are created.
const SIZES: [usize; 2] = [1, 50];
/// Containers that are started one after the other.
const STARTS: usize = 20;
/// The time limit for each measured step.
const TIMEOUT: Duration = Duration::from_secs(120);
/// The cost of polling counts on both sides.
const POLL_PERIOD: Duration = Duration::from_millis(5);
/// A daemon that has just started is still releasing memory.
const IDLE: Duration = Duration::from_secs(10);
/// The names of the figures, and their lines in `smaps_rollup`.
const MEMORY_KINDS: [(&str, &str); 2] = [("proportional", "Pss:"), ("own", "Anonymous:")];

/// Takes all single-host measurements, and Docker Swarm's too if it is installed.
///
/// # Errors
/// Fails if Shoal cannot be measured. A peer that cannot be measured is skipped with a reason.
pub fn measure(rounds: usize) -> Result<Vec<Figure>> {
    let lab = cluster_of(1, 0)?;
    let host = lab.host(1);
    let mut figures = idle(host)?;
    let mut ours = Services::connect(&host.socket())?;
    let docker = Docker::start(lab.folder());
    let docker = docker.inspect_err(|reason| println!("create: no peer: {reason:#}")).ok();
    let mut theirs = docker.as_ref().map(|it| Services::connect(&it.sockets()[0])).transpose()?;

    for replicas in SIZES {
        let mut own = Vec::new();
        let mut peers = Vec::new();
        for round in 0..rounds {
            let name = format!("r{replicas}-{round}");
            own.push(time(&mut ours, &name, replicas)?);
            if let Some(theirs) = &mut theirs {
                peers.push(time(theirs, &name, replicas)?);
            }
        }
        let name = format!("service create to {replicas} running, one host");
        let peer = (!peers.is_empty()).then(|| (median(&peers), "docker swarm"));
        figures.push(Figure { name, unit: "ms", ours: median(&own), peer, rounds });
    }
    figures.push(starts()?);

    let own = shim_memory(&mut ours, host.folder(), "shim")?;
    let peer = theirs.as_mut().zip(docker.as_ref());
    let peer = peer.map(|(theirs, docker)| shim_memory(theirs, docker.folder(), "containerd-shim"));
    let peer = peer.transpose()?;
    figures.extend(MEMORY_KINDS.iter().enumerate().map(|(at, (kind, _))| Figure {
        name: format!("{kind} memory of a shim, p50 of 50"),
        unit: "MiB",
        ours: own[at],
        peer: peer.as_ref().map(|peer| (peer[at], "containerd-shim")),
        rounds: SIZES[1],
    }));
    Ok(figures)
}

/// Milliseconds from the request to the last running replica; the service is removed afterwards.
fn time(services: &mut Services, name: &str, replicas: usize) -> Result<f64> {
    let started = Instant::now();
    services.start(name, replicas)?;
    let took = started.elapsed();
    services.remove(name)?;
    Ok(took.as_secs_f64() * 1e3)
}

pub(crate) fn poll_until(what: &str, mut look: impl FnMut() -> Result<bool>) -> Result<()> {
    let started = Instant::now();
    while !look()? {
        if started.elapsed() > TIMEOUT {
            bail!("{what}: not within {} s", TIMEOUT.as_secs());
        }
        std::thread::sleep(POLL_PERIOD);
    }
    Ok(())
}

/// Measures the memory of an idle daemon that is manager and worker.
fn idle(host: &Host) -> Result<Vec<Figure>> {
    std::thread::sleep(IDLE);
    let used = host.usage()?.bytes as f64 / MEBI;
    let name = "resident memory of an idle daemon, manager and worker".into();
    Ok(vec![Figure { name, unit: "MiB", ours: used, peer: None, rounds: 1 }])
}

/// From the assignment's arrival to running, by the daemon's own log, one container at a time.
/// That takes a daemon of its own, which logs each state of a task.
fn starts() -> Result<Figure> {
    let lab = cluster_with_log(1, 0, "info,agent::task::report=debug")?;
    let host = lab.host(1);
    let mut ours = Services::connect(&host.socket())?;
    ours.start("starts", 0)?;
    for count in 1..=STARTS {
        host.shoal(&["service", "scale", "-d", &format!("starts={count}")])?.ok()?;
        ours.wait_for_running("starts", count)?;
    }
    let ids: Vec<String> = host.tasks("starts")?.into_iter().map(|task| task.id).collect();
    let log = host.log();
    let moment = |id: &str, state: &str| {
        let state = format!("state=\"{state}\"");
        let line = log.lines().find(|line| line.contains(id) && line.contains(&state));
        seconds_of_day(line.with_context(|| format!("task {id} was never {state}"))?)
    };
    let mut waits = Vec::new();
    for id in &ids {
        let wait = moment(id, "running")? - moment(id, "accepted")?;
        // The interval may span midnight.
        waits.push(wait.rem_euclid(24.0 * 3_600.0) * 1e3);
    }
    ours.remove("starts")?;
    let name = "container start, assignment to running, p50".into();
    Ok(Figure { name, unit: "ms", ours: median(&waits), peer: None, rounds: STARTS })
}

/// The time of day at the head of a line of the log: `2026-01-01T12:00:00.000000Z`.
pub fn seconds_of_day(line: &str) -> Result<f64> {
    let time = line.split(['T', 'Z']).nth(1).context("a line has no timestamp")?;
    let parts: Vec<f64> = time.split(':').map(str::parse).collect::<Result<_, _>>()?;
    let [hours, minutes, seconds] = parts[..] else { bail!("`{time}` is not a time of day") };
    Ok(hours * 3_600.0 + minutes * 60.0 + seconds)
}

/// The memory of the processes between the daemon and one container, when fifty are running.
fn shim_memory(services: &mut Services, dir: &Path, word: &str) -> Result<Vec<f64>> {
    services.start("shims", SIZES[1])?;
    let pids = shim_pids(dir, word)?;
    let mut medians = Vec::new();
    for (_, key) in MEMORY_KINDS {
        let sizes = pids.iter().map(|pid| memory_mib(*pid, "smaps_rollup", key));
        medians.push(median(&sizes.collect::<Result<Vec<_>>>()?));
    }
    services.remove("shims")?;
    Ok(medians)
}

/// The processes of `dir` that are shims.
fn shim_pids(dir: &Path, word: &str) -> Result<Vec<u32>> {
    let mut found = Vec::new();
    for entry in fs::read_dir("/proc")?.flatten() {
        let line = fs::read(entry.path().join("cmdline")).unwrap_or_default();
        let line = String::from_utf8_lossy(&line).into_owned();
        let mut words = line.split('\0');
        let is_shim =
            words.any(|item| item.rsplit('/').next().is_some_and(|n| n.starts_with(word)));
        if !is_shim || !line.contains(&*dir.to_string_lossy()) {
            continue;
        }
        found.extend(entry.file_name().to_str().and_then(|name| name.parse::<u32>().ok()));
    }
    if found.is_empty() {
        bail!("no process `{word}` of {}", dir.display());
    }
    Ok(found)
}
