//! Three real managers, and simulated agents that join them as real nodes do.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use agent::{GrpcDialer, ManagerChoice};
use anyhow::{Context, Result, ensure};
use base::IdGenerator;
use futures::{StreamExt as _, TryStreamExt as _};
use integration::{Host, IMAGE, Lab};
use pki::{JoinToken, NodeKey, NodeTls, PinnedConnector};
use tokio::runtime::Runtime;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use types::{DataPath, ImageName, NodeDescription, Platform, Resources};
use wire::v1;
use wire::v1::bootstrap_client::BootstrapClient;

use super::agent::{FleetCounters, SimulatedAgent, Startup};
use super::agent_threads::AgentThreads;
use super::overlay_echo::OverlayEcho;
use crate::production::{cluster_of, leader_of};

const CONCURRENT_JOINS: usize = 32;
/// The limit for any step of the benchmark.
const TIMEOUT: Duration = Duration::from_secs(600);
/// The cluster has settled once the agents have been sent nothing for this long.
const QUIET_TIME: Duration = Duration::from_secs(3);
/// Each agent has its own data path address in this range, which is routed to the agents' host.
const AGENT_SUBNET: &str = "10.254.64.0/18";
const FIRST_AGENT_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 254, 64, 1);
/// With a route to both of its addresses, an agent doesn't appear to be behind NAT.
const LAB_SUBNET: &str = "10.254.0.0/16";
pub(super) const MANAGERS: usize = 3;

pub(super) struct Fleet {
    /// They are in the network namespace of a host without a daemon, and end before the lab does.
    threads: AgentThreads,
    /// Runs the API clients.
    pub runtime: Runtime,
    pub counters: Arc<FleetCounters>,
    pub lab: Lab,
    pub agents: Vec<AgentHandle>,
    startup: Startup,
}

pub(super) struct AgentHandle {
    task: AbortHandle,
    failure: Arc<Notify>,
}

impl AgentHandle {
    /// The agent stops responding, both to the managers and on its overlays.
    pub(super) fn kill(&self) {
        self.task.abort();
    }

    pub(super) fn fail_a_task(&self) {
        self.failure.notify_one();
    }
}

impl Fleet {
    /// Starts the real nodes, and threads for this many agents. The managers are drained, so that
    /// they run no tasks.
    pub(super) fn start(real_workers: usize, agents: usize, startup: Startup) -> Result<Self> {
        shim::open_files::raise().context("cannot raise the limit on open files")?;
        let mut lab = cluster_of(MANAGERS, real_workers)?;
        lab.add_client()?;
        for host in &lab.hosts()[..MANAGERS] {
            host.shoal(&["node", "update", "--availability", "drain", host.name()])?.ok()?;
        }

        let client = lab.client();
        client.inside("ip", &["route", "add", "local", AGENT_SUBNET, "dev", "lo"])?.ok()?;
        for host in lab.hosts() {
            host.inside("ip", &["route", "add", AGENT_SUBNET, "via", client.address()])?.ok()?;
        }

        let runtime = Runtime::new()?;
        let threads = AgentThreads::start(&lab.client().netns(), agents)?;
        Ok(Self { threads, runtime, counters: Arc::default(), lab, agents: Vec::new(), startup })
    }

    pub(super) fn size(&self) -> usize {
        self.agents.len()
    }

    pub(super) fn leader(&self) -> Result<&Host> {
        leader_of(&self.lab)
    }

    pub(super) fn enrolment(&self) -> Result<Enrolment> {
        let leader = self.leader()?;
        Ok(Enrolment {
            token: leader.run("swarm join-token -q worker")?.trim().parse()?,
            leader: format!("{}:2377", leader.address()),
            startup: self.startup,
            counters: Arc::clone(&self.counters),
        })
    }

    /// Joins `count` more agents, and waits until all are connected.
    pub(super) fn add_agents(&mut self, enrolment: Enrolment, count: usize) -> Result<()> {
        let numbers = futures::stream::iter(self.size()..self.size() + count);
        let join = async |number: usize| {
            let enrolment = enrolment.clone();
            self.threads.spawn(number, async move { enrolment.join(number).await }).await?
        };
        let joining = numbers.map(&join).buffer_unordered(CONCURRENT_JOINS);
        let joined: Vec<AgentHandle> = self.runtime.block_on(joining.try_collect())?;
        self.agents.extend(joined);
        self.wait_until("all agents to connect", |it| {
            it.connected.load(Ordering::SeqCst) == self.size()
        })
    }

    /// The megabytes that the leaders have sent to the simulated agents so far, before TLS.
    pub(super) fn megabytes_sent(&self) -> Result<f64> {
        let invalid = self.counters.invalid_maps.load(Ordering::Relaxed);
        ensure!(invalid == 0, "the agents could not decode {invalid} network maps");
        Ok(self.counters.update_bytes.load(Ordering::Relaxed) as f64 / 1e6)
    }

    /// Waits until the leader has nothing more to send. Returns when its last update arrived.
    pub(super) fn wait_until_quiet(&self) -> Result<Instant> {
        let updates = || self.counters.updates.load(Ordering::Relaxed);
        let started = Instant::now();
        let mut last = (updates(), started);
        while last.1.elapsed() < QUIET_TIME {
            ensure!(started.elapsed() < TIMEOUT, "the agents keep getting updates");
            std::thread::sleep(Duration::from_millis(50));
            if updates() != last.0 {
                last = (updates(), Instant::now());
            }
        }
        Ok(last.1)
    }

    pub(super) fn wait_until(
        &self,
        what: &str,
        is_done: impl Fn(&FleetCounters) -> bool,
    ) -> Result<()> {
        let started = Instant::now();
        while !is_done(&self.counters) {
            ensure!(
                started.elapsed() < TIMEOUT,
                "timed out waiting for {what}: {:?}",
                self.counters
            );
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    }
}

/// What a new agent needs.
#[derive(Clone)]
pub(super) struct Enrolment {
    token: JoinToken,
    leader: String,
    startup: Startup,
    counters: Arc<FleetCounters>,
}

impl Enrolment {
    async fn join(&self, number: usize) -> Result<AgentHandle> {
        let hostname = format!("simulated-{number}");
        let key = NodeKey::generate()?;
        let pinned = PinnedConnector::new(self.token.digest)?;
        let request = v1::IssueRequest {
            csr: key.signing_request()?,
            token: self.token.text().to_string(),
            hostname: hostname.clone(),
            ..v1::IssueRequest::default()
        };
        let mut client = BootstrapClient::new(pki::channel(&self.leader, pinned.connector())?);
        let issued = client.issue(request).await.context("cannot join an agent")?.into_inner();

        let address = Ipv4Addr::from(u32::from(FIRST_AGENT_ADDRESS) + u32::try_from(number)?);
        let echo = OverlayEcho::bind(address).await?;
        let failure = Arc::new(Notify::new());
        let agent = SimulatedAgent {
            dialer: GrpcDialer::new(NodeTls::new(&key, &issued.certificate, &pinned.root_pem()?)?),
            managers: ManagerChoice::new(issued.managers),
            ids: IdGenerator::new(number as u128),
            description: description(hostname, address)?,
            counters: Arc::clone(&self.counters),
            startup: self.startup,
            tasks: BTreeMap::new(),
            goals: BTreeMap::new(),
            slices: Default::default(),
            used_services: Vec::new(),
            failure: Arc::clone(&failure),
        };
        let task = tokio::spawn(futures::future::join(agent.run(), echo.run()));
        Ok(AgentHandle { task: task.abort_handle(), failure })
    }
}

fn description(hostname: String, address: Ipv4Addr) -> Result<NodeDescription> {
    let architecture = std::env::consts::ARCH.into();
    Ok(NodeDescription {
        hostname,
        platform: Platform { architecture, os: "linux".into(), ..Platform::default() },
        resources: Resources {
            cpu_nanos: 64_000_000_000,
            memory_bytes: 256 << 30,
            ..Resources::default()
        },
        data_path: DataPath {
            address: Some(address.into()),
            mtu: 1_500,
            routes: vec![LAB_SUBNET.parse()?],
            ..DataPath::default()
        },
        // The scheduler would otherwise prefer the real worker, which has the image.
        images: vec![ImageName::parse(IMAGE)?.to_string()],
        format_level: types::limits::FORMAT_LEVEL,
        ..NodeDescription::default()
    })
}
