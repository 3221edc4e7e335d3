//! [`RaftStore`]: wires the log, snapshots, state machine and transport into openraft, and manages
//! their lifetime.
//!
//! A proposal only succeeds once a majority has it on disk. If that is unknown, the error says so.

#[cfg(test)]
mod crash;
#[cfg(test)]
mod recorded;
mod start;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use interfaces::Latencies;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{
    ClientWriteError, ForwardReason, ForwardToLeader, LinearizableReadError, RaftError,
};
use openraft::{Raft, ReadPolicy};
use pki::{DivertedConnection, ProtocolDivert};
use supervision::Backoff;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use self::start::Parts;
use crate::applied_index::AppliedIndex;
use crate::apply::Applier;
use crate::client::{ClientFactory, PROTOCOL};
use crate::disk::{Disk, RealDisk};
use crate::disk_monitor::{DiskSpace, SpaceNeeded};
use crate::errors::{OpenError, ProposeError, ReadError};
use crate::files::StoreFiles;
use crate::halt::Halt;
use crate::identity;
use crate::leadership::{LeaderRef, RaftLeadership};
use crate::limits::{CONNECTIONS_QUEUED, PROPOSAL_BYTES_MAX, PROPOSE_RETRY};
use crate::machine::Machine;
use crate::options::{StoreOptions, StoreTuning};
use crate::raft_types::{Leader, Payload, Peer, Types};
use crate::snapshot::SnapshotStore;
use crate::state_machine::StateMachine;
use crate::thread::RaftThread;
use crate::wal::{Wal, WalOptions};
use crate::write_queue::WriteQueue;

pub(crate) type RaftOf<M> = Raft<Types, StateMachine<M>>;

/// A running store; clones share it. [`RaftStore::shutdown`] ends it.
pub struct RaftStore<M: Machine> {
    pub(crate) inner: Arc<Inner<M>>,
}

impl<M: Machine> Clone for RaftStore<M> {
    fn clone(&self) -> Self {
        Self { inner: Arc::clone(&self.inner) }
    }
}

pub(crate) struct Inner<M: Machine> {
    pub(crate) raft: RaftOf<M>,
    pub(crate) raft_id: u64,
    pub(crate) peer: Peer,
    pub(crate) tuning: StoreTuning,
    pub(crate) halt: Halt,
    writes: WriteQueue,
    applier: Applier<M>,
    progress: AppliedIndex,
    wal: Wal,
    leadership: watch::Receiver<RaftLeadership>,
    space: watch::Receiver<DiskSpace>,
    may_lead: watch::Sender<bool>,
    snapshot_entries: watch::Sender<u64>,
    snapshots: SnapshotStore,
    divert_tx: mpsc::Sender<DivertedConnection>,
    thread: RaftThread,
}

impl<M: Machine> Inner<M> {
    /// `true` if disk or memory hold anything of a cluster. Metrics would not do: openraft
    /// publishes the first ones after it has started.
    pub(crate) fn has_history(&self) -> bool {
        let (_, end) = self.wal.range();
        end > 0 || self.wal.vote().is_some() || self.snapshots.current().is_some()
    }
}

/// Metrics of the store that an operator may want to see.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreMetrics {
    pub term: u64,
    pub last_index: u64,
    pub committed_index: u64,
    pub applied_index: u64,
    pub snapshot_index: u64,
    pub snapshot_bytes: u64,
    pub log_entries: u64,
    pub log_bytes: u64,
    /// Synced writes of the log since it was opened.
    pub log_commits: u64,
}

impl<M: Machine> RaftStore<M> {
    /// Opens the store in `options.dir`, or begins an empty one there, and starts it. An empty
    /// one waits for [`Self::bootstrap`], or for a leader that adds it as a learner.
    ///
    /// # Errors
    /// When the directory belongs to another manager, cannot be read, or is damaged.
    pub async fn open(options: StoreOptions<M>) -> Result<Self, OpenError> {
        let disk = RealDisk::open(&options.dir)
            .map_err(|source| OpenError::Dir { path: options.dir.clone(), source })?;
        let dir = &options.dir;
        let id = options.raft_id;
        let node = options.node;
        identity::check_or_create(dir, id, node, options.tls.identity().cluster)?;
        Self::open_on(Arc::new(disk), WalOptions::default(), options).await
    }

    pub(crate) async fn open_on(
        disk: Arc<dyn Disk>,
        wal_options: WalOptions,
        options: StoreOptions<M>,
    ) -> Result<Self, OpenError> {
        let StoreOptions { key, raft_id, node, address, tls, machine, on_apply, tuning, .. } =
            options;
        if address.len() > crate::limits::ADDRESS_BYTES_MAX {
            return Err(OpenError::Address);
        }
        let halt = Halt::new();
        let poisoned = halt.clone();
        let on_poison = Box::new(move |reason| drop(poisoned.stop(reason)));
        let StoreFiles { wal, snapshots } = StoreFiles::open(&disk, key, wal_options, on_poison)?;
        let (progress, last_served) = AppliedIndex::open(&*disk, wal.range().1);
        let applier =
            Applier::start(machine, on_apply, progress.clone()).map_err(OpenError::Thread)?;
        let machine = StateMachine::open(applier.clone(), snapshots.clone(), halt.clone())
            .await
            .map_err(OpenError::Snapshot)?;
        let (divert_tx, diverted) = mpsc::channel(CONNECTIONS_QUEUED);
        let (leadership, leadership_seen) = watch::channel(RaftLeadership::default());
        let (space, space_seen) = watch::channel(DiskSpace::Enough);
        let (may_lead, stands_seen) = watch::channel(true);
        let (snapshot_entries, entries_seen) = watch::channel(tuning.snapshot_entries);
        let network = ClientFactory {
            own: raft_id,
            tls,
            timing: tuning.timing,
            snapshots: snapshots.clone(),
            metrics: Arc::default(),
        };
        let members = Arc::clone(&network.metrics);
        let parts = Parts {
            raft_id,
            disk,
            wal: wal.clone(),
            snapshots: snapshots.clone(),
            machine,
            progress: progress.clone(),
            last_served,
            network,
            tuning,
            halt: halt.clone(),
            diverted,
            leadership,
            space,
            may_lead: stands_seen,
            snapshot_entries: entries_seen,
        };
        let thread = RaftThread::start().map_err(OpenError::Thread)?;
        let raft = thread.run(parts.start()).await.ok_or(OpenError::Panicked)??;
        members.get_or_init(|| raft.server_metrics());
        let (writes, forwarding) = WriteQueue::new(raft.clone());
        thread.spawn(supervision::essential("proposals", forwarding));
        let peer = Peer { node: node.as_u128(), address };
        Ok(Self {
            inner: Arc::new(Inner {
                raft,
                raft_id,
                peer,
                tuning,
                halt,
                writes,
                applier,
                progress,
                wal,
                leadership: leadership_seen,
                space: space_seen,
                may_lead,
                snapshot_entries,
                snapshots,
                divert_tx,
                thread,
            }),
        })
    }

    /// Where a listener hands over connections of other managers: see `pki::Incoming::divert`.
    #[must_use]
    pub fn divert(&self) -> ProtocolDivert {
        ProtocolDivert::new(PROTOCOL, self.inner.divert_tx.clone())
    }

    /// This manager's raft number.
    #[must_use]
    pub fn raft_id(&self) -> u64 {
        self.inner.raft_id
    }

    /// The state after the last applied entry, on this manager; it may be behind the leader's.
    #[must_use]
    pub fn view(&self) -> M::View {
        self.inner.applier.view()
    }

    /// `true` if the view has everything that this manager ever served. Until then, only a leader
    /// can answer reads.
    #[must_use]
    pub fn is_caught_up(&self) -> bool {
        self.inner.halt.reason().is_none() && self.inner.progress.is_caught_up()
    }

    /// Returns a watch on the current leader, which also tells if it is this manager.
    #[must_use]
    pub fn leadership(&self) -> watch::Receiver<RaftLeadership> {
        self.inner.leadership.clone()
    }

    /// The index of the last applied entry, which the view is guaranteed to include.
    #[must_use]
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.inner.applier.applied()
    }

    /// Set once, with the reason, when the store has stopped and only a restart helps.
    #[must_use]
    pub fn halted(&self) -> watch::Receiver<Option<Arc<str>>> {
        self.inner.halt.watch()
    }

    /// A watch on whether there is enough disk space.
    #[must_use]
    pub fn space(&self) -> watch::Receiver<DiskSpace> {
        self.inner.space.clone()
    }

    /// Allows or forbids this manager to lead. If forbidden, it hands over leadership and doesn't
    /// campaign, unless nobody else has led for a long time. It still votes and replicates.
    pub fn set_may_lead(&self, stands: bool) {
        self.inner.may_lead.send_if_modified(|known| std::mem::replace(known, stands) != stands);
    }

    /// After how many entries of the log this manager writes another snapshot.
    pub fn set_snapshot_entries(&self, entries: u64) {
        self.inner.snapshot_entries.send_if_modified(|known| {
            let differs = *known != entries;
            *known = entries;
            differs
        });
    }

    /// How many older snapshots stay beside the newest one.
    pub fn keep_snapshots(&self, older: u64) {
        self.inner.snapshots.set_retained(older);
    }

    /// The latency histograms of writes.
    #[must_use]
    pub fn latencies(&self) -> &Arc<Latencies> {
        self.inner.wal.latencies()
    }

    /// Figures for operators.
    #[must_use]
    pub fn metrics(&self) -> StoreMetrics {
        let raft = self.inner.raft.metrics();
        let raft = raft.borrow_watched();
        let index = |id: Option<crate::raft_types::LogId>| id.map_or(0, |id| id.index);
        let (first, end) = self.inner.wal.range();
        StoreMetrics {
            term: raft.current_term,
            last_index: raft.last_log_index.unwrap_or(0),
            committed_index: index(raft.cluster_committed),
            applied_index: index(raft.last_applied),
            snapshot_index: index(raft.snapshot),
            snapshot_bytes: self.inner.snapshots.current().map_or(0, |file| file.bytes),
            log_entries: end - first,
            log_bytes: self.inner.wal.live_bytes() as u64,
            log_commits: self.inner.wal.commits(),
        }
    }

    /// Proposes an entry and waits until it is applied here. Proposals are ordered as their
    /// futures are first polled, and many may be under way.
    ///
    /// # Errors
    /// See [`ProposeError`]; only [`ProposeError::Unknown`] leaves the outcome open.
    pub async fn propose(&self, payload: Vec<u8>) -> Result<M::Reply, ProposeError> {
        self.propose_with(payload, SpaceNeeded::Plenty, None).await
    }

    /// Like [`Self::propose`], with the disk space that the entry requires. With a `term`, the
    /// entry is only appended while this manager leads in that term.
    ///
    /// # Errors
    /// As [`Self::propose`].
    pub async fn propose_with(
        &self,
        payload: Vec<u8>,
        room: SpaceNeeded,
        term: Option<u64>,
    ) -> Result<M::Reply, ProposeError> {
        let bytes = payload.len();
        let max = PROPOSAL_BYTES_MAX;
        if bytes > max {
            return Err(ProposeError::TooLarge { bytes, max });
        }
        let payload = Bytes::from(payload);
        let leader = term.map(|term| Leader { term, node_id: self.raft_id() });
        let started = Instant::now();
        let deadline = started + self.inner.tuning.proposal_timeout.as_duration();
        let mut backoff = Backoff::new(PROPOSE_RETRY, self.inner.tuning.timing.heartbeat());
        loop {
            self.check_writable(room, payload.len())?;
            // Unconstrained: it is handed over at the first poll, whatever else the task polls.
            let write = self.inner.writes.write(Payload(payload.clone()), leader);
            let write = tokio::task::unconstrained(write);
            // A timeout doesn't withdraw the entry. It may still be committed, so the outcome is
            // unknown.
            let forward = match tokio::time::timeout_at(deadline, write).await {
                Err(_) => return Err(ProposeError::Unknown),
                Ok(None) => return Err(self.stopped()),
                Ok(Some(Ok(response))) => return response.data.take().ok_or(ProposeError::Unknown),
                Ok(Some(Err(ClientWriteError::ForwardToLeader(forward)))) => forward,
                Ok(Some(Err(_))) => return Err(ProposeError::Unknown),
            };
            // Nothing was stored. A leader's lease is only valid once a majority has responded.
            if forward.reason != ForwardReason::LeaseExpired {
                return Err(ProposeError::NotLeader { leader: leader_of(&forward) });
            }
            if started.elapsed() > self.quorum_timeout() {
                return Err(ProposeError::NoQuorum);
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Waits until the local view includes everything that was acknowledged before the call. Fails
    /// if this manager doesn't lead, or can't reach a majority.
    pub async fn read_barrier(&self) -> Result<(), ReadError> {
        let started = Instant::now();
        loop {
            let read = self.inner.raft.ensure_linearizable(ReadPolicy::ReadIndex);
            let forward = match tokio::time::timeout(self.quorum_timeout(), read).await {
                Ok(Ok(_)) => return Ok(()),
                Err(_) => return Err(ReadError::NoQuorum),
                Ok(Err(RaftError::Fatal(_))) => return Err(self.stopped().into_read()),
                Ok(Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)))) => None,
                Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward)))) => {
                    Some(forward)
                }
            };
            if let Some(forward) = forward
                && forward.reason != ForwardReason::LeaseExpired
            {
                return Err(ReadError::NotLeader { leader: leader_of(&forward) });
            }
            if started.elapsed() > self.quorum_timeout() {
                return Err(ReadError::NoQuorum);
            }
            tokio::time::sleep(self.inner.tuning.timing.heartbeat()).await;
        }
    }

    /// Ends openraft, the network, the log and their threads. Other clones answer with errors.
    pub async fn shutdown(&self) {
        drop(self.inner.raft.shutdown().await);
        let inner = Arc::clone(&self.inner);
        inner.halt.close();
        if tokio::task::spawn_blocking(move || inner.thread.stop()).await.is_err() {
            tracing::error!("raft thread could not be joined");
        }
    }

    /// How long a majority may take to confirm a leader.
    pub(crate) fn quorum_timeout(&self) -> Duration {
        self.inner.tuning.timing.election_max() * 4
    }

    pub(crate) fn stopped(&self) -> ProposeError {
        let reason = self.inner.halt.reason().unwrap_or_else(|| {
            let metrics = self.inner.raft.metrics();
            let state = metrics.borrow_watched().running_state.clone();
            state.err().map_or_else(|| "raft stopped".into(), |fatal| fatal.to_string().into())
        });
        ProposeError::Halted(reason)
    }

    fn check_writable(&self, room: SpaceNeeded, bytes: usize) -> Result<(), ProposeError> {
        if self.inner.halt.reason().is_some() {
            return Err(self.stopped());
        }
        match &*self.inner.space.borrow() {
            DiskSpace::Enough => Ok(()),
            DiskSpace::Low { .. }
                if room == SpaceNeeded::Little
                    && self.inner.wal.free_bytes() > (bytes * 2) as u64 =>
            {
                Ok(())
            }
            DiskSpace::Low { path, missing_bytes } => {
                Err(ProposeError::NoSpace { path: path.clone(), missing_bytes: *missing_bytes })
            }
        }
    }
}

pub(crate) fn leader_of(forward: &ForwardToLeader<Types>) -> Option<LeaderRef> {
    LeaderRef::new(forward.leader_id?, forward.leader_node.as_ref()?)
}
