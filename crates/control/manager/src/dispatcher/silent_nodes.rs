//! Acts on what [`Liveness`] knows: marks silent nodes as down, and lets returning nodes renew
//! their leases.
//!
//! All verdicts are made on a tick, which has waited in the inbox like a node's message.

use std::collections::BTreeSet;
use std::sync::Arc;

use base::Millis;
use dispatch::ListeningClock;
use interfaces::{AnyClock, Clock, Store};
use state::StoredObject;
use tokio::sync::{Notify, mpsc, oneshot};
use types::{ConditionCode, Node, NodeId, NodeState};
use volumes::VolumeInput;
use wire::v1;
use wire::v1::manager_message::Message as Out;

use super::DispatcherCommand;
use super::event_loop::Dispatcher;
use super::liveness::{Liveness, TickEffects};

/// Swarm's message for a node that is down.
const DOWN_MESSAGE: &str = "heartbeat failure";

impl Dispatcher {
    pub(super) fn start_listening(&mut self) {
        self.liveness = Liveness::start(&self.view, self.clock.monotonic());
        let ticks =
            send_ticks(self.clock.clone(), self.handle.inbox.clone(), Arc::clone(&self.needs_tick));
        self.ticker.spawn(supervision::essential("liveness-ticks", ticks));
        self.flush_soon();
    }

    /// Returns the time until the next tick.
    pub(super) fn on_tick(&mut self) -> Millis {
        self.read_heartbeats();
        self.admit_contenders();
        if !self.handle.responder.is_confirmed() || !self.has_quorum {
            self.liveness.tick_without_quorum();
            return ListeningClock::TICK;
        }

        self.note_interruption();
        let TickEffects { should_judge, unrenewed, needs_keep_alive } =
            self.liveness.tick(&self.view, self.clock.monotonic());
        self.flush_if_suspects_are_stale();
        self.expire_roll_call();
        if should_judge && !self.awaits_upgrade {
            self.judge_silent_nodes();
        }

        for node in unrenewed {
            self.allow_renewals_if_safe(node);
            // A node that receives nothing opens a new session. This message renews no lease.
            if needs_keep_alive && self.sessions.get(&node).is_some_and(|it| !it.is_congested()) {
                self.send(node, Out::HeartbeatRequest(v1::HeartbeatRequest {}));
            }
        }
        if self.contenders.is_empty() { self.liveness.rest() } else { ListeningClock::TICK }
    }

    pub(super) fn flush_if_suspects_are_stale(&mut self) {
        if self.liveness.are_suspects_stale() {
            self.flush_soon();
            self.needs_tick.notify_one();
        }
    }

    pub(super) fn note_interruption(&mut self) {
        let now = self.clock.monotonic();
        if self.liveness.note_interruption(now) {
            self.handle.volumes.send_modify(|facts| facts.leads_since = now);
        }
    }

    pub(super) fn record_session(&mut self, node: NodeId) {
        // A node that has just joined is no sign that others are about to return.
        if self.view.node(node).is_some_and(|it| !it.status.address.is_empty()) {
            self.liveness.record_session(node, self.clock.monotonic());
        }
        self.refresh_heartbeat_period(node);
        self.allow_renewals_if_safe(node);
    }

    pub(super) fn allow_renewals_if_safe(&mut self, node: NodeId) {
        if self.sessions.get(&node).is_none_or(|session| !session.is_identified()) {
            return;
        }

        // The loop's own snapshot may lack what it has just stored.
        let view = self.store.snapshot();
        let is_safe = view.isolate("renewal", node, || dispatch::may_renew_leases(&view, node));
        if is_safe == Some(true) && !self.batch.may_mark_down(node) {
            self.handle.responder.allow_renewals(node);
        } else {
            self.liveness.record_unrenewed(node);
            self.needs_tick.notify_one();
        }
    }

    fn judge_silent_nodes(&mut self) {
        self.liveness.update_overdue(&self.view, self.clock.monotonic());
        for node in self.nodes_to_mark_down() {
            if self.handle.responder.close_if_silent(node) {
                self.mark_down(node);
            }
        }

        let is_given_up = |id: &NodeId| !self.liveness.awaits(*id);
        for node in self.stored_as_awaited().filter(is_given_up).collect::<Vec<NodeId>>() {
            self.set_status(node, NodeState::Down, DOWN_MESSAGE);
        }
        self.handle.overdue_nodes.send_replace(self.liveness.overdue().clone());
    }

    fn mark_down(&mut self, node: NodeId) {
        self.liveness.record_down(node);
        self.handle.releases.lock().remove(&node);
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
        let silent = self.liveness.silent().iter().copied();
        silent.filter(move |id| view.node(*id).is_some_and(|node| is_awaited(node)))
    }

    /// A volume's failover is never deferred. The other tasks of its node can still be awaited.
    fn nodes_to_mark_down(&self) -> Vec<NodeId> {
        if self.liveness.overdue().is_empty() {
            return Vec::new();
        }

        let view = &self.view;
        let facts = self.handle.volumes.borrow();
        let monotonic = self.clock.monotonic();
        let input = VolumeInput { view, facts: &facts, now: self.clock.now(), monotonic };
        let urgent = view.isolate("failovers", StoredObject::Cluster, || input.failover_sources());
        let urgent = urgent.unwrap_or_default();

        let is_due = |id: &NodeId| urgent.contains(id) || !self.liveness.defers_down(*id);
        self.liveness.overdue().iter().copied().filter(is_due).collect()
    }

    /// Stops waiting for the silent nodes, and returns those whose grace period has passed.
    pub(super) fn give_up_awaited_nodes(&mut self) -> Option<BTreeSet<NodeId>> {
        self.led_term?;
        if self.awaits_upgrade {
            return Some(self.give_up_silent_upgrades());
        }

        let view = self.store.snapshot();
        let silent = self.liveness.silent();
        let is_awaited = |id: &NodeId| {
            self.liveness.overdue().contains(id)
                || self.batch.may_mark_down(*id)
                || view.node(*id).is_some_and(|node| node.is_awaited())
        };
        let nodes = silent.iter().copied().filter(is_awaited).collect();

        self.liveness.give_up_silent_nodes();
        self.judge_silent_nodes();
        Some(nodes)
    }
}

/// This is a task of its own, so that a busy runtime delays it as much as it delays the sessions.
async fn send_ticks(
    clock: AnyClock,
    inbox: mpsc::Sender<DispatcherCommand>,
    needs_tick: Arc<Notify>,
) {
    let mut period = ListeningClock::TICK;
    loop {
        let last = clock.monotonic();
        let earliest = Millis(last.0 + ListeningClock::TICK.0);
        tokio::select! {
            biased;
            () = needs_tick.notified() => clock.sleep_until(earliest).await,
            () = clock.sleep_until(Millis(last.0 + period.0)) => {}
        }

        let (done, handled) = oneshot::channel();
        if inbox.send(DispatcherCommand::Tick(done)).await.is_err() {
            return;
        }
        period = handled.await.unwrap_or(ListeningClock::TICK);
    }
}
