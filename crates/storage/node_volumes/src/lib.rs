//! Carries out the managers' decisions about volumes on one node: replication, moves, failovers,
//! backups and restores.
//!
//! The agent passes in an *order* for each volume that concerns this node, which contains the
//! volume's record. One worker loop per volume brings the disk in line with its order, and the node
//! reports back what it has. This crate never talks to the managers itself.
//!
//! A volume's directory is deleted only after a move, once the new primary has read all of it back
//! and the hashes agree. In every other case it is renamed and retained.

mod commit;
mod directory;
mod duty;
mod group;
mod handover;
mod holder;
mod home;
mod jobs;
mod link;
mod report;
mod schedule;
mod service;
mod shutdown;
mod slot;

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use base::Millis;
use interfaces::Clock;
use interfaces::volumes::{HolderAnswer, OpenPeer, VolumeLinks, VolumeOrder};
use runtime::ContainerRuntime;
use tokio::sync::watch;
use tokio::task::JoinSet;
use types::{NodeId, NodeVolumes, VolumeId};

pub use crate::jobs::{list_backups, open_target};
pub use crate::service::VolumeService;
use crate::slot::{Found, Slot};

/// The state that the workers of all volumes on this node share.
struct Node {
    id: NodeId,
    runtime: ContainerRuntime,
    open: OpenPeer,
    report: watch::Sender<Option<NodeVolumes>>,
    answers: watch::Sender<BTreeMap<VolumeId, HolderAnswer>>,
    slots: Mutex<BTreeMap<VolumeId, Arc<Slot>>>,
    commits: commit::Commits,
    /// The last measured size of each local volume.
    sizes: Mutex<BTreeMap<String, u64>>,
    health: Mutex<report::Health>,
}

/// Dropping this stops the workers. Their blocking calls return when the order channels close.
struct Loops {
    node: Arc<Node>,
    orders: BTreeMap<VolumeId, watch::Sender<Option<VolumeOrder>>>,
    running: JoinSet<VolumeId>,
}

/// Runs the volume workers until the order channel closes.
async fn keep(runtime: ContainerRuntime, links: VolumeLinks) {
    let VolumeLinks { node: id, mut orders, report, answers, open, mut incoming, stop } = links;
    let node = Arc::new(Node {
        id,
        runtime,
        open,
        report,
        answers,
        slots: Mutex::default(),
        commits: Mutex::default(),
        sizes: Mutex::default(),
        health: Mutex::default(),
    });
    let mut loops =
        Loops { node: Arc::clone(&node), orders: BTreeMap::new(), running: JoinSet::new() };
    let own = Arc::clone(&node);
    for (id, found) in blocking(move || Ok(own.survey())).await.unwrap_or_default() {
        loops.add(id, found.name.clone(), Some(found), None);
    }
    let mut helpers = JoinSet::new();
    helpers.spawn(report::renew(Arc::clone(&node)));
    helpers.spawn(report::measure(Arc::clone(&node)));
    helpers.spawn(shutdown::sync_before_stop(Arc::clone(&node), stop));
    loop {
        let all = orders.borrow_and_update().clone();
        loops.hand_out(all);
        tokio::select! {
            biased;
            changed = orders.changed() => if changed.is_err() { return },
            Some(ended) = loops.running.join_next() => match ended {
                Ok(id) => drop((loops.orders.remove(&id), lock(&node.slots).remove(&id))),
                Err(error) => tracing::error!(%error, "a volume is no longer looked after"),
            },
            Some(_) = helpers.join_next() => {}
            Some((peer, stream)) = incoming.recv(), if helpers.len() < STREAMS_MAX => {
                helpers.spawn(holder::accept(Arc::clone(&node), peer, stream));
            }
        }
    }
}

impl Loops {
    fn add(
        &mut self,
        id: VolumeId,
        name: String,
        found: Option<Found>,
        order: Option<VolumeOrder>,
    ) {
        let (sender, orders) = watch::channel(order);
        let (slot, streams) = Slot::new(id, name, found, orders);
        lock(&self.node.slots).insert(id, Arc::clone(&slot));
        self.orders.insert(id, sender);
        self.running.spawn(duty::run(Arc::clone(&self.node), slot, streams));
    }

    fn hand_out(&mut self, all: Vec<VolumeOrder>) {
        let mut all: BTreeMap<_, _> = all.into_iter().map(|one| (one.volume.id, one)).collect();
        for (id, sender) in &self.orders {
            sender.send_if_modified(|known| std::mem::replace(known, all.remove(id)) != *known);
        }
        for (id, order) in all {
            self.add(id, order.volume.name.clone(), None, Some(order));
        }
        self.node.publish();
    }
}

impl Node {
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

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn now() -> Millis {
    clock::SystemClock.monotonic()
}

/// The time between two reports, between two lease requests, and between retries.
const TICK: Duration = Duration::from_secs(1);

/// The limit on incoming streams. Each copy on this node keeps one open.
const STREAMS_MAX: usize = 4_096;
