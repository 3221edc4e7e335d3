//! Starts an election once the leader has been silent for this manager's current timeout, or at
//! once if its process has exited. It also turns off the heartbeat timer while a manager is alone.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::raft::TransferLeaderRequest;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::machine::Machine;
use crate::raft_types::{Ballot, Types};
use crate::store::Core;
use crate::tasks;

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
        let mut term = metrics.borrow_watched().vote.leader_id.term;
        loop {
            let now = metrics.borrow_and_update().clone();
            let earlier = std::mem::replace(&mut term, now.vote.leader_id.term);
            let applied = self.core.raft.metrics().borrow_watched().last_applied;
            if earlier != term && applied.is_some_and(|id| id.leader_id.term < earlier) {
                self.core.pacing.note_failed_election();
            }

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
            _ => {
                tokio::join!(self.watch_leader(server), self.watch_silence(server));
            }
        }
    }

    /// Campaigns whenever no leader has called for a lease, and for a random wait after it.
    async fn watch_silence(&self, server: &RaftServerMetrics<Types>) {
        let pacing = &self.core.pacing;
        let period = pacing.fastest().heartbeat();
        let mut silent_since = Instant::now();
        let mut share = random_share();
        loop {
            silent_since = silent_since.max(pacing.last_call().unwrap_or(silent_since));
            let timing = pacing.timing();
            let shortest = timing.election_min.as_duration();
            let wait = shortest + (timing.election_max() - shortest).mul_f64(share);
            let due = silent_since + timing.election_max() + wait;
            if due <= Instant::now() {
                end_lease(&self.core, server.vote).await;
                self.campaign().await;
                silent_since = Instant::now();
                share = random_share();
                continue;
            }

            // Calls that have arrived while this process didn't run are still unread.
            let wake_at = due.min(Instant::now() + period * 2);
            sleep_until(wake_at).await;
            let lateness = wake_at.elapsed();
            if lateness > period / 2 {
                silent_since = Instant::now().min(silent_since + lateness + period * 2);
                pacing.note_delay(lateness);
            }
        }
    }

    /// A pre-vote comes first, so nothing happens unless a majority has lost the leader too.
    async fn campaign(&self) {
        if self.core.may_campaign.load(Ordering::Relaxed) {
            drop(self.core.raft.trigger().elect(true).await);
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
    async fn replace_leader(&self, server: &RaftServerMetrics<Types>) {
        let Some(leader) = server.current_leader else { return };
        tracing::info!(raft.peer = leader, "the leader refuses connections; not waiting for it");
        self.core.pacing.forget_leader();
        end_lease(&self.core, server.vote).await;
        // Each voter gives the others time to notice, and then they take turns.
        let earlier = server.membership_config.voter_ids().filter(|id| *id != leader);
        let turn = earlier.filter(|id| *id < server.id).count() as u32;
        sleep(
            self.core.tuning.timing.heartbeat() / 8
                + self.core.tuning.timing.heartbeat() / 2 * turn,
        )
        .await;
        self.campaign().await;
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

/// Makes openraft stop protecting the leader of this vote. Its lease only prevents needless
/// elections, because reads and writes are confirmed by a quorum.
pub(crate) async fn end_lease<M: Machine>(core: &Core<M>, vote: Ballot) {
    let leader = vote.leader_id.node_id;
    if vote.committed && leader != core.raft_id {
        // openraft drops the lease on every member that hears of a handover, whoever it is to.
        let handover = TransferLeaderRequest::new(vote, leader, None);
        drop(core.raft.handle_transfer_leader(handover).await);
    }
}

/// A number from 0 to 1.
fn random_share() -> f64 {
    f64::from(tasks::random_bytes().map_or(0, u8::from_le_bytes)) / f64::from(u8::MAX)
}
