//! Starts openraft, its server and the tasks that watch it, on the Raft thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use openraft::Raft;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::storage::RaftLogStorage;
use pki::DivertedConnection;
use supervision::essential;
use tokio::sync::{mpsc, watch};
use tonic::service::interceptor::InterceptedService;
use wire::raft_v1::raft_server::RaftServer;

use super::RaftOf;
use crate::applied_index::AppliedIndex;
use crate::client::{ClientFactory, PROTOCOL};
use crate::disk::Disk;
use crate::disk_monitor::{DiskMonitor, DiskSpace};
use crate::errors::OpenError;
use crate::halt::Halt;
use crate::leadership::{self, RaftLeadership};
use crate::limits::MESSAGE_BYTES_MAX;
use crate::log_store::LogStore;
use crate::machine::Machine;
use crate::options::StoreTuning;
use crate::raft_types::{LogId, Types};
use crate::server::RaftService;
use crate::snapshot::SnapshotStore;
use crate::snapshot_trigger;
use crate::state_machine::StateMachine;
use crate::timers::RaftTimers;
use crate::wal::Wal;

const WINDOW_BYTES: u32 = 8 * 1024 * 1024;
const FRAME_BYTES: u32 = 256 * 1024;

/// The parts that are made before the raft thread takes them over.
pub(super) struct Parts<M: Machine> {
    pub(super) raft_id: u64,
    pub(super) disk: Arc<dyn Disk>,
    pub(super) wal: Wal,
    pub(super) snapshots: SnapshotStore,
    pub(super) machine: StateMachine<M>,
    pub(super) progress: AppliedIndex,
    /// The last entry that was visible to readers before the restart.
    pub(super) last_served: Option<LogId>,
    pub(super) network: ClientFactory,
    pub(super) tuning: StoreTuning,
    pub(super) halt: Halt,
    pub(super) diverted: mpsc::Receiver<DivertedConnection>,
    pub(super) leadership: watch::Sender<RaftLeadership>,
    pub(super) space: watch::Sender<DiskSpace>,
    pub(super) may_lead: watch::Receiver<bool>,
    pub(super) snapshot_entries: watch::Receiver<u64>,
}

impl<M: Machine> Parts<M> {
    /// Runs on the raft thread: everything that is spawned here stays there.
    pub(super) async fn start(self) -> Result<RaftOf<M>, OpenError> {
        let config = Arc::new(
            self.tuning
                .config()
                .map_err(|error| OpenError::Timing { reason: error.to_string() })?,
        );
        let tls = Arc::clone(&self.network.tls);
        let mut log = LogStore::new(self.wal.clone(), self.last_served);
        let read = |error: std::io::Error| OpenError::Raft { reason: error.to_string() };
        let end = log.get_log_state().await.map_err(read)?.last_log_id;
        let opening = self.machine.opening();
        let raft = Raft::new(self.raft_id, config, self.network, log, self.machine)
            .await
            .map_err(|fatal| OpenError::Raft { reason: fatal.to_string() })?;
        opening.store(false, Ordering::Relaxed);
        if self.halt.reason().is_some() {
            drop(raft.shutdown().await);
        }
        tokio::spawn(essential(
            "raft-catch-up",
            wait_until_caught_up(raft.clone(), end, self.progress.clone()),
        ));
        wait_for_membership(&raft, self.tuning).await;
        let last_leader_contact = Arc::default();
        let timers = RaftTimers {
            raft: raft.clone(),
            timing: self.tuning.timing,
            last_heartbeat: Arc::default(),
            may_campaign: Arc::new(AtomicBool::new(true)),
        };
        let server = RaftService {
            own: self.raft_id,
            raft: raft.clone(),
            halt: self.halt.clone(),
            snapshots: self.snapshots,
            receptions: AtomicU64::new(0),
            last_leader_contact: Arc::clone(&last_leader_contact),
            lease: self.tuning.timing.election_max() * 2,
            last_heartbeat: Arc::clone(&timers.last_heartbeat),
        };
        serve(server, self.diverted, &tls, self.tuning)?;
        let watching = leadership::watch_metrics(
            raft.clone(),
            self.tuning.timing,
            self.halt,
            Arc::clone(&last_leader_contact),
            self.leadership,
        );
        // These loops end when the store halts. That is reported, and a restart would not help.
        tokio::spawn(essential("raft-leadership", watching));
        let space = DiskMonitor {
            raft: raft.clone(),
            disk: self.disk,
            wal: self.wal,
            progress: self.progress,
            tuning: self.tuning,
            space_tx: self.space,
            may_lead: self.may_lead,
            may_campaign: Arc::clone(&timers.may_campaign),
            last_leader_contact,
        };
        tokio::spawn(essential("raft-disk", space.run()));
        tokio::spawn(essential("raft-timers", timers.run()));
        tokio::spawn(essential(
            "raft-snapshots",
            snapshot_trigger::run(raft.clone(), self.snapshot_entries),
        ));
        Ok(raft)
    }
}

/// Serves the connections from other managers.
fn serve<M: Machine>(
    server: RaftService<M>,
    diverted: mpsc::Receiver<DivertedConnection>,
    tls: &Arc<pki::NodeTls>,
    tuning: StoreTuning,
) -> Result<(), OpenError> {
    let server = RaftServer::new(server)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    // The handlers check the caller too, but only after its whole message has been buffered.
    let server = InterceptedService::new(server, |request| {
        crate::server::manager(&request)?;
        Ok(request)
    });
    let incoming = pki::diverted_stream(diverted, tls, PROTOCOL)?;
    let keep_alive = tuning.timing.keep_alive();
    let serving = tonic::transport::Server::builder()
        .http2_keepalive_interval(Some(keep_alive))
        .http2_keepalive_timeout(Some(keep_alive))
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES)
        .max_concurrent_streams(pki::limits::STREAMS_PER_CONNECTION_MAX)
        .add_service(server)
        .serve_with_incoming(incoming);
    // The thread owns these tasks: they end with it.
    tokio::spawn(essential("raft-server", async move {
        if let Err(error) = serving.await {
            supervision::fail("raft-server", &base::chain(&error));
        }
    }));
    Ok(())
}

/// Waits for openraft's first metrics, so that the members are known as soon as the store is open.
async fn wait_for_membership<M: Machine>(raft: &RaftOf<M>, tuning: StoreTuning) {
    if raft.is_initialized().await.unwrap_or(false) {
        let known = |metrics: &openraft::RaftMetrics<Types>| {
            metrics.membership_config.membership().nodes().next().is_some()
        };
        let limit = Some(tuning.timing.election_max());
        drop(raft.wait(limit).metrics(known, "Raft members updated").await);
    }
}

/// Without a recorded index, a copy is caught up once it has everything that a leader reports as
/// committed, and that covers the log found at startup. Any of those entries may have been served.
async fn wait_until_caught_up<M: Machine>(
    raft: RaftOf<M>,
    end: Option<LogId>,
    progress: AppliedIndex,
) {
    let mut metrics = raft.metrics();
    while !progress.is_caught_up() {
        let applied = {
            let now = metrics.borrow_and_update();
            let committed = now.cluster_committed.filter(|id| Some(*id) >= end);
            now.last_applied.filter(|applied| {
                now.current_leader.is_some() && committed.is_some_and(|id| *applied >= id)
            })
        };
        if let Some(applied) = applied {
            progress.set_caught_up(&applied);
        } else if metrics.changed().await.is_err() {
            return;
        }
    }
}
