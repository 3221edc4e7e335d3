//! Measures what a rolling update costs the workers of a cluster of real daemons.
//!
//! The service has a published port, so every node follows every step of the update. A worker's
//! CPU time is that of its daemon and its `netd`.

use std::time::{Duration, Instant};

use anyhow::Result;
use integration::{Host, IMAGE, eventually};

use crate::cpu::{group_times, percent_of_a_core};
use crate::figure::{Figure, median};
use crate::idle::processes;
use crate::memory::memory_mib;
use crate::production::cluster_of;

const MANAGERS: usize = 3;
const NODES: usize = 30;
const REPLICAS: usize = 300;
const TIMEOUT: Duration = Duration::from_secs(600);
const SAMPLE: Duration = Duration::from_secs(15);

/// # Errors
/// Fails if the cluster cannot be formed, or the update does not complete.
pub fn measure() -> Result<Vec<Figure>> {
    let lab = cluster_of(MANAGERS, NODES - MANAGERS)?;
    let manager = lab.host(1);
    let workers = &lab.hosts()[MANAGERS..];
    let groups = workers.iter().map(processes).collect::<Result<Vec<_>>>()?;
    let memory_before = own_memory(workers)?;
    manager.run(&format!(
        "service create -d --name web --replicas {REPLICAS} --update-parallelism {NODES} \
         -p 8080:80 {IMAGE}"
    ))?;
    manager.wait_for_running("web", REPLICAS, TIMEOUT)?;
    let load = median(&percent_of_a_core(&groups, SAMPLE)?);

    let before = group_times(&groups)?;
    let started = Instant::now();
    manager.run("service update -d --force web")?;
    eventually("the update to complete", TIMEOUT, || {
        std::thread::sleep(Duration::from_millis(500));
        let format = "{{if .UpdateStatus}}{{.UpdateStatus.State}}{{end}}";
        let state = manager.shoal(&["service", "inspect", "--format", format, "web"])?.ok()?;
        Ok(state.trim() == "completed")
    })?;
    let took = started.elapsed().as_secs_f64();
    let used = group_times(&groups)?.into_iter().zip(before).map(|(after, before)| after - before);
    let used: Vec<f64> = used.map(|used| used.as_secs_f64()).collect();

    manager.run("service rm web")?;
    std::thread::sleep(SAMPLE);
    let figure = |what: &str, unit, ours| {
        let name = format!("{REPLICAS} replicas on {NODES} nodes: {what}");
        Figure { name, unit, ours, peer: None, rounds: 1 }
    };
    Ok(vec![
        figure("CPU of a worker while they run", "%", load),
        figure("rolling update", "s", took),
        figure("CPU time of a worker for that update", "s", median(&used)),
        figure("a worker's own memory before them", "MiB", memory_before),
        figure("a worker's own memory after their removal", "MiB", own_memory(workers)?),
    ])
}

fn own_memory(workers: &[Host]) -> Result<f64> {
    let own = |host: &Host| memory_mib(host.pid()?, "status", "RssAnon:");
    Ok(median(&workers.iter().map(own).collect::<Result<Vec<_>>>()?))
}
