//! Measures the one real worker among the simulated agents, from inside one of its containers.
//!
//! The container sends datagrams to virtual IPs. A reply proves that the worker's load balancer and
//! routes have led to an agent that is alive.

use std::net::{Ipv4Addr, UdpSocket};
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use integration::{Host, IMAGE, LONG, eventually, in_namespace};
use serde_json::{Value, json};

use super::fleet::{Fleet, MANAGERS};
use super::{Show, TIMEOUT};
use crate::client::ApiClient;
use crate::cpu::percent_of_a_core;
use crate::figure::{median, p99};
use crate::idle::processes;
use crate::memory::memory_mib;
use crate::reach::look_up;

pub(super) const SHARED_NETWORK: &str = "shared";
const ECHO_PORT: u16 = 7;
const POLL_PERIOD: Duration = Duration::from_millis(3);
/// Long enough for the updates about one task to reach all agents before the next trial.
const TRIAL_PAUSE: Duration = Duration::from_millis(300);
/// This covers the time until dead agents count as down, and their tasks are replaced.
const LOSS_WINDOW: Duration = Duration::from_secs(25);
const DATAGRAM_PERIOD: Duration = Duration::from_millis(10);

pub(super) struct RealWorker<'a> {
    fleet: &'a Fleet,
    host: &'a Host,
    /// The namespace of a container on the shared network.
    container: PathBuf,
}

impl<'a> RealWorker<'a> {
    /// Creates the shared network, and starts a container on it.
    pub(super) fn prepare(fleet: &'a Fleet) -> Result<Self> {
        let host = fleet.lab.host(MANAGERS + 1);
        let leader = fleet.leader()?;
        leader
            .run(&format!("network create -d overlay --subnet 10.200.0.0/17 {SHARED_NETWORK}"))?;
        leader.run(&format!(
            "service create -d --name probe --network {SHARED_NETWORK} \
             --constraint node.hostname=={} {IMAGE}",
            host.name()
        ))?;

        let tasks = leader.wait_for_running("probe", 1, LONG)?;
        Ok(Self { fleet, host, container: host.task_netns(&tasks[0].id) })
    }

    /// Returns a service on the shared network, whose tasks run on simulated agents.
    fn remote_service(&self, name: &str, replicas: usize) -> Value {
        json!({
            "Name": name,
            "TaskTemplate": {
                "ContainerSpec": { "Image": IMAGE },
                "Networks": [{ "Target": SHARED_NETWORK }],
                "Placement": { "Constraints": [format!("node.hostname!={}", self.host.name())] },
            },
            "Mode": { "Replicated": { "Replicas": replicas } },
        })
    }

    /// Scales services from zero to one. They exist beforehand, because the resolver would pass a
    /// name that it doesn't know to the host's DNS server.
    pub(super) fn measure_new_tasks(&self, trials: usize, show: Show<'_>) -> Result<()> {
        let runtime = &self.fleet.runtime;
        let mut client = runtime.block_on(ApiClient::connect(&self.fleet.leader()?.socket()))?;
        let names: Vec<String> = (0..trials).map(|trial| format!("new-{trial}")).collect();
        for name in &names {
            runtime.block_on(client.create("services", &self.remote_service(name, 0)))?;
        }
        self.fleet.wait_until_quiet()?;

        let mut since_request = Vec::new();
        let mut since_running = Vec::new();
        for name in names {
            let known = runtime.block_on(client.get(&format!("services/{name}")))?;
            let update = format!("services/{name}/update?version={}", known["Version"]["Index"]);
            let started = Instant::now();
            runtime.block_on(client.post(&update, &self.remote_service(&name, 1)))?;
            let reached = in_namespace(&self.container, move || wait_until_reached(&name))?;

            let running = self.fleet.counters.last_start.borrow().context("no task has started")?;
            since_request.push((reached - started).as_secs_f64() * 1e3);
            since_running.push((reached - running.into_std()).as_secs_f64() * 1e3);
            std::thread::sleep(TRIAL_PAUSE);
        }

        for (since, waits) in [("request", since_request), ("running", since_running)] {
            let name = format!("one new task, {since} to reached from the real worker");
            show(&format!("{name}, p50"), "ms", median(&waits))?;
            show(&format!("{name}, p99"), "ms", p99(&waits))?;
        }
        Ok(())
    }

    /// Measures the daemon, netd and the proxy while 1% of all tasks fail each minute.
    pub(super) fn measure_churn(
        &self,
        tasks: usize,
        sample: Duration,
        show: Show<'_>,
    ) -> Result<()> {
        let proxy = std::fs::read_to_string(self.host.run_dir().join("webd/webd.pid"))?;
        let pids = [processes(self.host)?, vec![proxy.trim().parse()?]].concat();
        let groups = [pids.clone(), vec![self.fleet.leader()?.pid()?]];
        let period = Duration::from_secs(60).div_f64(tasks as f64 / 100.0);
        let started_tasks = || self.fleet.counters.started_tasks.load(Ordering::Relaxed);

        let (loads, replaced) = std::thread::scope(|scope| {
            let sampler = scope.spawn(|| {
                // Replacements only start after the restart delay.
                std::thread::sleep(sample / 3);
                let before = started_tasks();
                anyhow::Ok((percent_of_a_core(&groups, sample)?, started_tasks() - before))
            });
            let mut due = Instant::now();
            for agent in self.fleet.agents.iter().cycle().take_while(|_| !sampler.is_finished()) {
                agent.fail_a_task();
                due += period;
                std::thread::sleep(due.saturating_duration_since(Instant::now()));
            }
            sampler.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })?;

        let memory = pids.iter().map(|pid| memory_mib(*pid, "smaps_rollup", "Pss:"));
        show("churn: tasks replaced", "1/min", replaced as f64 * 60.0 / sample.as_secs_f64())?;
        show("churn: the real worker's CPU", "%", loads[0])?;
        show("churn: the real worker's memory", "MiB", memory.sum::<Result<f64>>()?)?;
        show("churn: the leader's CPU", "%", loads[1])
    }

    /// Kills a tenth of the agents, and finds the last datagram that was still sent to one of them.
    pub(super) fn measure_dead_agents(&self, show: Show<'_>) -> Result<()> {
        let agents = &self.fleet.agents;
        let leader = self.fleet.leader()?;
        let spec = self.remote_service("everywhere", agents.len());
        let create =
            async { ApiClient::connect(&leader.socket()).await?.create("services", &spec).await };
        self.fleet.runtime.block_on(create)?;
        leader.wait_for_running("everywhere", agents.len(), TIMEOUT)?;
        self.fleet.wait_until_quiet()?;
        let address = in_namespace(&self.container, || {
            eventually("the service's name", TIMEOUT, || look_up("everywhere"))
        })?;

        let dead = agents.len().div_ceil(10);
        agents[..dead].iter().for_each(|agent| agent.kill());
        let outage = in_namespace(&self.container, move || last_loss(address))?;
        let name = format!("{dead} agents die, until the real worker no longer routes to them");
        show(&name, "s", outage.as_secs_f64())
    }
}

/// Returns when the service's task is listed in DNS, and has responded through the virtual IP.
fn wait_until_reached(service: &str) -> Result<Instant> {
    let started = Instant::now();
    let mut sockets = Vec::new();
    while !sockets.iter().any(has_reply) {
        ensure!(started.elapsed() < TIMEOUT, "cannot reach service {service}");
        if look_up(&format!("tasks.{service}"))?.is_some() {
            sockets.push(send_datagram(look_up(service)?.context("no virtual IP")?)?);
        }
        std::thread::sleep(POLL_PERIOD);
    }
    Ok(Instant::now())
}

/// Sends datagrams for a while, and returns when the last one without a reply was sent.
fn last_loss(address: Ipv4Addr) -> Result<Duration> {
    let started = Instant::now();
    let mut sent = Vec::new();
    while started.elapsed() < LOSS_WINDOW {
        sent.push((started.elapsed(), send_datagram(address)?));
        std::thread::sleep(DATAGRAM_PERIOD);
    }
    // A busy agent's reply is late, but not lost.
    std::thread::sleep(Duration::from_secs(3));

    let lost = sent.iter().rfind(|(_, socket)| !has_reply(socket));
    let (at, _) = lost.context("no datagram went to a dead agent")?;
    ensure!(*at < LOSS_WINDOW - Duration::from_secs(1), "datagrams are still being lost");
    Ok(*at)
}

/// Each datagram has its own source port, so that the load balancer chooses a task for it.
fn send_datagram(address: Ipv4Addr) -> Result<UdpSocket> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.set_nonblocking(true)?;
    socket.send_to(b"ping", (address, ECHO_PORT))?;
    Ok(socket)
}

fn has_reply(socket: &UdpSocket) -> bool {
    socket.recv(&mut [0; 4]).is_ok()
}
