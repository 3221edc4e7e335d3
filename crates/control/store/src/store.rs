//! [`RaftStore`]: wires the log, snapshots, state machine and transport into openraft, and manages
//! their lifetime.
//!
//! A proposal only succeeds once a majority has it on disk. If that is unknown, the error says so.

mod core;
#[cfg(test)]
mod crash;
#[cfg(test)]
pub(crate) mod recorded;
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
use pki::ProtocolDivert;
use supervision::Backoff;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::apply::Applier;
use crate::disk::{Disk, RealDisk};
use crate::disk_monitor::{DiskSpace, SpaceNeeded};
use crate::errors::{OpenError, ProposeError, ReadError};
use crate::health::{DamageKind, StoreHealth};
use crate::leadership::{LeaderRef, RaftLeadership};
use crate::limits::{HEAL_LIMIT, PROPOSAL_BYTES_MAX, PROPOSE_RETRY, SHUTDOWN_LIMIT};
use crate::machine::Machine;
use crate::options::StoreOptions;
use crate::pacing::Pacing;
use crate::raft_types::{Leader, Payload, Types};
use crate::state_machine::StateMachine;
use crate::thread::RaftThread;
use crate::transport::{GrpcDialer, GrpcListener};
use crate::wal::WalOptions;
use crate::write_queue::WriteQueue;
use crate::{scrub, tasks};

pub(crate) use self::core::Core;
pub(crate) use self::start::Environment;

pub(crate) type RaftOf<M> = Raft<Types, StateMachine<M>>;

/// A running store; clones share it. [`RaftStore::shutdown`] ends it.
pub struct RaftStore<M: Machine> {
    inner: Arc<Inner<M>>,
}

impl<M: Machine> Clone for RaftStore<M> {
    fn clone(&self) -> Self {
        Self { inner: Arc::clone(&self.inner) }
    }
}

struct Inner<M: Machine> {
    /// Comes first, so that Raft's tasks have ended before the parts that they use are dropped.
    thread: RaftThread,
    core: Arc<Core<M>>,
    writes: WriteQueue,
    applier: Applier<M>,
    leadership: watch::Receiver<RaftLeadership>,
    space: watch::Receiver<DiskSpace>,
    may_lead: watch::Sender<bool>,
    snapshot_entries: watch::Sender<u64>,
    divert: ProtocolDivert,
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
        let disk = Arc::new(RealDisk::open(&options.dir)?);
        Self::open_on(disk, WalOptions::default(), options).await
    }

    pub(crate) async fn open_on(
        disk: Arc<dyn Disk>,
        wal_options: WalOptions,
        options: StoreOptions<M>,
    ) -> Result<Self, OpenError> {
        let pacing = Arc::new(Pacing::new(options.tuning.timing));
        let tls = Arc::clone(&options.tls);
        let dialer = Arc::new(GrpcDialer { tls, pacing: Arc::clone(&pacing) });
        let (listener, divert) = GrpcListener::new(Arc::clone(&options.tls));
        let listener = Box::new(listener);
        let environment = Environment { disk, wal_options, pacing, dialer, listener, divert };
        Self::open_in(environment, options).await
    }

    pub(crate) async fn open_in(
        environment: Environment,
        options: StoreOptions<M>,
    ) -> Result<Self, OpenError> {
        Ok(Self { inner: Arc::new(start::start(environment, options).await?) })
    }

    pub(crate) fn core(&self) -> &Core<M> {
        &self.inner.core
    }

    /// Where a listener hands over connections of other managers: see `pki::Incoming::divert`.
    #[must_use]
    pub fn divert(&self) -> ProtocolDivert {
        self.inner.divert.clone()
    }

    /// This manager's raft number.
    #[must_use]
    pub fn raft_id(&self) -> u64 {
        self.core().raft_id
    }

    /// The state after the last applied entry, on this manager; it may be behind the leader's.
    #[must_use]
    pub fn view(&self) -> M::View {
        self.inner.applier.view()
    }

    /// Where each new view is published. Holding it doesn't keep the store open.
    pub(crate) fn views(&self) -> Arc<arc_swap::ArcSwap<M::View>> {
        self.inner.applier.views()
    }

    /// `true` if the view has everything that this manager ever served. Until then, only a leader
    /// can answer reads.
    #[must_use]
    pub fn is_caught_up(&self) -> bool {
        let core = self.core();
        core.halt.reason().is_none()
            && core.progress.is_caught_up()
            && !core.health.get().has(DamageKind::Diverged)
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

    /// Set once, with the reason, when the store has stopped and must be opened again.
    #[must_use]
    pub fn halted(&self) -> watch::Receiver<Option<Arc<str>>> {
        self.core().halt.watch()
    }

    /// What the store's checks have found.
    #[must_use]
    pub fn health(&self) -> StoreHealth {
        self.core().health.get().clone()
    }

    /// Stops the store for good if it has [`StoreHealth::damage`], so that it doesn't start again
    /// with these files. Returns `false` if it has none.
    pub async fn condemn(&self) -> bool {
        self.core().contradiction.reconsider();
        let Some(damage) = self.health().damage else { return false };
        self.core().condemn(damage).await;
        true
    }

    /// Verifies the files now. Any damage is then repaired from memory.
    ///
    /// # Errors
    /// Returns the damage, or why the files could not be read.
    pub async fn verify(&self) -> Result<(), OpenError> {
        scrub::verify(self.core()).await
    }

    /// Writes any damaged file again from memory before a stop. It gives up after a few seconds.
    pub async fn heal(&self) {
        let mut halted = self.halted();
        tokio::select! {
            biased;
            _ = halted.wait_for(Option::is_some) => {}
            () = scrub::heal(self.core()) => {}
            () = tokio::time::sleep(HEAL_LIMIT) => {
                let damage = self.health().file_damage;
                tracing::error!(damage, "cannot verify and repair the Raft files before stopping");
            }
        }
    }

    /// Reports damage that the caller has repaired, as [`StoreHealth::warning`].
    pub fn announce(&self, text: String) {
        self.core().health.update(|health| health.announce(text));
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
        self.core().snapshots.set_retained(older);
    }

    /// The latency histograms of writes.
    #[must_use]
    pub fn latencies(&self) -> &Arc<Latencies> {
        self.core().wal.latencies()
    }

    /// Figures for operators.
    #[must_use]
    pub fn metrics(&self) -> StoreMetrics {
        let raft = self.core().raft.metrics();
        let raft = raft.borrow_watched();
        let index = |id: Option<crate::raft_types::LogId>| id.map_or(0, |id| id.index);
        let (first, end) = self.core().wal.range();
        StoreMetrics {
            term: raft.current_term,
            last_index: raft.last_log_index.unwrap_or(0),
            committed_index: index(raft.cluster_committed),
            applied_index: index(raft.last_applied),
            snapshot_index: index(raft.snapshot),
            snapshot_bytes: self.core().snapshots.current().map_or(0, |file| file.bytes),
            log_entries: end - first,
            log_bytes: self.core().wal.live_bytes() as u64,
            log_commits: self.core().wal.commits(),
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
        let deadline = started + self.core().tuning.proposal_timeout.as_duration();
        let mut backoff = Backoff::new(PROPOSE_RETRY, self.core().tuning.timing.heartbeat());
        loop {
            self.check_writable(room, payload.len())?;
            // Such an entry would stay in the log with an unknown outcome.
            if !self.leads_without_lease() {
                // Unconstrained: it is handed over at the first poll, whatever else the task polls.
                let write = self.inner.writes.write(Payload(payload.clone()), leader);
                let write = tokio::task::unconstrained(write);
                // A timeout doesn't withdraw the entry. It may still be committed, so the outcome
                // is unknown.
                let forward = match tokio::time::timeout_at(deadline, write).await {
                    // Neither does a halt, because the followers may have received it.
                    Err(_) | Ok(None) => return Err(ProposeError::Unknown),
                    Ok(Some(Ok(response))) => {
                        return response.data.take().ok_or(ProposeError::Unknown);
                    }
                    Ok(Some(Err(ClientWriteError::ForwardToLeader(forward)))) => forward,
                    Ok(Some(Err(_))) => return Err(ProposeError::Unknown),
                };
                if forward.reason != ForwardReason::LeaseExpired {
                    return Err(ProposeError::NotLeader { leader: leader_of(&forward) });
                }
            }

            // Nothing was stored. A leader's lease is only valid once a majority has responded.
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
            let read = self.core().raft.ensure_linearizable(ReadPolicy::ReadIndex);
            let forward = match tokio::time::timeout(self.quorum_timeout(), read).await {
                Ok(Ok(_)) => return Ok(()),
                // The timeout may have grown meanwhile.
                Err(_) => None,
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
            tokio::time::sleep(self.core().tuning.timing.heartbeat()).await;
        }
    }

    /// Ends openraft, the network, the log and their threads. Other clones answer with errors, and
    /// no longer change the directory.
    pub async fn shutdown(&self) {
        let core = self.core();
        drop(tokio::time::timeout(SHUTDOWN_LIMIT, core.raft.shutdown()).await);
        core.halt.close();
        core.wal.close().await;

        let inner = Arc::clone(&self.inner);
        let stop = move || {
            inner.thread.stop();
            inner.core.snapshots.close();
            inner.core.progress.file().close();
            if let Err(error) = inner.core.health.save_notice(&*inner.core.disk) {
                tracing::warn!(%error, "cannot record the last repair for the next start");
            }
            Ok(())
        };
        if tasks::blocking(stop).await.is_err() {
            tracing::error!("raft thread could not be joined");
        }
    }

    /// How long a majority may take to confirm a leader.
    pub(crate) fn quorum_timeout(&self) -> Duration {
        self.core().pacing.lease() * 4
    }

    pub(crate) fn leads_without_lease(&self) -> bool {
        let metrics = self.core().raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.state == openraft::ServerState::Leader
            && !crate::leadership::has_quorum(&metrics, self.core().pacing.lease())
    }

    pub(crate) fn stopped(&self) -> ProposeError {
        let reason = self.core().halt.reason().unwrap_or_else(|| {
            let metrics = self.core().raft.metrics();
            let state = metrics.borrow_watched().running_state.clone();
            state.err().map_or_else(|| "raft stopped".into(), |fatal| fatal.to_string().into())
        });
        ProposeError::Halted(reason)
    }

    fn check_writable(&self, room: SpaceNeeded, bytes: usize) -> Result<(), ProposeError> {
        if self.core().halt.reason().is_some() {
            return Err(self.stopped());
        }
        match &*self.inner.space.borrow() {
            DiskSpace::Enough => Ok(()),
            DiskSpace::Low { .. }
                if room == SpaceNeeded::Little
                    && self.core().wal.free_bytes() > (bytes * 2) as u64 =>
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
