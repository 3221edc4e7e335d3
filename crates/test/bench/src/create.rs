//! Measures the time from `service create` until all replicas run, on one host, compared with
//! Docker Swarm. It also measures the memory of the daemon and the shims.
//!
//! Both are timed in the same way: the CLI creates the service, and is polled until it lists all
//! tasks as running.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use integration::{Host, IMAGE, joined};

use crate::docker::Docker;
use crate::figure::{Figure, MEBI, median};
use crate::memory::memory_mib;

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

/// An orchestrator that can create and list services.
pub(crate) trait Swarm {
    /// Returns as soon as the service is stored.
    fn create(&self, name: &str, replicas: usize) -> Result<()>;
    fn running(&self, name: &str) -> Result<usize>;
    /// Returns once all of the service's tasks have stopped.
    fn remove(&self, name: &str) -> Result<()>;
}

/// Takes all single-host measurements, and Docker Swarm's too if it is installed.
///
/// # Errors
/// Fails if Shoal cannot be measured. A peer that cannot be measured is skipped with a reason.
pub fn measure(rounds: usize) -> Result<Vec<Figure>> {
    let lab = joined(1, 0)?;
    let ours = ShoalSwarm { host: lab.host(1) };
    let mut figures = idle(ours.host)?;
    let docker = Docker::start(lab.folder());
    if let Err(reason) = &docker {
        println!("create: no peer: {reason:#}");
    }
    for replicas in SIZES {
        let mut own = Vec::new();
        let mut peers = Vec::new();
        for round in 0..rounds {
            let name = format!("r{replicas}-{round}");
            own.push(time(&ours, &name, replicas)?);
            if let Ok(docker) = &docker {
                peers.push(time(docker, &name, replicas)?);
            }
        }
        let name = format!("service create to {replicas} running, one host");
        let peer = (!peers.is_empty()).then(|| (median(&peers), "docker swarm"));
        figures.push(Figure { name, unit: "ms", ours: median(&own), peer, rounds });
    }
    figures.push(starts(ours.host)?);
    figures.extend(shims(&ours, docker.as_ref().ok())?);
    Ok(figures)
}

/// Milliseconds from the command to the last running replica; the service is removed afterwards.
fn time(swarm: &impl Swarm, name: &str, replicas: usize) -> Result<f64> {
    let started = Instant::now();
    swarm.create(name, replicas)?;
    poll_until(&format!("{replicas} running tasks"), || Ok(swarm.running(name)? == replicas))?;
    let took = started.elapsed();
    swarm.remove(name)?;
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

struct ShoalSwarm<'a> {
    host: &'a Host,
}

impl Swarm for ShoalSwarm<'_> {
    fn create(&self, name: &str, replicas: usize) -> Result<()> {
        let count = replicas.to_string();
        let args = ["service", "create", "-d", "--name", name, "--replicas", &count, IMAGE];
        self.host.shoal(&args)?.ok().map(drop)
    }

    fn running(&self, name: &str) -> Result<usize> {
        let args = ["service", "ps", "--format", "{{.CurrentState}}", name];
        let lines = self.host.shoal(&args)?.lines()?;
        Ok(lines.iter().filter(|line| line.starts_with("Running")).count())
    }

    fn remove(&self, name: &str) -> Result<()> {
        self.host.shoal(&["service", "rm", name])?.ok()?;
        poll_until("its containers to exit", || {
            let args = ["info", "--format", "{{.ContainersRunning}}"];
            Ok(self.host.shoal(&args)?.ok()?.trim() == "0")
        })
    }
}

/// Measures the memory of an idle daemon that is manager and worker.
fn idle(host: &Host) -> Result<Vec<Figure>> {
    std::thread::sleep(IDLE);
    let used = host.usage()?.bytes as f64 / MEBI;
    let name = "resident memory of an idle daemon, manager and worker".into();
    Ok(vec![Figure { name, unit: "MiB", ours: used, peer: None, rounds: 1 }])
}

/// From the assignment's arrival to running, by the daemon's own log, one container at a time.
fn starts(host: &Host) -> Result<Figure> {
    let ours = ShoalSwarm { host };
    ours.create("starts", 0)?;
    for count in 1..=STARTS {
        host.shoal(&["service", "scale", "-d", &format!("starts={count}")])?.ok()?;
        poll_until("one more running task", || Ok(ours.running("starts")? == count))?;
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
fn shims(ours: &ShoalSwarm<'_>, docker: Option<&Docker>) -> Result<Vec<Figure>> {
    let count = SIZES[1];
    let kinds = [("proportional", "Pss:"), ("own", "Anonymous:")];
    let measured = |swarm: &dyn Swarm, dir: &Path, word: &str| {
        swarm.create("shims", count)?;
        poll_until("its containers", || Ok(swarm.running("shims")? == count))?;
        let pids = shim_pids(dir, word)?;
        let mut medians = Vec::new();
        for (_, key) in kinds {
            let sizes = pids.iter().map(|pid| memory_mib(*pid, "smaps_rollup", key));
            medians.push(median(&sizes.collect::<Result<Vec<_>>>()?));
        }
        swarm.remove("shims")?;
        anyhow::Ok(medians)
    };
    let own = measured(ours, ours.host.folder(), "shim")?;
    let peer = docker.map(|it| measured(it, it.folder(), "containerd-shim")).transpose()?;
    let figure = |(at, (kind, _)): (usize, &(&str, &str))| Figure {
        name: format!("{kind} memory of a shim, p50 of 50"),
        unit: "MiB",
        ours: own[at],
        peer: peer.as_ref().map(|peer| (peer[at], "containerd-shim")),
        rounds: count,
    };
    Ok(kinds.iter().enumerate().map(figure).collect())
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
