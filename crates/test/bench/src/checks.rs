//! Measures the CPU time and memory of health checks, compared with `runc exec`.
//!
//! The check's own process is counted on both sides.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use interfaces::runtime::{ContainerBackend, ContainerConfig, ContainerState};
use runtime::ContainerRuntime;
use types::{ContainerSpec, Healthcheck};

use crate::containers::{BUSYBOX, Bundle, config};
use crate::cpu::{children_ms, cpu_ms};
use crate::figure::{Figure, MEBI};

const CONTAINERS: u64 = 20;
const SECONDS: u64 = 20;
/// The number of commands to run on the peer.
const COMMANDS: u64 = 50;

/// CPU time of one check, and memory of the process that makes it.
pub(crate) async fn measure(
    runtime: &ContainerRuntime,
    bundle: Option<&Bundle>,
) -> Result<[Figure; 2]> {
    let ids: Vec<String> = (0..CONTAINERS).map(|number| format!("h{number}")).collect();
    for id in &ids {
        runtime.create(&checked(id)).await?;
        runtime.start(id).await?;
    }
    // The first checks run ahead of schedule.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let shims = shims(runtime).await?;
    let cpu = || shims.iter().map(|pid| cpu_ms(*pid)).sum::<Result<f64>>();
    let before = cpu()?;
    let started = Instant::now();
    tokio::time::sleep(Duration::from_secs(SECONDS)).await;
    let checks = started.elapsed().as_secs_f64() * CONTAINERS as f64;
    let ours = (cpu()? - before) / checks;
    let memory: f64 = shims.iter().map(|pid| proportional_memory(*pid)).sum::<Result<f64>>()?;
    for id in &ids {
        runtime.stop(id, base::Millis::ZERO).await?;
        runtime.remove(id).await?;
    }
    let peer = bundle.map(runc_exec).transpose()?.map(|ms| (ms, "runc exec"));
    Ok([
        Figure {
            name: "CPU time of a health check with true".to_owned(),
            unit: "ms",
            ours,
            peer,
            rounds: checks as usize,
        },
        Figure {
            name: format!("memory of a container's shim, one of {CONTAINERS}"),
            unit: "MiB",
            ours: memory / CONTAINERS as f64 / MEBI,
            peer: None,
            rounds: 1,
        },
    ])
}

fn checked(id: &str) -> ContainerConfig {
    let plain = config(id);
    let healthcheck = Healthcheck {
        test: vec!["CMD".into(), BUSYBOX.into(), "true".into()],
        interval: base::Millis::from_secs(1).into(),
        ..Healthcheck::default()
    };
    let spec = ContainerSpec { healthcheck: Some(healthcheck), ..plain.spec };
    ContainerConfig { spec, ..plain }
}

/// Returns the shims, which are the parents of the running containers.
async fn shims(runtime: &ContainerRuntime) -> Result<Vec<u32>> {
    let all = runtime.observe().await?;
    let pids = all.iter().filter_map(|item| match item.state {
        ContainerState::Running { pid, .. } => Some(pid),
        _ => None,
    });
    let parent = |pid| -> Result<u32> {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
        let line = status.lines().find_map(|line| line.strip_prefix("PPid:"));
        Ok(line.context("no PPid")?.trim().parse()?)
    };
    let shims = pids.map(parent).collect::<Result<Vec<_>>>()?;
    if shims.len() as u64 != CONTAINERS {
        bail!("only {} of {CONTAINERS} containers run", shims.len());
    }
    Ok(shims)
}

/// In bytes, including the process's share of shared pages.
fn proportional_memory(pid: u32) -> Result<f64> {
    let rollup = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup"))?;
    let line = rollup.lines().find_map(|line| line.strip_prefix("Pss:"));
    let kibi: f64 = line.context("no Pss")?.trim().trim_end_matches(" kB").parse()?;
    Ok(kibi * 1024.0)
}

fn runc_exec(bundle: &Bundle) -> Result<f64> {
    let id = format!("shoal-bench-{}-checks", std::process::id());
    bundle.runc(&["run", "-d", "--bundle"], Some(&id))?;
    let before = children_ms()?;
    for _ in 0..COMMANDS {
        bundle.runc(&["exec", &id, BUSYBOX, "true"], None)?;
    }
    let taken = children_ms()? - before;
    bundle.runc(&["delete", "--force", &id], None)?;
    Ok(taken / COMMANDS as f64)
}
