//! Derives the current leader from openraft's metrics, and publishes it on a watch channel.
//!
//! A leader that has not heard from a majority for two leases no longer counts as the leader.
//! Neither does one that this follower has stopped hearing from, even if the others still do.

use std::sync::Arc;
use std::time::Duration;

use base::Id;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, ServerState};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::machine::Machine;
use crate::options::RaftTiming;
use crate::raft_types::{Peer, Types};
use crate::store::Core;

/// Long enough that a busy leader is not given up on, with any timing.
const LEADER_SILENCE_MIN: Duration = Duration::from_secs(3);

/// Current leader, as far as this manager knows.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RaftLeadership {
    /// Counts elections; never goes back.
    pub term: u64,
    /// `None` while there is none, or none is known.
    pub leader: Option<LeaderRef>,
    /// `true` if this manager is the leader.
    pub is_me: bool,
    /// `true` once this manager leads and has applied everything that earlier leaders committed.
    /// Leader duties only start then.
    pub ready: bool,
}

/// The leader, and where it is reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaderRef {
    pub raft_id: u64,
    pub node: Id,
    /// `host:port`.
    pub address: String,
}

impl LeaderRef {
    pub(crate) fn new(raft_id: u64, peer: &Peer) -> Option<Self> {
        let node = Id::from_u128(peer.node)?;
        Some(Self { raft_id, node, address: peer.address.clone() })
    }
}

/// Follows the metrics until openraft is gone.
pub(crate) async fn watch_metrics<M: Machine>(
    core: Arc<Core<M>>,
    reported: watch::Sender<RaftLeadership>,
) {
    let Core { raft, halt, last_leader_contact: last_contact, .. } = &*core;
    let mut last_entry = (None, Instant::now());
    let mut metrics = raft.metrics();
    let mut halted = halt.watch();
    loop {
        let timing = core.pacing.timing();
        let patience = LEADER_SILENCE_MIN.max(timing.election_max() * 3);
        if let Err(fatal) = &metrics.borrow_watched().running_state
            && !matches!(fatal, openraft::errors::Fatal::Stopped)
        {
            halt.stop(fatal.to_string());
        }
        let mut now = match halt.reason() {
            Some(_) => RaftLeadership { term: reported.borrow().term, ..RaftLeadership::default() },
            None => read(&metrics.borrow_and_update(), timing),
        };
        // Entries arrive on a stream that is authorized, and counted as contact, only once.
        let index = metrics.borrow_watched().last_log_index;
        if index != last_entry.0 {
            last_entry = (index, Instant::now());
            core.entry_ages.lock().record(index.unwrap_or(0), last_entry.1);
        }
        let heard = last_contact.lock().map_or(last_entry.1, |at| at.max(last_entry.1));
        if !now.is_me && heard.elapsed() > patience {
            now.leader = None;
        }
        reported.send_if_modified(|before| {
            let changed = *before != now;
            if changed {
                tracing::info!(
                    term = now.term,
                    leader = ?now.leader.as_ref().map(|leader| leader.node),
                    is_me = now.is_me,
                    ready = now.ready,
                    "leadership changed"
                );
                *before = now;
            }
            changed
        });
        if halt.reason().is_some() {
            return;
        }
        // Only a manager that depends on others can lose its leader without any event.
        let is_alone = reported.borrow().is_me
            && metrics.borrow_watched().membership_config.voter_ids().count() == 1;
        let pause = tokio::time::sleep(timing.heartbeat() * 3 / 2);
        tokio::select! {
            biased;
            _ = halted.changed() => {}
            changed = metrics.changed() => if changed.is_err() { halt.close() },
            () = pause, if !is_alone => {}
        }
    }
}

/// `true` if this manager leads alone, or a majority has acknowledged it within `limit`.
pub(crate) fn has_quorum(metrics: &openraft::RaftMetrics<Types>, limit: Duration) -> bool {
    quorum_age(metrics).is_some_and(|age| age < limit)
}

/// The time since a majority has acknowledged this manager as the leader of `term`.
pub(crate) fn confirmation_age<M: Machine>(core: &Core<M>, term: u64) -> Option<Duration> {
    let metrics = core.raft.metrics();
    let metrics = metrics.borrow_watched();
    let leads = metrics.state == ServerState::Leader && metrics.current_term == term;
    quorum_age(&metrics).filter(|_| leads && core.halt.reason().is_none())
}

/// openraft counts an acknowledgement from when its request was sent.
fn quorum_age(metrics: &openraft::RaftMetrics<Types>) -> Option<Duration> {
    let is_alone = metrics.membership_config.voter_ids().count() == 1;
    if is_alone && metrics.state == ServerState::Leader {
        return Some(Duration::ZERO);
    }
    metrics.last_quorum_acked.map(|at| at.elapsed())
}

fn read(metrics: &openraft::RaftMetrics<Types>, timing: RaftTiming) -> RaftLeadership {
    let term = metrics.current_term;
    let leads = metrics.state == ServerState::Leader && metrics.current_leader == Some(metrics.id);
    let is_me = leads && has_quorum(metrics, timing.election_max() * 2);
    let leader = match metrics.current_leader {
        Some(id) if id == metrics.id && !is_me => None,
        Some(id) => metrics
            .membership_config
            .membership()
            .get_node(&id)
            .and_then(|peer| LeaderRef::new(id, peer)),
        None => None,
    };
    let ready = is_me && metrics.last_applied.is_some_and(|id| id.leader_id.term == term);
    RaftLeadership { term, leader, is_me, ready }
}
