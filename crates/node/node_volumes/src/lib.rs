//! Carries out the managers' decisions about volumes on one node: replication, moves, failovers,
//! backups and restores.
//!
//! The agent passes in an *order* for each volume that concerns this node, which contains the
//! volume's record. One worker loop per volume brings the disk in line with its order, and the node
//! reports back what it has. This crate never talks to the managers itself.
//!
//! A volume's directory is deleted only after a move, once the new primary has read all of it back
//! and the hashes agree. In every other case it is renamed and retained.

mod blocking_stream;
mod directory;
mod disk_probe;
mod group_commit;
mod group_sync;
mod hung_disk;
mod jobs;
mod loss_record;
mod primary;
mod promotion;
mod reconnect;
mod report;
mod service;
mod shared_state;
mod shutdown;
mod standby;
mod successor;
mod sync_period;
mod sync_schedule;
mod worker;
mod writer_state;

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base::Millis;
use interfaces::Clock;
use interfaces::volumes::{OpenPeer, StandbyAck, VolumeOrder, VolumeWorkerChannels};
use parking_lot::Mutex;
use runtime::ContainerRuntime;
use supervision::{TaskGroup, essential};
use tokio::sync::watch;
use tokio::task::JoinSet;
use types::{NodeId, NodeVolumes, VolumeId};

pub use crate::disk_probe::{DiskProbe, HANG_TIME, NodeDisk, ProbeStep};
pub use crate::jobs::{earlier_targets, list_backups, open_target};
pub use crate::service::VolumeService;
use crate::shared_state::{LocalVolumeData, SharedVolume};

/// Whether the node's disk is in the machine that it is known to belong to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Machine {
    Known,
    /// It may be a copy, which must act as neither a primary nor a standby.
    Unconfirmed,
}

/// The state that the workers of all volumes on this node share.
struct VolumeHost {
    id: NodeId,
    runtime: ContainerRuntime,
    open_peer: OpenPeer,
    report: watch::Sender<Option<NodeVolumes>>,
    standby_answers: watch::Sender<BTreeMap<VolumeId, StandbyAck>>,
    volumes: Mutex<BTreeMap<VolumeId, Arc<SharedVolume>>>,
    commits: group_commit::GroupCommits,
    /// The last measured size of each local volume.
    sizes: Mutex<BTreeMap<String, u64>>,
    /// Held while the disk is read for a report, so async code must never take it.
    publishing: Mutex<()>,
    health: Mutex<report::DirectoryHealth>,
    node_disk: watch::Receiver<NodeDisk>,
}

/// Dropping this stops the workers. Their blocking calls return when the order channels close.
struct WorkerLoops {
    node: Arc<VolumeHost>,
    orders: BTreeMap<VolumeId, watch::Sender<Option<VolumeOrder>>>,
    running: JoinSet<VolumeId>,
}

/// Runs the volume workers until the order channel closes.
async fn run(
    runtime: ContainerRuntime,
    links: VolumeWorkerChannels,
    ports: reconnect::StandbyPorts,
    machine: Machine,
    node_disk: watch::Receiver<NodeDisk>,
) {
    let VolumeWorkerChannels {
        node: id,
        mut orders,
        report,
        acks,
        open: open_peer,
        mut incoming,
        stop,
    } = links;
    let node = Arc::new(VolumeHost {
        id,
        runtime,
        open_peer,
        report,
        standby_answers: acks,
        volumes: Mutex::default(),
        commits: Mutex::default(),
        sizes: Mutex::default(),
        publishing: Mutex::default(),
        health: Mutex::default(),
        node_disk,
    });
    let mut loops =
        WorkerLoops { node: Arc::clone(&node), orders: BTreeMap::new(), running: JoinSet::new() };
    let own = Arc::clone(&node);
    for (id, found) in blocking(move || Ok(own.scan_disk())).await.unwrap_or_default() {
        loops.add(id, found.name.clone(), Some(found), None);
    }

    let mut tasks = TaskGroup::default();
    tasks.spawn("volume-reports", report::refresh_periodically(Arc::clone(&node)));
    tasks.spawn("volume-sizes", report::measure_sizes(Arc::clone(&node)));
    tasks.spawn("standby-ports", ports.run(Arc::clone(&node)));
    let mut helpers = JoinSet::new();
    helpers.spawn(essential("last-sync", shutdown::sync_before_stop(Arc::clone(&node), stop)));

    loop {
        let mut all = orders.borrow_and_update().clone();
        all.retain(|order| machine == Machine::Known || !order.volume.policy().is_replicated);
        loops.distribute_orders(all);
        tokio::select! {
            biased;
            changed = orders.changed() => if changed.is_err() { return },
            Some(ended) = loops.running.join_next() => match ended {
                Ok(id) => drop((loops.orders.remove(&id), node.volumes.lock().remove(&id))),
                Err(error) => tracing::error!(%error, "a volume worker stopped unexpectedly"),
            },
            Some(_) = helpers.join_next() => {}
            Some((peer, stream)) = incoming.recv(), if helpers.len() < STREAMS_MAX => {
                helpers.spawn(standby::accept(Arc::clone(&node), peer, stream));
            }
        }
    }
}

impl WorkerLoops {
    fn add(
        &mut self,
        id: VolumeId,
        name: String,
        found: Option<LocalVolumeData>,
        order: Option<VolumeOrder>,
    ) {
        let (sender, orders) = watch::channel(order);
        let (slot, streams) = SharedVolume::new(id, name, found, orders);
        self.node.volumes.lock().insert(id, Arc::clone(&slot));
        self.orders.insert(id, sender);
        self.running.spawn(worker::run(Arc::clone(&self.node), slot, streams));
    }

    fn distribute_orders(&mut self, all: Vec<VolumeOrder>) {
        let mut all: BTreeMap<_, _> = all.into_iter().map(|item| (item.volume.id, item)).collect();
        for (id, sender) in &self.orders {
            sender.send_if_modified(|known| std::mem::replace(known, all.remove(id)) != *known);
        }
        for (id, order) in all {
            self.add(id, order.volume.name.clone(), None, Some(order));
        }
        self.node.publish();
    }
}

impl VolumeHost {
    /// Contains a directory for each standby copy. A single rename turns that into a volume.
    fn copies_dir(&self) -> PathBuf {
        self.runtime.volumes().dir().join(".copies")
    }

    /// For temporary files. It is emptied when the daemon starts.
    fn scratch_dir(&self) -> PathBuf {
        self.runtime.volumes().dir().join(".scratch")
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    interfaces::run_blocking(work).await?
}

fn now() -> Millis {
    clock::SystemClock.monotonic()
}

/// The time between two reports, between two lease requests, and between retries.
const TICK: Duration = Duration::from_secs(1);

/// The limit on incoming streams. Each copy on this node keeps one open.
const STREAMS_MAX: usize = 4_096;
