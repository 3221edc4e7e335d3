//! Measures DNS throughput and latency in a container, and what a large network map costs the
//! resolver.
//!
//! The same client queries Shoal's and Docker's resolvers through 127.0.0.11:53, and each resolver
//! is pinned to one CPU. Where it is permitted, both ends get a higher priority, so that other work
//! doesn't affect the result.

mod client;

use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use integration::{IMAGE, program};
use interfaces::network::{ContainerNetwork, NodeNetworking};
use netd::{DnsClient, Forwarding, NetdClient};
use types::{Attachment, EndpointMode, EndpointPart, NetworkMapUpdate, ServicePart};

pub(crate) use self::client::address_query;
use self::client::{Queries, latencies, rate};
use crate::docker::{Docker, find_program};
use crate::figure::{Figure, MEBI, median};
use crate::network::rig::{Host, Rig, address, id, network_part, open};

/// Takes all measurements, and those of Docker's resolver if its daemon can be started.
///
/// # Errors
/// Fails if Shoal cannot be measured. A peer that cannot be measured is skipped with a reason.
pub async fn measure(rounds: usize) -> Result<Vec<Figure>> {
    let rig = Rig::new()?;
    let ours = ShoalResolver::start(&rig).await?;
    let mut figures = ours.network_map(rounds).await?;
    let peer = DockerResolver::start();
    if let Err(reason) = &peer {
        println!("dns: no peer: {reason:#}");
    }
    let own =
        Queries::of((0..NAMES).map(|n| address_query(&format!("service-{}", n * 97 % SERVICES))));
    let theirs = Queries::of([address_query(PEER_NAME)]);
    for (name, unit, measured) in MEASUREMENTS {
        let mut values = Vec::new();
        let mut peers = Vec::new();
        for _ in 0..rounds {
            values.push(measured(&ours.namespace, &own)?);
            if let Ok(peer) = &peer {
                peers.push(measured(&peer.namespace, &theirs)?);
            }
        }
        let peer = (!peers.is_empty()).then(|| (median(&peers), "docker"));
        figures.push(Figure { name: name.into(), unit, ours: median(&values), peer, rounds });
    }
    ours.stop().await?;
    Ok(figures)
}

type Measured = fn(&File, &Queries) -> Result<f64>;

const MEASUREMENTS: [(&str, &str, Measured); 3] = [
    ("dns: queries per second from one container", "1/s", |namespace, asked| {
        rate(namespace, asked, OTHER_CORE)
    }),
    ("dns: latency, p50", "us", |namespace, asked| {
        latencies(namespace, asked, SERVER_CORE).map(|times| percentile(&times, 50))
    }),
    ("dns: latency, p99", "us", |namespace, asked| {
        latencies(namespace, asked, SERVER_CORE).map(|times| percentile(&times, 99))
    }),
];

/// Returns a percentile of sorted nanoseconds, in microseconds.
fn percentile(times: &[u64], percent: usize) -> f64 {
    times[(times.len() - 1) * percent / 100] as f64 / 1e3
}

/// A host with one container, and the process that answers its queries.
struct ShoalResolver {
    host: Host,
    client: NetdClient,
    namespace: File,
    pid: u32,
    idle: f64,
}

impl ShoalResolver {
    async fn start(rig: &Rig) -> Result<Self> {
        let host = Host::open(rig, 1).await?;
        host.path.update(host.initial_network_map(&[network_part(1)])).await?;
        let attachment =
            Attachment { network: id(NETWORK), v4: Some(Ipv4Addr::from_bits(OWN)), v6: None };
        let wanted = ContainerNetwork {
            id: CONTAINER.into(),
            hostname: CONTAINER.into(),
            attachments: vec![attachment],
            ..ContainerNetwork::default()
        };
        let netns = host.path.attach(&wanted).await?.netns;
        // This binary also acts as netd.
        let options = netd::NetdOptions::new(host.dir.path().to_owned(), "bench".into());
        let client = NetdClient::connect_or_start(options).await?;
        let port = client
            .serve(DnsClient {
                links: Vec::new(),
                id: CONTAINER.into(),
                netns: netns.clone(),
                networks: vec![id(NETWORK)],
                forward: Forwarding::None,
                search: Vec::new(),
            })
            .await?;
        host.path.set_resolver(CONTAINER, port).await?;
        let pid = client.status().await?.pid;
        let namespace = open(&netns)?;
        let idle = resident_mib(pid)?;
        Ok(Self { host, client, namespace, pid, idle })
    }

    /// Measures the cost of 10,000 services with 10 tasks each, and of a change beside them.
    async fn network_map(&self, rounds: usize) -> Result<Vec<Figure>> {
        let mut loads = Vec::new();
        let mut swaps = Vec::new();
        for _ in 0..rounds {
            let full = full();
            let started = Instant::now();
            self.client.update(&full).await?;
            loads.push(started.elapsed().as_secs_f64() * 1e3);
        }
        let used = resident_mib(self.pid)?;
        pin_to_core(self.pid, SERVER_CORE)?;
        for number in 0..SWAPS {
            let swap = swap(number);
            let started = Instant::now();
            self.client.update(&swap).await?;
            swaps.push(started.elapsed().as_secs_f64() * 1e6);
        }
        let figure = |name: &str, unit, ours, rounds| Figure {
            name: format!("dns: {name}"),
            unit,
            ours,
            peer: None,
            rounds,
        };
        Ok(vec![
            figure("resident memory of the resolver without names", "MiB", self.idle, 1),
            figure("load 10,000 services with 10 tasks each", "ms", median(&loads), rounds),
            figure("resident memory of the resolver with them", "MiB", used, 1),
            figure("one endpoint swapped, told and answered, p50", "us", median(&swaps), 1),
        ])
    }

    async fn stop(self) -> Result<()> {
        self.client.stop().await?;
        self.host.path.remove_all().await?;
        self.host.dir.close()?;
        Ok(())
    }
}

fn full() -> NetworkMapUpdate {
    NetworkMapUpdate {
        full: true,
        networks: vec![network_part(1)],
        services: (0..SERVICES).map(service).collect(),
        endpoints: (0..SERVICES * TASKS).map(|number| endpoint(number, number)).collect(),
        ..NetworkMapUpdate::default()
    }
}

fn service(number: u32) -> ServicePart {
    ServicePart {
        network: id(NETWORK),
        service: id(u128::from(SERVICE + number)),
        name: format!("service-{number}"),
        stack: String::new(),
        aliases: Vec::new(),
        mode: EndpointMode::Vip,
        v4: Some(Ipv4Addr::from_bits(VIRTUAL + number)),
        v6: None,
        ports: Vec::new(),
        access: Default::default(),
    }
}

/// The task `task` in the place of `number`.
fn endpoint(number: u32, task: u32) -> EndpointPart {
    let service = number / TASKS;
    let slot = number % TASKS + 1;
    // Use an ID of realistic length.
    let identity = u128::from(task + 1).wrapping_mul(SPREAD);
    let name = format!("service-{service}.{slot}.{}", id::<base::Id>(identity));
    EndpointPart {
        network: id(NETWORK),
        task: id(identity),
        service: Some(id(u128::from(SERVICE + service))),
        node: id(900),
        number: 900,
        v4: Some(Ipv4Addr::from_bits(ADDRESSES + task)),
        v6: None,
        names: vec![name, format!("service-{service}.{slot}")],
        serving: true,
        is_abandoned: false,
        own_ports: Vec::new(),
    }
}

/// Replaces one task with another.
fn swap(number: u32) -> NetworkMapUpdate {
    let gone = endpoint(number, number);
    NetworkMapUpdate {
        removed_endpoints: vec![(gone.network, gone.task)],
        endpoints: vec![endpoint(number, SERVICES * TASKS + number)],
        ..NetworkMapUpdate::default()
    }
}

/// A Docker container on a network that has DNS.
struct DockerResolver {
    namespace: File,
    _docker: Docker,
}

impl DockerResolver {
    fn start() -> Result<Self> {
        find_program("iptables").context("Docker's resolver needs iptables, which is missing")?;
        let archives = tempfile::tempdir()?;
        let archive = archives.path().join("whoami.tar");
        let whoami = program("whoami", "WHOAMI_BIN", true)?;
        let status = Command::new(whoami).arg("image").arg(&archive).status()?;
        if !status.success() {
            bail!("cannot create the image: {status}");
        }
        let docker = Docker::start(archives.path())?;
        docker.docker(&["network", "create", "names"])?;
        docker.docker(&["run", "-d", "--network", "names", "--name", PEER_NAME, IMAGE])?;
        let pid = docker.docker(&["inspect", "-f", "{{.State.Pid}}", PEER_NAME])?;
        pin_to_core(docker.pid()?, SERVER_CORE)?;
        let namespace = open(Path::new(&format!("/proc/{}/ns/net", pid.trim())))?;
        Ok(Self { namespace, _docker: docker })
    }
}

/// Pins all threads of a process to one core, and raises their priority.
fn pin_to_core(pid: u32, core: usize) -> Result<()> {
    let text = pid.to_string();
    let core = core.to_string();
    let status = Command::new("taskset").args(["-a", "-c", "-p", &core, &text]).output()?.status;
    if !status.success() {
        bail!("cannot pin process {pid} to core {core}: {status}");
    }
    for thread in fs::read_dir(format!("/proc/{pid}/task"))?.flatten() {
        raise_priority(&thread.file_name().to_string_lossy());
    }
    Ok(())
}

/// Does nothing if that is not permitted. It avoids real-time priority, with which a Go program can
/// starve the threads that it is waiting for.
fn raise_priority(thread: &str) {
    // With autogroup scheduling, the session's priority is the one that matters.
    drop(fs::write(format!("/proc/{thread}/autogroup"), "-20"));
    drop(Command::new("renice").args(["-n", "-20", "-p", thread]).output());
}

fn resident_mib(pid: u32) -> Result<f64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find(|line| line.starts_with("VmRSS:"));
    let kib = line.and_then(|line| line.split_whitespace().nth(1)).context("no resident size")?;
    Ok(kib.parse::<f64>()? * 1024.0 / MEBI)
}

const SERVER_CORE: usize = 0;
const OTHER_CORE: usize = 1;

const CONTAINER: &str = "asker";
const PEER_NAME: &str = "target";
const NETWORK: u128 = 1001;
const SERVICE: u32 = 1_000_000;
const SERVICES: u32 = 10_000;
const TASKS: u32 = 10;
/// The names that are queried in turn.
const NAMES: u32 = 1_000;
const SWAPS: u32 = 1_000;
/// It is odd, so that multiplying by it keeps different numbers different.
const SPREAD: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;

/// In the subnet of the network.
const VIRTUAL: u32 = address(10, 1, 0, 0);
const OWN: u32 = address(10, 2, 0, 1);
const ADDRESSES: u32 = address(10, 16, 0, 0);

/// Duration of one measurement.
const MEASURED: Duration = Duration::from_secs(2);
