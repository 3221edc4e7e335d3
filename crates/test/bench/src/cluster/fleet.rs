//! Three real managers, and simulated agents that join them as real nodes do.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use agent::{GrpcDialer, ManagerChoice};
use anyhow::{Context, Result, ensure};
use base::IdGenerator;
use futures::{StreamExt as _, TryStreamExt as _};
use integration::{Host, Lab, in_namespace};
use pki::{JoinToken, NodeKey, NodeTls, PinnedConnector};
use tokio::runtime::Runtime;
use types::{DataPath, NodeDescription, Platform, Resources};
use wire::v1;
use wire::v1::bootstrap_client::BootstrapClient;

use super::agent::{FleetCounters, SimulatedAgent};
use crate::production::{cluster_of, leader_of};

const CONCURRENT_JOINS: usize = 32;
/// The limit for any step of the benchmark.
const TIMEOUT: Duration = Duration::from_secs(600);

pub(super) struct Fleet {
    /// Runs the agents, on threads in the network namespace of a host without a daemon. It is
    /// dropped before the lab.
    pub runtime: Runtime,
    pub counters: Arc<FleetCounters>,
    pub lab: Lab,
    pub size: usize,
}

impl Fleet {
    /// Starts the managers. They are drained, so that every task goes to a simulated agent.
    pub(super) fn start() -> Result<Self> {
        shim::open_files::raise().context("cannot raise the limit on open files")?;
        let mut lab = cluster_of(3, 0)?;
        lab.add_client()?;
        for host in lab.hosts() {
            host.shoal(&["node", "update", "--availability", "drain", host.name()])?.ok()?;
        }
        let runtime = in_namespace(&lab.client().netns(), || Ok(Runtime::new()?))?;
        Ok(Self { runtime, counters: Arc::default(), lab, size: 0 })
    }

    pub(super) fn leader(&self) -> Result<&Host> {
        leader_of(&self.lab)
    }

    pub(super) fn enrolment(&self) -> Result<Enrolment> {
        let leader = self.leader()?;
        Ok(Enrolment {
            token: leader.run("swarm join-token -q worker")?.trim().parse()?,
            leader: format!("{}:2377", leader.address()),
            address: self.lab.client().address().parse()?,
            counters: Arc::clone(&self.counters),
        })
    }

    /// Joins `count` more agents, and waits until all are connected.
    pub(super) fn add_agents(&mut self, enrolment: Enrolment, count: usize) -> Result<()> {
        let numbers = futures::stream::iter(self.size..self.size + count).map(Ok);
        let joining = async move {
            numbers.try_for_each_concurrent(CONCURRENT_JOINS, |it| enrolment.join(it)).await
        };
        self.runtime.block_on(self.runtime.spawn(joining))??;
        self.size += count;
        self.wait_until("all agents to connect", |it| {
            it.connected.load(Ordering::SeqCst) == self.size
        })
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
    /// The address of the host that all agents share.
    address: IpAddr,
    counters: Arc<FleetCounters>,
}

impl Enrolment {
    async fn join(&self, number: usize) -> Result<()> {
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
        let agent = SimulatedAgent {
            dialer: GrpcDialer::new(NodeTls::new(&key, &issued.certificate, &pinned.root_pem()?)?),
            managers: ManagerChoice::new(issued.managers),
            ids: IdGenerator::new(number as u128),
            description: self.description(hostname),
            counters: Arc::clone(&self.counters),
            tasks: BTreeMap::new(),
        };
        tokio::spawn(agent.run());
        Ok(())
    }

    fn description(&self, hostname: String) -> NodeDescription {
        let architecture = std::env::consts::ARCH.into();
        NodeDescription {
            hostname,
            platform: Platform { architecture, os: "linux".into(), ..Platform::default() },
            resources: Resources {
                cpu_nanos: 64_000_000_000,
                memory_bytes: 256 << 30,
                ..Resources::default()
            },
            data_path: DataPath { address: Some(self.address), mtu: 1_500, ..DataPath::default() },
            format_level: types::limits::FORMAT_LEVEL,
            ..NodeDescription::default()
        }
    }
}
