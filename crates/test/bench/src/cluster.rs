//! Measures the control plane at scale: three real managers, with mutual TLS and fsync, and
//! thousands of simulated agents.
//!
//! The managers and the agents share this machine's CPUs, so the agents' work counts in every
//! time. Each size runs on a new cluster.

mod agent;
mod agent_threads;
mod fleet;
mod overlay_echo;
mod real_worker;
mod slice_store;
pub mod stacks;

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use integration::IMAGE;
use serde_json::{Value, json};

use self::agent::Startup;
use self::fleet::{Fleet, MANAGERS};
use crate::client::ApiClient;
use crate::cpu::{exact_cpu_time, percent_of_a_core};
use crate::figure::{Figure, median, p99};
use crate::memory::memory_mib;

/// The agents and tasks of each run.
pub const SIZES: [(usize, usize); 4] =
    [(100, 10_000), (1_000, 100_000), (5_000, 5_000), (10_000, 1_000_000)];
const REPLICAS_PER_SERVICE: usize = 1_000;
/// Long enough for the leader to finish one trial before the next.
const TRIAL_PAUSE: Duration = Duration::from_millis(40);
const TIMEOUT: Duration = Duration::from_secs(60);

/// How long the parts of a run take that don't depend on its size.
#[derive(Clone, Copy, Debug)]
pub struct Effort {
    /// How long the leader's CPU time is sampled, after a third as long to settle.
    pub sample: Duration,
    /// The number of services with one replica that are timed.
    pub trials: usize,
}

/// # Errors
/// Fails if a step times out, or if the cluster stops a task that it should have kept.
pub fn measure(
    (agents, tasks): (usize, usize),
    effort: Effort,
    show: &mut dyn FnMut(Figure) -> Result<()>,
) -> Result<()> {
    let mut fleet = Fleet::start(0, agents, Startup::Instant)?;
    let mut show = |what: &str, unit, ours| {
        let name = format!("{agents} simulated agents: {what}");
        show(Figure { name, unit, ours, peer: None, rounds: 1 })
    };
    let started = Instant::now();
    fleet.add_agents(fleet.enrolment()?, agents)?;
    show("join all", "s", started.elapsed().as_secs_f64())?;
    fleet.wait_until_quiet()?;
    measure_steady_state(&fleet, "idle", effort.sample, &mut show)?;
    measure_changes(&mut fleet, effort.trials, &mut show)?;
    start_tasks(&fleet, "first", agents)?;
    measure_failover(&fleet, "a task on each", &mut show)?;
    measure_burst(&fleet, tasks, &mut show)?;
    measure_steady_state(&fleet, "with those tasks", effort.sample, &mut show)?;
    measure_failover(&fleet, "those tasks", &mut show)?;
    publish_a_port(&fleet)?;
    measure_steady_state(&fleet, "with a published port too", effort.sample, &mut show)
}

type Show<'a> = &'a mut dyn FnMut(&str, &'static str, f64) -> Result<()>;

/// Measures the leader while nothing changes.
fn measure_steady_state(
    fleet: &Fleet,
    state: &str,
    sample: Duration,
    show: Show<'_>,
) -> Result<()> {
    let pid = fleet.leader()?.pid()?;
    std::thread::sleep(sample / 3);
    let before = write_marker(fleet)?;
    let load = percent_of_a_core(&[vec![pid]], sample)?[0];
    let writes = write_marker(fleet)? - before - 1;
    show(&format!("leader's CPU, {state}"), "%", load)?;
    show(&format!("leader's memory, {state}"), "MiB", memory_mib(pid, "status", "VmRSS:")?)?;
    show(&format!("Raft writes, {state}"), "entries", writes as f64)
}

/// Creates a config, and returns the Raft index of that write.
fn write_marker(fleet: &Fleet) -> Result<u64> {
    let socket = fleet.leader()?.socket();
    fleet.runtime.block_on(async {
        let mut client = ApiClient::connect(&socket).await?;
        let spec = json!({ "Name": format!("marker-{}", clock::now_ms()), "Data": "eA==" });
        let created = client.post("configs/create", &spec).await?;
        let id = created["ID"].as_str().context("the config has no ID")?;
        let config = client.get(&format!("configs/{id}")).await?;
        config["Version"]["Index"].as_u64().context("the config has no version")
    })
}

/// Measures what small changes cost: a service with one replica, and a join.
fn measure_changes(fleet: &mut Fleet, trials: usize, show: Show<'_>) -> Result<()> {
    let socket = fleet.leader()?.socket();
    let pid = fleet.leader()?.pid()?;
    let updates = |fleet: &Fleet| fleet.counters.updates.load(Ordering::Relaxed) as f64;
    let before = updates(fleet);
    let waits = fleet.runtime.block_on(async {
        let mut client = ApiClient::connect(&socket).await?;
        let mut assigned = fleet.counters.last_assignment.subscribe();
        let mut waits = Vec::new();
        for trial in 0..trials {
            let started = tokio::time::Instant::now();
            client.post("services/create", &service(&format!("single-{trial}"), 1)).await?;
            let arrived = assigned.wait_for(|at| at.is_some_and(|at| at > started));
            let at = tokio::time::timeout(TIMEOUT, arrived).await??.unwrap_or(started);
            waits.push((at - started).as_secs_f64() * 1e3);
            tokio::time::sleep(TRIAL_PAUSE).await;
        }
        anyhow::Ok(waits)
    })?;
    show("one replica, request to assignment, p50", "ms", median(&waits))?;
    show("one replica, request to assignment, p99", "ms", p99(&waits))?;
    show("one replica, messages in total", "messages", (updates(fleet) - before) / trials as f64)?;

    let joins = trials.div_ceil(10);
    let enrolment = fleet.enrolment()?;
    let before = updates(fleet);
    let cpu = exact_cpu_time(pid)?;
    for _ in 0..joins {
        fleet.add_agents(enrolment.clone(), 1)?;
    }
    let cpu = (exact_cpu_time(pid)? - cpu).as_secs_f64() * 1e3;
    show("one more join, leader's CPU meanwhile", "ms", cpu / joins as f64)?;
    show("one more join, messages in total", "messages", (updates(fleet) - before) / joins as f64)
}

/// Every node now routes traffic, so all of them send heartbeats more often.
fn publish_a_port(fleet: &Fleet) -> Result<()> {
    let wanted = fleet.counters.started_tasks.load(Ordering::Relaxed) + 1;
    fleet.leader()?.run(&format!("service create -d --name published -p 8080:80 {IMAGE}"))?;
    fleet.wait_until("its task", |it| it.started_tasks.load(Ordering::Relaxed) >= wanted)
}

/// Returns the time from the first request until the leader lists all tasks as running.
fn start_tasks(fleet: &Fleet, name: &str, tasks: usize) -> Result<Duration> {
    let socket = fleet.leader()?.socket();
    let wanted = fleet.counters.started_tasks.load(Ordering::Relaxed) + tasks;
    let started = Instant::now();
    fleet.runtime.block_on(async {
        let mut client = ApiClient::connect(&socket).await?;
        for first in (0..tasks).step_by(REPLICAS_PER_SERVICE) {
            let spec = service(&format!("{name}-{first}"), REPLICAS_PER_SERVICE.min(tasks - first));
            client.post("services/create", &spec).await?;
        }
        anyhow::Ok(())
    })?;
    // Counting costs the leader a scan of all tasks, so it starts only when the agents are done.
    fleet.wait_until("all tasks", |it| it.started_tasks.load(Ordering::Relaxed) >= wanted)?;
    wait_until_committed(fleet, wanted, started)
}

/// Returns the time from `started` until the leader lists this many tasks as running.
fn wait_until_committed(fleet: &Fleet, wanted: usize, started: Instant) -> Result<Duration> {
    let assigned = Instant::now();
    while running_tasks(fleet)? < wanted {
        ensure!(assigned.elapsed() < TIMEOUT * 5, "the leader did not store all reports");
        std::thread::sleep(started.elapsed() / 50);
    }
    Ok(started.elapsed())
}

fn measure_burst(fleet: &Fleet, tasks: usize, show: Show<'_>) -> Result<()> {
    let took = start_tasks(fleet, "burst", tasks)?.as_secs_f64();
    show(&format!("{tasks} tasks, request to committed running"), "s", took)?;
    show(&format!("{tasks} tasks, rate"), "1/s", tasks as f64 / took)?;
    show(&format!("{tasks} tasks, highest peak memory of a manager"), "MiB", peak_memory(fleet)?)
}

fn peak_memory(fleet: &Fleet) -> Result<f64> {
    let mut peak: f64 = 0.0;
    for host in &fleet.lab.hosts()[..MANAGERS] {
        peak = peak.max(memory_mib(host.pid()?, "status", "VmHWM:")?);
    }
    Ok(peak)
}

/// Kills the leader, and starts it again once the others have taken over.
fn measure_failover(fleet: &Fleet, state: &str, show: Show<'_>) -> Result<()> {
    let counters = &fleet.counters;
    let tasks = counters.started_tasks.load(Ordering::Relaxed);
    let sessions = counters.sessions.load(Ordering::SeqCst) + fleet.size();
    let leader = fleet.leader()?;
    let sent = fleet.megabytes_sent()?;
    let started = Instant::now();
    leader.kill()?;
    fleet.wait_until("all agents to reconnect", |it| {
        it.sessions.load(Ordering::SeqCst) >= sessions
            && it.connected.load(Ordering::SeqCst) == fleet.size()
    })?;
    show(
        &format!("leader killed with {state}, until all are back"),
        "s",
        started.elapsed().as_secs_f64(),
    )?;
    // The new leader's wait for reconnections has ended by then, so any replacement has begun.
    let grace = types::limits::DOWN_GRACE_DEFAULT.as_duration() + Duration::from_secs(2);
    leader.start()?;
    std::thread::sleep(grace);
    fleet.wait_until_quiet()?;
    show(
        &format!("leader killed with {state}, sent afterwards"),
        "MB",
        fleet.megabytes_sent()? - sent,
    )?;
    let replaced = counters.started_tasks.load(Ordering::Relaxed) - tasks;
    show(&format!("leader killed with {state}, replaced"), "tasks", replaced as f64)?;
    let stopped = counters.stopped_tasks.load(Ordering::Relaxed);
    ensure!(stopped == 0, "the cluster stopped {stopped} healthy tasks");
    integration::eventually("the former leader to return", TIMEOUT * 2, || {
        let format = "{{.Status.State}}:{{.ManagerStatus.Reachability}}";
        let state = leader.run(&format!("node inspect --format {format} self"))?;
        Ok(state.trim() == "ready:reachable")
    })
}

fn running_tasks(fleet: &Fleet) -> Result<usize> {
    // Asking for the leader lists all nodes, and any manager forwards this to it.
    let socket = fleet.lab.host(1).socket();
    let listing = async { ApiClient::connect(&socket).await?.get("services?status=true").await };
    let services = fleet.runtime.block_on(listing)?;
    let services = services.as_array().context("the services are not a list")?;
    let running = services.iter().filter_map(|it| it["ServiceStatus"]["RunningTasks"].as_u64());
    Ok(running.sum::<u64>() as usize)
}

fn service(name: &str, replicas: usize) -> Value {
    json!({
        "Name": name,
        "TaskTemplate": {
            "ContainerSpec": { "Image": IMAGE, "Env": ["MODE=production"] },
            "Resources": { "Reservations": { "NanoCPUs": 10_000_000, "MemoryBytes": 16 << 20 } },
        },
        "Mode": { "Replicated": { "Replicas": replicas } },
    })
}
