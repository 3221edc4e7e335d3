//! What the leader knows about its nodes' silence, in one term. It does no I/O.
//!
//! Silence counts only while this leader is listening: it runs, keeps up with its inbox, and has a
//! quorum. Every `now` here is the monotonic time, which the listening clock converts.

use std::collections::BTreeSet;

use base::Millis;
use dispatch::{Deadlines, ListeningClock, ReplacementBrake};
use state::Snapshot;
use types::limits::{BEAT_PERIOD_MAX, REJOIN_GRACE};
use types::{ConditionCode, Node, NodeId};

use super::suspicion::SuspicionTracker;

/// A leader without a quorum keeps its sessions for this long. The others may have elected a new
/// leader meanwhile, which the nodes must find within their grace period.
const QUORUM_GAP_MAX: Millis = Millis::from_secs(5);
/// A smaller cluster never waits for a scan.
const NODES_SCANNED_PER_TICK: usize = 1_000;

#[derive(Default)]
pub(super) struct Liveness {
    listening: ListeningClock,
    /// When each node counts as down, by the listening clock.
    deadlines: Deadlines<NodeId>,
    brake: ReplacementBrake,
    /// Nodes whose deadline has passed, but which aren't marked as down yet.
    overdue: BTreeSet<NodeId>,
    suspicion: SuspicionTracker,
    /// A node has fallen silent or responded since the suspects were last determined.
    are_suspects_stale: bool,
    /// Connected nodes whose heartbeats get no reply yet.
    unrenewed: BTreeSet<NodeId>,
    next_keep_alive: Millis,
    quorum_gap: Millis,
    judgements: ScanPacer,
    verdicts: ScanPacer,
}

/// What the dispatcher has to do after a tick.
pub(super) struct TickEffects {
    /// It is time to see which overdue nodes are down.
    pub(super) should_judge: bool,
    /// The nodes whose heartbeats may get replies now. Pass those back that still mustn't.
    pub(super) unrenewed: BTreeSet<NodeId>,
    /// Those nodes need a message, or they would give up their sessions.
    pub(super) needs_keep_alive: bool,
}

/// Spaces out work that visits every node. While thousands reconnect, doing it for each of them
/// would take the CPU time that the others need to get in.
#[derive(Default)]
struct ScanPacer {
    next: Millis,
}

impl ScanPacer {
    /// Returns `true` if a scan may run now.
    fn start(&mut self, view: &Snapshot, now: Millis) -> bool {
        if now < self.next {
            return false;
        }
        let ticks = (view.node_count() / NODES_SCANNED_PER_TICK) as u64;
        self.next = Millis(now.0 + ticks * ListeningClock::TICK.0);
        true
    }
}

impl Liveness {
    /// Gives every node a full grace period, at the start of a term.
    pub(super) fn start(view: &Snapshot, now: Millis) -> Self {
        let listening = ListeningClock::new(now);
        let listened = listening.read(now);
        let mut this = Self { listening, are_suspects_stale: true, ..Self::default() };
        this.brake.expect_reconnections(listened);

        let grace = down_grace(view);
        for node in view.nodes() {
            if node.is_lost() {
                this.suspicion.set_leaving(node.id, node.status.has(ConditionCode::ShuttingDown));
                this.suspicion.mark_silent(node.id);
            } else {
                let must_rejoin = view.awaited_workers().contains(&node.id);
                this.watch(node, if must_rejoin { grace.max(REJOIN_GRACE) } else { grace }, now);
            }
        }
        this
    }

    /// Starts to measure the node's silence, unless that has begun.
    pub(super) fn watch(&mut self, node: &Node, grace: Millis, now: Millis) {
        let listened = self.listening.read(now);
        self.deadlines.set_if_absent(node.id, Millis(listened.0.saturating_add(grace.0)));
        self.suspicion.watch(node.id, listened);

        // The tasks of a node that is shutting down get no new connections while others can.
        let is_leaving = node.status.has(ConditionCode::ShuttingDown);
        self.are_suspects_stale |= self.suspicion.set_leaving(node.id, is_leaving);
    }

    pub(super) fn record_session(&mut self, node: NodeId, now: Millis) {
        self.brake.record_session(node, self.listening.read(now));
    }

    pub(super) fn record_contact(&mut self, node: NodeId, grace: Millis, now: Millis) {
        self.deadlines.set(node, Millis(self.listening.read(now).0.saturating_add(grace.0)));
        self.overdue.remove(&node);
    }

    /// Counts the node's silence from `since`, which for an idle node is in the future.
    pub(super) fn expect_heartbeat(&mut self, node: NodeId, since: Millis, now: Millis) {
        let idle = since.0.saturating_sub(now.0);
        let from = Millis(self.listening.read(now).0 + idle);
        self.are_suspects_stale |= self.suspicion.record_heartbeat(node, from);
    }

    pub(super) fn record_unrenewed(&mut self, node: NodeId) {
        self.unrenewed.insert(node);
    }

    /// A node that is down stays silent until it responds.
    pub(super) fn record_down(&mut self, node: NodeId) {
        self.deadlines.remove(node);
        self.overdue.remove(&node);
    }

    pub(super) fn record_removal(&mut self, node: NodeId) {
        self.record_down(node);
        self.suspicion.forget(node);
    }

    pub(super) fn tick_without_quorum(&mut self) {
        self.quorum_gap.0 += ListeningClock::TICK.0;
    }

    pub(super) fn tick(&mut self, view: &Snapshot, now: Millis) -> TickEffects {
        self.quorum_gap = Millis::ZERO;
        self.listening.tick(now);
        let listened = self.listening.read(now);
        self.are_suspects_stale |= self.suspicion.expire(listened);

        let needs_keep_alive = self.next_keep_alive <= listened;
        if needs_keep_alive {
            self.next_keep_alive = Millis(listened.0 + BEAT_PERIOD_MAX.0);
        }
        TickEffects {
            should_judge: self.judgements.start(view, listened),
            unrenewed: std::mem::take(&mut self.unrenewed),
            needs_keep_alive,
        }
    }

    /// Returns the time until the next tick. That is long only while every node is responsive.
    pub(super) fn rest(&mut self) -> Millis {
        let is_calm = self.overdue.is_empty()
            && self.unrenewed.is_empty()
            && !self.are_suspects_stale
            && self.suspicion.silent().iter().all(|node| !self.is_watched(*node));
        let deadlines = self.deadlines.next().into_iter().chain(self.suspicion.next_deadline());
        let deadline = if is_calm { deadlines.min().unwrap_or(Millis::MAX) } else { Millis::ZERO };
        self.listening.rest_until(deadline)
    }

    /// A node that is down only matters again once it responds, unless its tasks are awaited.
    fn is_watched(&self, node: NodeId) -> bool {
        self.deadlines.contains(node) || self.brake.awaits(node)
    }

    /// A leader that hasn't been listening knows as little as a new one, and waits in the same way.
    /// Returns `true` in that case.
    pub(super) fn note_interruption(&mut self, now: Millis) -> bool {
        let is_interrupted = self.listening.is_interrupted(now);
        if is_interrupted {
            self.brake.expect_reconnections(self.listening.read(now));
        }
        is_interrupted
    }

    pub(super) fn update_overdue(&mut self, view: &Snapshot, now: Millis) {
        let listened = self.listening.read(now);
        self.overdue.extend(self.deadlines.expire(listened));
        self.brake.update(view, self.suspicion.silent(), listened);
    }

    /// Returns whether each node is suspected, if that may have changed. Each verdict depends on
    /// all nodes, so a burst of changes is judged once.
    pub(super) fn take_verdicts(
        &mut self,
        view: &Snapshot,
        now: Millis,
    ) -> Option<Vec<(NodeId, bool)>> {
        if !self.are_suspects_stale || !self.verdicts.start(view, now) {
            return None;
        }
        self.are_suspects_stale = false;
        Some(self.suspicion.verdicts(view))
    }

    pub(super) fn give_up_silent_nodes(&mut self) {
        self.brake.give_up(self.suspicion.silent());
    }

    pub(super) fn can_wait_for_quorum(&self) -> bool {
        self.quorum_gap < QUORUM_GAP_MAX
    }

    pub(super) fn are_suspects_stale(&self) -> bool {
        self.are_suspects_stale
    }

    pub(super) fn overdue(&self) -> &BTreeSet<NodeId> {
        &self.overdue
    }

    pub(super) fn silent(&self) -> &BTreeSet<NodeId> {
        self.suspicion.silent()
    }

    pub(super) fn is_silent(&self, node: NodeId) -> bool {
        self.suspicion.is_silent(node)
    }

    /// `true` if the node's tasks aren't replaced yet, because many nodes are silent at once.
    pub(super) fn awaits(&self, node: NodeId) -> bool {
        self.brake.awaits(node)
    }

    pub(super) fn defers_down(&self, node: NodeId) -> bool {
        self.brake.defers_down(node)
    }
}

/// From the last heartbeat until a node is down: never less than two heartbeats.
pub(super) fn down_grace(view: &Snapshot) -> Millis {
    let spec = view.cluster().map(|cluster| cluster.spec.clone()).unwrap_or_default();
    spec.down_grace.max(Millis(spec.heartbeat().0.saturating_mul(2)))
}
