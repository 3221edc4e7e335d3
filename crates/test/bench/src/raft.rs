//! Measures commits to the Raft log, with three members in one process that talk over loopback and
//! each call fsync.
//!
//! The state machine only counts entries. A commit counts once a majority has synced it and the
//! leader has applied it.

use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use base::{Id, Millis};
use futures::StreamExt;
use pki::{
    CertificateRole, CertificateSubject, DataKey, NodeKey, NodeTls, RootCa, accept_stream, wall_now,
};
use state::Snapshot;
use store::{ApplyHalt, Machine, RaftStore, StoreOptions, StoreTuning};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use crate::figure::Figure;

/// Throughput and latency of commits in one run.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Commits {
    pub clients: usize,
    pub commits: u64,
    pub per_second: f64,
    pub p50: Duration,
    pub p99: Duration,
}

/// Bytes of each proposal.
pub const PROPOSAL_BYTES: usize = 1_024;

/// Runs `clients` for `time`. Each waits for the response before it proposes again.
///
/// # Errors
/// Fails if the cluster cannot be made in `dir`, or a proposal fails.
pub async fn commits(dir: &Path, clients: usize, time: Duration) -> Result<Commits> {
    let cluster = Cluster::start(dir, Counter::default(), StoreTuning::default()).await?;
    let leader = cluster.leader().await?;
    let until = Instant::now() + time;
    let started = Instant::now();
    let tasks: Vec<JoinHandle<Result<Vec<Duration>>>> = (0..clients)
        .map(|_| {
            let store = leader.clone();
            tokio::spawn(async move {
                let mut waits = Vec::new();
                while Instant::now() < until {
                    let started = Instant::now();
                    store.propose(vec![b'x'; PROPOSAL_BYTES]).await?;
                    waits.push(started.elapsed());
                }
                Ok(waits)
            })
        })
        .collect();
    let mut waits = Vec::new();
    for task in tasks {
        waits.extend(task.await??);
    }
    let elapsed = started.elapsed();
    cluster.stop().await;
    waits.sort_unstable();
    let at = |share: f64| waits.get((waits.len() as f64 * share) as usize).copied();
    Ok(Commits {
        clients,
        commits: waits.len() as u64,
        per_second: waits.len() as f64 / elapsed.as_secs_f64(),
        p50: at(0.5).context("nothing was committed")?,
        p99: at(0.99).context("nothing was committed")?,
    })
}

/// From the loss of the leader to the next stored proposal, `trials` times.
///
/// # Errors
/// Fails if the cluster cannot be made in `dir`, or nobody takes over.
pub async fn failover(dir: &Path, trials: usize) -> Result<Vec<Duration>> {
    let mut waits = Vec::new();
    for trial in 0..trials {
        let dir = dir.join(trial.to_string());
        let cluster = Cluster::start(&dir, Counter::default(), StoreTuning::default()).await?;
        let leader = cluster.leader().await?;
        leader.propose(vec![b'x'; PROPOSAL_BYTES]).await?;
        let started = Instant::now();
        leader.shutdown().await;
        loop {
            let next = cluster.leader().await?;
            if next.propose(vec![b'x'; PROPOSAL_BYTES]).await.is_ok() {
                break;
            }
        }
        waits.push(started.elapsed());
        cluster.stop().await;
    }
    waits.sort_unstable();
    Ok(waits)
}

/// The slowest write of one client while the members compare a state of 100,000 tasks every few
/// seconds, beside the slowest write while they don't.
///
/// # Errors
/// Fails if the cluster cannot be made in `dir`, or a proposal fails.
pub async fn digest_delay(dir: &Path) -> Result<Figure> {
    const TIME: Duration = Duration::from_secs(20);
    /// The comparison that follows the first election is over after this long.
    const WARM_UP: Duration = Duration::from_secs(6);
    let ballast = crate::scheduler::running(1_000, 1_000, 100);

    let slowest_write = async |name: &str, check_period: Millis| {
        let defaults = StoreTuning::default();
        let tuning = StoreTuning { check_period, snapshot_entries: u64::MAX, ..defaults };
        let machine = Counter { entries: 0, ballast: ballast.clone() };
        let cluster = Cluster::start(&dir.join(name), machine, tuning).await?;
        let leader = cluster.leader().await?;
        tokio::time::sleep(WARM_UP).await;

        let until = Instant::now() + TIME;
        let mut slowest = Duration::ZERO;
        while Instant::now() < until {
            let started = Instant::now();
            leader.propose(vec![b'x'; 16]).await?;
            slowest = slowest.max(started.elapsed());
        }
        cluster.stop().await;
        anyhow::Ok(slowest.as_secs_f64() * 1e3)
    };

    let without = slowest_write("without", Millis::from_secs(3_600)).await?;
    Ok(Figure {
        name: "slowest write during digests of 100,000 tasks".to_owned(),
        unit: "ms",
        ours: slowest_write("with", Millis::from_secs(1)).await?,
        peer: Some((without, "without digests")),
        rounds: 1,
    })
}

/// Counts entries.
#[derive(Clone, Default)]
struct Counter {
    entries: u64,
    /// Only gives snapshots and digests their size.
    ballast: Snapshot,
}

impl Machine for Counter {
    type Reply = u64;
    type View = Self;

    fn apply(&mut self, _index: u64, _payload: &[u8]) -> Result<u64, ApplyHalt> {
        self.entries += 1;
        Ok(self.entries)
    }

    fn view(&self) -> Self {
        self.clone()
    }

    fn encode_snapshot(
        view: &Self,
        sink: &mut dyn FnMut(&[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        sink(&view.entries.to_le_bytes())?;
        wire::encode_snapshot(&view.ballast, sink)
    }

    fn restore(source: &mut dyn Read) -> io::Result<Self> {
        let mut bytes = [0; 8];
        source.read_exact(&mut bytes)?;
        let ballast = wire::decode_snapshot(source).map_err(io::Error::other)?;
        Ok(Self { entries: u64::from_le_bytes(bytes), ballast })
    }
}

struct Cluster {
    members: Vec<(RaftStore<Counter>, JoinHandle<()>)>,
    machine: Counter,
    tuning: StoreTuning,
}

impl Cluster {
    async fn start(dir: &Path, machine: Counter, tuning: StoreTuning) -> Result<Self> {
        let root = RootCa::generate(wall_now())?;
        let mut cluster = Self { members: Vec::new(), machine, tuning };
        for number in 1..=3 {
            let (node, address) = cluster.add(dir, &root, number).await?;
            if number == 1 {
                cluster.members[0].0.bootstrap().await?;
            } else {
                let leader = cluster.leader().await?;
                leader.add_learner(number, node, &address).await?;
                leader.promote(number).await?;
            }
        }
        Ok(cluster)
    }

    async fn add(&mut self, dir: &Path, root: &RootCa, number: u64) -> Result<(Id, String)> {
        let node = Id::from_u128(u128::from(number)).context("numbers begin at 1")?;
        let tls = identity(root, node)?;
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?.to_string();
        let options = StoreOptions {
            dir: dir.join(format!("member-{number}")),
            key: DataKey::generate()?,
            raft_id: number,
            node,
            address: address.clone(),
            tls: Arc::clone(&tls),
            machine: self.machine.clone(),
            on_apply: Box::new(|_| {}),
            tuning: self.tuning,
        };
        std::fs::create_dir_all(dir)?;
        let store = RaftStore::open(options).await?;
        let mut incoming = accept_stream(listener, &tls)?.divert(store.divert());
        let serving = tokio::spawn(async move { while let Some(Ok(_)) = incoming.next().await {} });
        self.members.push((store, serving));
        Ok((node, address))
    }

    async fn leader(&self) -> Result<RaftStore<Counter>> {
        let deadline = Instant::now() + Duration::from_secs(20);
        while Instant::now() < deadline {
            for (store, _) in &self.members {
                if store.leadership().borrow().ready {
                    return Ok(store.clone());
                }
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        bail!("no member is the leader")
    }

    async fn stop(self) {
        for (store, serving) in self.members {
            serving.abort();
            store.shutdown().await;
        }
    }
}

fn identity(root: &RootCa, node: Id) -> Result<Arc<NodeTls>> {
    let key = NodeKey::generate()?;
    let cluster = Id::from_u128(1).context("one is an identity")?;
    let subject = CertificateSubject { node, role: CertificateRole::Manager, cluster };
    let expiry = Millis::from_secs(24 * 3_600);
    let issued = root.issue(&key.signing_request()?, &subject, expiry, wall_now())?;
    Ok(NodeTls::new(&key, &issued.chain_pem, &root.certificate_pem())?)
}
