//! Marks silent nodes as down, and lets returning nodes renew their leases.
//!
//! Silence counts only while this leader is listening: it runs, keeps up with its inbox, and has a
//! quorum. All verdicts are made on a tick, which has waited in that inbox like a node's message.

use std::collections::BTreeSet;

use base::Millis;
use dispatch::{HeartbeatTracker, ListeningClock, ReplacementBrake};
use interfaces::{AnyClock, Clock, Store};
use state::{Snapshot, StoredObject};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use types::limits::{BEAT_PERIOD_MAX, REJOIN_GRACE};
use types::{ConditionCode, Node, NodeId, NodeState};
use volumes::VolumeInput;
use wire::v1;
use wire::v1::manager_message::Message as Out;

use super::DispatcherCommand;
use super::event_loop::Dispatcher;

/// Swarm's message for a node that is down.
const DOWN_MESSAGE: &str = "heartbeat failure";
/// A leader without a quorum keeps its sessions for this long. The others may have elected a new
/// leader meanwhile, which the nodes must find within their grace period.
const QUORUM_GAP_MAX: Millis = Millis::from_secs(5);

/// A smaller cluster never waits for a scan.
const NODES_SCANNED_PER_TICK: usize = 1_000;

/// What the leader knows about its nodes' silence. It is valid for one term.
#[derive(Default)]
pub(super) struct Liveness {
    pub listening: ListeningClock,
    pub deadlines: HeartbeatTracker,
    pub brake: ReplacementBrake,
    /// Nodes whose deadline has passed, but which aren't marked as down yet.
    pub overdue: BTreeSet<NodeId>,
    /// Connected nodes whose heartbeats get no reply yet.
    unrenewed: BTreeSet<NodeId>,
    next_keep_alive: Millis,
    quorum_gap: Millis,
    ticker: JoinSet<()>,
    verdicts: ScanPacer,
    pub suspicions: ScanPacer,
}

/// Spaces out work that visits every node. While thousands reconnect, doing it for each of them
/// would take the CPU time that the others need to get in.
#[derive(Default)]
pub(super) struct ScanPacer {
    next: Millis,
}

impl ScanPacer {
    /// Returns `true` if a scan may run now.
    pub(super) fn start(&mut self, view: &Snapshot, now: Millis) -> bool {
        if now < self.next {
            return false;
        }
        let ticks = (view.node_count() / NODES_SCANNED_PER_TICK) as u64;
        self.next = Millis(now.0 + ticks * ListeningClock::TICK.0);
        true
    }
}

impl Liveness {
    pub(super) fn can_wait_for_quorum(&self) -> bool {
        self.quorum_gap < QUORUM_GAP_MAX
    }

    pub(super) fn forget(&mut self, node: NodeId) {
        self.deadlines.forget(node);
        self.overdue.remove(&node);
    }
}

impl Dispatcher {
    /// Gives every node a full grace period, at the start of a term.
    pub(super) fn start_listening(&mut self) {
        self.liveness.listening = ListeningClock::new(self.clock.monotonic());
        let ticks = send_ticks(self.clock.clone(), self.handle.inbox.clone());
        self.liveness.ticker.spawn(supervision::essential("liveness-ticks", ticks));

        let now = self.listened();
        self.liveness.brake.expect_reconnections(now);
        let grace = down_grace(&self.view);
        for node in self.view.nodes() {
            self.silence.set_leaving(node.id, node.status.has(ConditionCode::ShuttingDown));
            if node.is_lost() {
                self.silence.mark_silent(node.id);
            } else {
                self.silence.watch(node.id, now);
                let must_rejoin = self.view.awaited_workers().contains(&node.id);
                let grace = if must_rejoin { grace.max(REJOIN_GRACE) } else { grace };
                self.liveness.deadlines.watch(node.id, now, grace);
            }
        }
        self.update_suspects();
    }

    /// Reads the clock that measures silence.
    pub(super) fn listened(&self) -> Millis {
        self.liveness.listening.read(self.clock.monotonic())
    }

    pub(super) fn on_tick(&mut self) {
        self.read_heartbeats();
        self.admit_contenders();
        if !self.handle.responder.is_confirmed() || !self.has_quorum {
            self.liveness.quorum_gap.0 += ListeningClock::TICK.0;
            return;
        }

        self.liveness.quorum_gap = Millis::ZERO;
        self.note_interruption();
        self.liveness.listening.tick(self.clock.monotonic());
        self.suspect_silent_nodes();
        let now = self.listened();
        if self.liveness.verdicts.start(&self.view, now) {
            self.judge_silent_nodes();
        }
        self.review_unrenewed();
    }

    fn review_unrenewed(&mut self) {
        let now = self.listened();
        let is_due = self.liveness.next_keep_alive <= now;
        if is_due {
            self.liveness.next_keep_alive = Millis(now.0 + BEAT_PERIOD_MAX.0);
        }

        for node in std::mem::take(&mut self.liveness.unrenewed) {
            self.allow_renewals_if_safe(node);
            // A node that receives nothing opens a new session. This message renews no lease.
            if is_due && self.sessions.get(&node).is_some_and(|it| !it.is_congested()) {
                self.send(node, Out::HeartbeatRequest(v1::HeartbeatRequest {}));
            }
        }
    }

    /// A leader that hasn't been listening knows as little as a new one, and waits in the same way.
    pub(super) fn note_interruption(&mut self) {
        let monotonic = self.clock.monotonic();
        if self.liveness.listening.is_interrupted(monotonic) {
            self.liveness.brake.expect_reconnections(self.listened());
            self.handle.volumes.send_modify(|facts| facts.leads_since = monotonic);
        }
    }

    pub(super) fn record_session(&mut self, node: NodeId) {
        // A node that has just joined is no sign that others are about to return.
        if self.view.node(node).is_some_and(|it| !it.status.address.is_empty()) {
            self.liveness.brake.record_session(node, self.listened());
        }
        self.refresh_heartbeat_period(node);
        self.allow_renewals_if_safe(node);
    }

    fn allow_renewals_if_safe(&mut self, node: NodeId) {
        if self.sessions.get(&node).is_none_or(|session| !session.has_hello) {
            return;
        }

        // The loop's own snapshot may lack what it has just stored.
        let view = self.store.snapshot();
        let is_safe = view.isolate("renewal", node, || dispatch::may_renew_leases(&view, node));
        if is_safe == Some(true) && !self.batch.may_mark_down(node) {
            self.handle.responder.allow_renewals(node);
        } else {
            self.liveness.unrenewed.insert(node);
        }
    }

    fn judge_silent_nodes(&mut self) {
        let now = self.listened();
        self.liveness.overdue.extend(self.liveness.deadlines.expire(now));
        self.liveness.brake.update(&self.view, self.silence.silent(), now);

        for node in self.nodes_to_mark_down() {
            if self.handle.responder.close_if_silent(node) {
                self.mark_down(node);
            }
        }

        let is_given_up = |id: &NodeId| !self.liveness.brake.awaits(*id);
        for node in self.stored_as_awaited().filter(is_given_up).collect::<Vec<NodeId>>() {
            self.set_status(node, NodeState::Down, DOWN_MESSAGE);
        }
        self.handle.overdue_nodes.send_replace(self.liveness.overdue.clone());
    }

    fn mark_down(&mut self, node: NodeId) {
        self.liveness.forget(node);
        self.end_session(node);
        // A node that has left the swarm is already stored as down, with that reason.
        if self.batch.has_status_of(node) || self.view.node(node).is_some_and(|it| !it.is_lost()) {
            tracing::warn!(node.id = %node, "node is down: no heartbeat within the grace period");
            self.set_status(node, NodeState::Down, DOWN_MESSAGE);
        }
    }

    /// Leaves out the nodes whose return is being stored.
    fn stored_as_awaited(&self) -> impl Iterator<Item = NodeId> {
        let is_awaited = |node: &Node| {
            node.status.has(ConditionCode::Awaited) && !self.batch.has_status_of(node.id)
        };
        let view = self.store.snapshot();
        let silent = self.silence.silent().iter().copied();
        silent.filter(move |id| view.node(*id).is_some_and(|node| is_awaited(node)))
    }

    /// A volume's failover is never deferred. The other tasks of its node can still be awaited.
    fn nodes_to_mark_down(&self) -> Vec<NodeId> {
        if self.liveness.overdue.is_empty() {
            return Vec::new();
        }

        let view = &self.view;
        let facts = self.handle.volumes.borrow();
        let monotonic = self.clock.monotonic();
        let input = VolumeInput { view, facts: &facts, now: self.clock.now(), monotonic };
        let urgent = view.isolate("failovers", StoredObject::Cluster, || input.failover_sources());
        let urgent = urgent.unwrap_or_default();

        let is_due =
            |id: &NodeId| urgent.contains(id) || !self.liveness.brake.defers_down(view, *id);
        self.liveness.overdue.iter().copied().filter(is_due).collect()
    }

    /// Stops waiting for the silent nodes, and returns those whose grace period has passed.
    pub(super) fn give_up_awaited_nodes(&mut self) -> Option<BTreeSet<NodeId>> {
        self.led_term?;
        let view = self.store.snapshot();
        let silent = self.silence.silent();
        let is_awaited = |id: &NodeId| {
            self.liveness.overdue.contains(id)
                || self.batch.may_mark_down(*id)
                || view.node(*id).is_some_and(|node| node.is_awaited())
        };
        let nodes = silent.iter().copied().filter(is_awaited).collect();

        self.liveness.brake.give_up(silent);
        self.judge_silent_nodes();
        Some(nodes)
    }
}

/// From the last heartbeat until a node is down: never less than two heartbeats.
pub(super) fn down_grace(view: &Snapshot) -> Millis {
    let spec = view.cluster().map(|cluster| cluster.spec.clone()).unwrap_or_default();
    spec.down_grace.max(Millis(spec.heartbeat().0.saturating_mul(2)))
}

/// This is a task of its own, so that a busy runtime delays it as much as it delays the sessions.
async fn send_ticks(clock: AnyClock, inbox: mpsc::Sender<DispatcherCommand>) {
    loop {
        clock.sleep_until(Millis(clock.monotonic().0 + ListeningClock::TICK.0)).await;
        let (done, handled) = oneshot::channel();
        if inbox.send(DispatcherCommand::Tick(done)).await.is_err() {
            return;
        }
        let _ = handled.await;
    }
}
