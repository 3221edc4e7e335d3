//! Measures a large cluster whose tasks have networks, secrets and HTTP names.
//!
//! Each stack has an overlay, a secret and three services. `web` has an HTTP name, which puts its
//! tasks on the ingress network, and it publishes a port in every tenth stack. `cache` is also on
//! one network that all stacks share. One real worker runs its share of the tasks.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use integration::IMAGE;
use serde_json::{Value, json};

use super::agent::Startup;
use super::fleet::{Fleet, MANAGERS};
use super::real_worker::{RealWorker, SHARED_NETWORK};
use super::{Effort, Show, measure_failover, peak_memory, running_tasks, wait_until_committed};
use crate::client::ApiClient;
use crate::cpu::exact_cpu_time;
use crate::figure::{Figure, median};

/// The number of stacks in each run.
pub const SIZES: [usize; 2] = [200, 2_000];
const STACKS_PER_AGENT: usize = 2;
const WEB_REPLICAS: usize = 5;
const APP_REPLICAS: usize = 40;
const CACHE_REPLICAS: usize = 5;
const TASKS_PER_STACK: usize = WEB_REPLICAS + APP_REPLICAS + CACHE_REPLICAS;
const FIRST_PORT: usize = 20_000;
/// This many clients deploy stacks at the same time.
const CLIENTS: usize = 100;
const READS: usize = 5;

/// # Errors
/// Fails if a step times out, or if the cluster replaces a task while it is being deployed.
pub fn measure(
    stacks: usize,
    effort: Effort,
    show: &mut dyn FnMut(Figure) -> Result<()>,
) -> Result<()> {
    let mut show = |what: &str, unit, ours| {
        show(Figure { name: format!("{stacks} stacks: {what}"), unit, ours, peer: None, rounds: 1 })
    };
    let agents = stacks.div_ceil(STACKS_PER_AGENT);
    let mut fleet = Fleet::start(1, agents, Startup::Stepwise)?;
    fleet.add_agents(fleet.enrolment()?, agents)?;
    let worker = RealWorker::prepare(&fleet)?;

    measure_deploy(&fleet, stacks, &mut show)?;
    measure_failover(&fleet, "all stacks", &mut show)?;
    measure_reads(&fleet, &mut show)?;
    worker.measure_new_tasks(effort.trials, &mut show)?;
    worker.measure_churn(stacks * TASKS_PER_STACK, effort.sample, &mut show)?;
    worker.measure_dead_agents(&mut show)
}

fn measure_deploy(fleet: &Fleet, stacks: usize, show: Show<'_>) -> Result<()> {
    let socket = fleet.leader()?.socket();
    let tasks = stacks * TASKS_PER_STACK;
    let wanted = running_tasks(fleet)? + tasks;
    let next = AtomicUsize::new(0);
    let client = async || {
        let mut client = ApiClient::connect(&socket).await?;
        loop {
            match next.fetch_add(1, Ordering::Relaxed) {
                number if number < stacks => deploy(&mut client, number).await?,
                _ => return anyhow::Ok(()),
            }
        }
    };

    let sent = fleet.megabytes_sent()?;
    let cpu = CpuTimes::of(fleet)?;
    let started = Instant::now();
    fleet.runtime.block_on(futures::future::try_join_all((0..CLIENTS).map(|_| client())))?;
    show("until all requests are accepted", "s", started.elapsed().as_secs_f64())?;

    // The real worker's tasks aren't counted here, and it gets about as many as an agent.
    let simulated = tasks - 2 * tasks / (fleet.size() + 1);
    fleet.wait_until("all tasks", |it| it.started_tasks.load(Ordering::Relaxed) >= simulated)?;
    let took = wait_until_committed(fleet, wanted, started)?;
    show("until all tasks are committed as running", "s", took.as_secs_f64())?;

    let settled = fleet.wait_until_quiet()? - started;
    show("until the agents get no more updates", "s", settled.as_secs_f64())?;
    let CpuTimes { managers, agents } = CpuTimes::of(fleet)?;
    show("the managers' CPU time", "s", (managers - cpu.managers).as_secs_f64())?;
    show("the agents' CPU time", "s", (agents - cpu.agents).as_secs_f64())?;
    show("sent to the agents", "MB", fleet.megabytes_sent()? - sent)?;
    show("highest peak memory of a manager", "MiB", peak_memory(fleet)?)?;

    let cancelled = fleet.counters.cancelled_tasks.load(Ordering::Relaxed);
    show("replacements that were cancelled", "tasks", cancelled as f64)?;
    let stopped = fleet.counters.stopped_tasks.load(Ordering::Relaxed);
    ensure!(stopped == 0, "the cluster stopped {stopped} healthy tasks");
    Ok(())
}

struct CpuTimes {
    managers: Duration,
    /// That of this process, which also has the clients.
    agents: Duration,
}

impl CpuTimes {
    fn of(fleet: &Fleet) -> Result<Self> {
        let managers = fleet.lab.hosts()[..MANAGERS].iter();
        let managers = managers.map(|host| exact_cpu_time(host.pid()?)).sum::<Result<_>>()?;
        Ok(Self { managers, agents: exact_cpu_time(std::process::id())? })
    }
}

/// Makes the requests that `stack deploy` would.
async fn deploy(client: &mut ApiClient, number: usize) -> Result<()> {
    let stack = format!("s{number}");
    let labels = json!({ types::labels::STACK: stack });
    let network = format!("{stack}_default");
    let secret = format!("{stack}_key");
    client
        .create("networks", &json!({ "Name": network, "Driver": "overlay", "Labels": labels }))
        .await?;
    let secret_id = client
        .create("secrets", &json!({ "Name": secret, "Data": "c2VzYW1l", "Labels": labels }))
        .await?;

    let file = json!({ "Name": "key", "UID": "0", "GID": "0", "Mode": 0o444 });
    let service = |name: &str, replicas: usize, shared: Option<Value>| {
        let own = json!({ "Target": network, "Aliases": [name] });
        json!({
            "Name": format!("{stack}_{name}"),
            "Labels": labels,
            "TaskTemplate": {
                "ContainerSpec": {
                    "Image": IMAGE,
                    "Env": ["MODE=production"],
                    "Labels": labels,
                    "Secrets": [{ "SecretID": secret_id, "SecretName": secret, "File": file }],
                },
                "Networks": Vec::from_iter(std::iter::once(own).chain(shared)),
            },
            "Mode": { "Replicated": { "Replicas": replicas } },
        })
    };

    let mut web = service("web", WEB_REPLICAS, None);
    web["Labels"][types::web::HTTP] = format!("{stack}.test:80").into();
    if number.is_multiple_of(10) {
        let port = json!({ "TargetPort": 80, "PublishedPort": FIRST_PORT + number / 10 });
        web["EndpointSpec"] = json!({ "Ports": [port] });
    }
    let cache = service("cache", CACHE_REPLICAS, Some(json!({ "Target": SHARED_NETWORK })));
    for spec in [web, service("app", APP_REPLICAS, None), cache] {
        client.create("services", &spec).await?;
    }
    Ok(())
}

fn measure_reads(fleet: &Fleet, show: Show<'_>) -> Result<()> {
    let leader = fleet.leader()?;
    let mut statuses = Vec::new();
    let mut overviews = Vec::new();
    for _ in 0..READS {
        let started = Instant::now();
        leader.shoal(&["status"])?.ok()?;
        statuses.push(started.elapsed().as_secs_f64() * 1e3);

        let overview =
            async { ApiClient::connect(&leader.socket()).await?.time("shoal/overview").await };
        overviews.push(fleet.runtime.block_on(overview)?.as_secs_f64() * 1e3);
    }
    show("shoal status", "ms", median(&statuses))?;
    show("the dashboard's overview", "ms", median(&overviews))
}
