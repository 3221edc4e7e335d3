//! Answers heartbeats outside the dispatcher's loop, so that a reply never waits for a commit or a
//! network map. The loop reads the heartbeats afterwards.
//!
//! A reply renews the node's leases and isolation timeouts. It is only sent if a quorum has just
//! confirmed this leader, and the loop allows it. Replying and giving up on a node take the same
//! lock, so no renewal follows that decision.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use base::Millis;
use interfaces::{AnyClock, AnyStore, Clock, Store};
use parking_lot::Mutex;
use tokio::sync::Notify;
use types::limits::BEAT_PERIOD_MAX;
use types::{NodeId, VolumeId};
use volumes::CONFIRMATION_MAX;
use wire::v1::manager_message::Message as Out;
use wire::v1::{self, ManagerMessage};

/// Heartbeats are timed to arrive at multiples of this. Waking up costs the leader more than a
/// heartbeat does, so it handles many at a time.
const ARRIVAL_GRID: Millis = Millis(50);

pub(super) struct HeartbeatResponder {
    store: AnyStore,
    clock: AnyClock,
    state: Mutex<TermState>,
    /// Notified when there is a heartbeat for the loop to read.
    pub(super) arrivals: Notify,
}

/// A heartbeat that the loop has yet to read.
pub(super) struct UnreadHeartbeat {
    pub session: u64,
    pub beat: v1::Heartbeat,
    /// The time until the next one, if this one was answered.
    pub period: Option<Millis>,
}

#[derive(Default)]
struct TermState {
    term: Option<u64>,
    sessions: BTreeMap<NodeId, SessionTerms>,
    /// Only each node's latest, because a heartbeat has the complete lists.
    unread: BTreeMap<NodeId, UnreadHeartbeat>,
    /// The keys of each primary's replicated volumes.
    replicated: BTreeMap<NodeId, Vec<String>>,
    /// Volumes with a new generation that was proposed, and may or may not be stored.
    undecided: BTreeSet<VolumeId>,
    last_check: Millis,
    resumed_at: Millis,
}

struct SessionTerms {
    number: u64,
    may_renew: bool,
    /// The longest time that the node may wait between heartbeats.
    period: Millis,
}

impl HeartbeatResponder {
    pub(super) fn new(store: AnyStore, clock: AnyClock) -> Self {
        Self { store, clock, state: Mutex::default(), arrivals: Notify::new() }
    }

    /// Records a heartbeat, and returns the reply if one may be sent.
    pub(super) fn answer(
        &self,
        node: NodeId,
        session: u64,
        beat: v1::Heartbeat,
    ) -> Option<ManagerMessage> {
        let mut state = self.state.lock();
        let is_confirmed = self.check_confirmation(&mut state);
        let terms = state.sessions.get(&node).filter(|it| it.number == session)?;

        // A node that has a problem, or hasn't compared its clock yet, has more to report soon.
        let may_idle =
            beat.clock_ahead_ms.is_some() && beat.conditions.is_empty() && beat.paths.is_empty();
        let period = if may_idle { terms.period } else { terms.period.min(BEAT_PERIOD_MAX) };
        let period = (is_confirmed && terms.may_renew).then_some(period);
        let ack = period.map(|Millis(period)| v1::HeartbeatAck {
            time: self.clock.now().0,
            asked_ms: beat.asked_ms,
            leases: self.leases_of(&state, node),
            next_ms: period.saturating_sub((self.clock.monotonic().0 + period) % ARRIVAL_GRID.0),
        });

        state.unread.insert(node, UnreadHeartbeat { session, beat, period });
        self.arrivals.notify_one();
        ack.map(|ack| super::messages::message(Out::Heartbeat(ack)))
    }

    /// `true` if a quorum has just confirmed this leader. A deposed one may not know it yet, and
    /// its renewals would keep a task running after the next leader has replaced it.
    pub(super) fn is_confirmed(&self) -> bool {
        self.check_confirmation(&mut self.state.lock())
    }

    fn check_confirmation(&self, state: &mut TermState) -> bool {
        // Raft's clock stands still while the host is suspended, so a confirmation from before a
        // pause may look recent.
        let now = self.clock.monotonic();
        if std::mem::replace(&mut state.last_check, now).0 + CONFIRMATION_MAX.0 < now.0 {
            state.resumed_at = now;
        }

        let age = state.term.and_then(|term| self.store.confirmation_age(term));
        age.is_some_and(|age| age <= CONFIRMATION_MAX && state.resumed_at.0 + age.0 <= now.0)
    }

    fn leases_of(&self, state: &TermState, node: NodeId) -> Vec<v1::VolumeNumber> {
        let Some(keys) = state.replicated.get(&node) else { return Vec::new() };
        let view = self.store.snapshot();
        // Once a failover is proposed it may be committed, so its old primary gets no more
        // renewals.
        let volumes = keys.iter().filter_map(|key| view.volume(key));
        volumes
            .filter(|it| it.primary == Some(node) && !state.undecided.contains(&it.id))
            .map(|it| v1::VolumeNumber { id: wire::id_bytes(it.id.0), number: it.generation })
            .collect()
    }

    pub(super) fn reset(&self, term: Option<u64>) {
        let last_check = self.clock.monotonic();
        *self.state.lock() = TermState { term, last_check, ..TermState::default() };
    }

    pub(super) fn take_unread(&self) -> BTreeMap<NodeId, UnreadHeartbeat> {
        std::mem::take(&mut self.state.lock().unread)
    }

    /// Accepts the session's heartbeats. They get no reply until [`Self::allow_renewals`].
    pub(super) fn open(&self, node: NodeId, number: u64) {
        let terms = SessionTerms { number, may_renew: false, period: BEAT_PERIOD_MAX };
        self.state.lock().sessions.insert(node, terms);
    }

    pub(super) fn allow_renewals(&self, node: NodeId) {
        self.state.lock().sessions.entry(node).and_modify(|terms| terms.may_renew = true);
    }

    pub(super) fn set_period(&self, node: NodeId, period: Millis) {
        self.state.lock().sessions.entry(node).and_modify(|terms| terms.period = period);
    }

    pub(super) fn close(&self, node: NodeId) {
        self.state.lock().sessions.remove(&node);
    }

    /// Stops answering the node. Returns `false` instead if it has just sent a heartbeat.
    #[must_use]
    pub(super) fn close_if_silent(&self, node: NodeId) -> bool {
        let mut state = self.state.lock();
        let is_silent = !state.unread.contains_key(&node);
        if is_silent {
            state.sessions.remove(&node);
        }
        is_silent
    }

    pub(super) fn set_replicated_volumes(&self, keys: BTreeMap<NodeId, Vec<String>>) {
        self.state.lock().replicated = keys;
    }

    /// Stops renewing a volume's lease until [`Self::settle_volumes`].
    pub(super) fn mark_undecided(&self, volume: VolumeId) {
        self.state.lock().undecided.insert(volume);
    }

    pub(super) fn has_undecided_volumes(&self) -> bool {
        !self.state.lock().undecided.is_empty()
    }

    pub(super) fn settle_volumes(&self) {
        self.state.lock().undecided.clear();
    }
}

impl fmt::Debug for HeartbeatResponder {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("HeartbeatResponder").finish_non_exhaustive()
    }
}
