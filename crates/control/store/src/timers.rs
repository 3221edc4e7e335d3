//! Starts an election early if the leader's process has exited, and turns off the heartbeat timer
//! while a manager is alone.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::raft::TransferLeaderRequest;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::machine::Machine;
use crate::raft_types::Types;
use crate::store::Core;

/// The last call that this manager accepted from a leader.
#[derive(Clone)]
pub(crate) struct LeaderCall {
    pub(crate) at: Instant,
    /// Its sender is dropped with the connection.
    pub(crate) connection: watch::Receiver<()>,
}

impl LeaderCall {
    fn is_connected(&self) -> bool {
        self.connection.has_changed().is_ok()
    }
}

pub(crate) struct RaftTimers<M: Machine> {
    pub(crate) core: Arc<Core<M>>,
}

impl<M: Machine> RaftTimers<M> {
    /// Runs until openraft stops.
    pub(crate) async fn run(self) {
        let mut metrics = self.core.raft.server_metrics();
        loop {
            let now = metrics.borrow_and_update().clone();
            // The metrics also change with every call from the leader.
            let differs = |new: &RaftServerMetrics<Types>| {
                (new.state, new.vote, new.current_leader)
                    != (now.state, now.vote, now.current_leader)
                    || new.membership_config != now.membership_config
            };
            tokio::select! {
                biased;
                changed = metrics.wait_until(differs) => if changed.is_err() { return },
                () = self.drive(&now) => return,
            }
        }
    }

    /// The caller restarts this when the role, vote or members change.
    async fn drive(&self, server: &RaftServerMetrics<Types>) {
        let is_alone = server.membership_config.nodes().all(|(id, _)| *id == server.id);
        self.core.raft.runtime_config().tick(!is_alone);

        match server.state {
            ServerState::Leader => std::future::pending().await,
            _ => self.watch_leader(server).await,
        }
    }

    async fn watch_leader(&self, server: &RaftServerMetrics<Types>) {
        let period = self.core.tuning.timing.heartbeat();
        let mut has_campaigned = false;
        loop {
            let last = self.core.last_heartbeat.lock().clone();
            let overdue_at = last.as_ref().map(|call| call.at + period * 5 / 4);
            let overdue_at = overdue_at.filter(|at| *at > Instant::now());

            // A firewall may refuse new connections to a healthy leader, whose own then stays open.
            if let Some(mut call) = last.filter(LeaderCall::is_connected) {
                tokio::select! {
                    biased;
                    _ = call.connection.changed() => {}
                    () = sleep_until(overdue_at.unwrap_or(Instant::now() + period)) => {}
                }
                continue;
            }

            if !has_campaigned && self.is_port_closed(server).await {
                has_campaigned = true;
                self.replace_leader(server).await;
            }
            // A process that exits may close its port a moment after its connections.
            sleep(if overdue_at.is_some() { period / 8 } else { period }).await;
        }
    }

    /// Stops waiting for the leader's lease, and campaigns.
    ///
    /// The lease only prevents needless elections: reads and writes are confirmed by a quorum.
    /// A pre-vote comes first, so nothing happens unless a majority has lost the leader too.
    async fn replace_leader(&self, server: &RaftServerMetrics<Types>) {
        let Some(leader) = server.current_leader else { return };
        tracing::info!(raft.peer = leader, "the leader refuses connections; not waiting for it");
        // openraft drops the lease on every member that hears of a handover, whoever it is to.
        let handover = TransferLeaderRequest::new(server.vote, leader, None);
        drop(self.core.raft.handle_transfer_leader(handover).await);
        // Each voter gives the others time to notice, and then they take turns.
        let earlier = server.membership_config.voter_ids().filter(|id| *id != leader);
        let turn = earlier.filter(|id| *id < server.id).count() as u32;
        sleep(
            self.core.tuning.timing.heartbeat() / 8
                + self.core.tuning.timing.heartbeat() / 2 * turn,
        )
        .await;
        if self.core.may_campaign.load(Ordering::Relaxed) {
            drop(self.core.raft.trigger().elect(true).await);
        }
    }

    /// Returns `true` if connections to the leader are refused, rather than slow or unanswered.
    async fn is_port_closed(&self, server: &RaftServerMetrics<Types>) -> bool {
        let leader = server.current_leader.filter(|id| *id != server.id);
        let Some(peer) = leader.and_then(|id| server.membership_config.get_node(&id)) else {
            return false;
        };
        let probe = self.core.dialer.is_port_closed(&peer.address);
        timeout(self.core.tuning.timing.heartbeat(), probe).await == Ok(true)
    }
}
