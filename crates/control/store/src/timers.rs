//! Starts an election early if the leader's process has exited, and turns off the heartbeat timer
//! while a manager is alone.

use std::io::ErrorKind;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::raft::TransferLeaderRequest;
use parking_lot::Mutex;
use pki::NodeIdentity;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::machine::Machine;
use crate::options::RaftTiming;
use crate::raft_types::Types;
use crate::store::RaftOf;

/// The last call that this manager accepted from a leader.
#[derive(Clone)]
pub(crate) struct LeaderCall {
    pub(crate) at: Instant,
    /// The connection owns the caller's identity, so this is dangling once it has closed.
    pub(crate) connection: Weak<NodeIdentity>,
}

pub(crate) struct RaftTimers<M: Machine> {
    pub(crate) raft: RaftOf<M>,
    pub(crate) timing: RaftTiming,
    pub(crate) last_heartbeat: Arc<Mutex<Option<LeaderCall>>>,
    pub(crate) may_campaign: Arc<AtomicBool>,
}

impl<M: Machine> RaftTimers<M> {
    /// Runs until openraft stops.
    pub(crate) async fn run(self) {
        let mut metrics = self.raft.server_metrics();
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
        self.raft.runtime_config().tick(!is_alone);

        match server.state {
            ServerState::Leader => std::future::pending().await,
            _ => self.watch_leader(server).await,
        }
    }

    async fn watch_leader(&self, server: &RaftServerMetrics<Types>) {
        let period = self.timing.heartbeat();
        let mut has_campaigned = false;
        loop {
            let overdue_at = self.last_heartbeat.lock().as_ref().map(|it| it.at + period * 5 / 4);
            let waits_until = overdue_at.filter(|at| *at > Instant::now());
            if let Some(at) = waits_until {
                sleep_until(at).await;
                continue;
            }
            if !has_campaigned && !self.is_connected() && is_port_closed(server, period).await {
                has_campaigned = true;
                self.replace_leader(server).await;
            }
            sleep(period).await;
        }
    }

    /// A firewall may refuse new connections to a healthy leader, whose own then stays open.
    fn is_connected(&self) -> bool {
        self.last_heartbeat.lock().as_ref().is_some_and(|it| it.connection.strong_count() > 0)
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
        drop(self.raft.handle_transfer_leader(handover).await);
        // Each voter gives the others time to notice, and then they take turns.
        let earlier = server.membership_config.voter_ids().filter(|id| *id != leader);
        let turn = earlier.filter(|id| *id < server.id).count() as u32;
        sleep(self.timing.heartbeat() / 8 + self.timing.heartbeat() / 2 * turn).await;
        if self.may_campaign.load(Ordering::Relaxed) {
            drop(self.raft.trigger().elect(true).await);
        }
    }
}

/// Returns `true` if connections to the leader are refused, rather than slow or unanswered.
async fn is_port_closed(server: &RaftServerMetrics<Types>, limit: Duration) -> bool {
    let leader = server.current_leader.filter(|id| *id != server.id);
    let Some(peer) = leader.and_then(|id| server.membership_config.get_node(&id)) else {
        return false;
    };
    let connected = timeout(limit, TcpStream::connect(&peer.address)).await;
    matches!(connected, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused)
}
