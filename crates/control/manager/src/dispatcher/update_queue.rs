//! Decides which node is updated next, and limits the messages and bytes that the leader sends.
//!
//! A change can concern thousands of nodes, and each message costs the leader about as much as its
//! reply. Nodes therefore take turns. The changes for a waiting node are merged, so waiting also
//! reduces the work. No node waits longer than until its next heartbeat.

use std::collections::{BTreeMap, BTreeSet};

use base::Millis;
use types::NodeId;

/// The leader pushes one update in this time on average.
const PUSH_PERIOD: Millis = Millis(1);
/// After a quiet time, this many are pushed at once.
const PUSH_BURST: u64 = 200;
const IN_FLIGHT_BYTES_MAX: usize = 32 * 1024 * 1024;
/// A few nodes on slow links must not use up the limit, so each counts for at most this much
/// of the bytes that it shares with others. An older node's own copy counts in full.
const NODE_BYTES_MAX: usize = 1024 * 1024;
/// Smaller updates aren't counted.
const NODE_BYTES_MIN: usize = 16 * 1024;
/// A node that takes longer to confirm an update no longer holds up the others.
const STALLED_AFTER: Millis = Millis::from_secs(1);

/// Nodes of the same priority are updated in the order in which they fell behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Priority {
    /// The node has just connected or sent a heartbeat, so its update doesn't count as a push.
    Requested,
    /// The node's own tasks have changed, or a service that it uses.
    Urgent,
    Routine,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Turn {
    pub priority: Priority,
    number: u64,
    pub node: NodeId,
}

#[derive(Debug, Default)]
pub(super) struct UpdateQueue {
    order: BTreeSet<Turn>,
    turns: BTreeMap<NodeId, Turn>,
    last_number: u64,
    /// The nodes that weren't ready for their turn, and when they get another.
    deferred: BTreeSet<(Millis, NodeId)>,
    deferred_until: BTreeMap<NodeId, Millis>,
    /// When the pushes so far would have ended at the average rate.
    paid_until: Millis,
    in_flight: BTreeMap<NodeId, InFlight>,
    in_flight_bytes: usize,
}

#[derive(Debug)]
struct InFlight {
    bytes: usize,
    since: Millis,
}

impl UpdateQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    pub(super) fn contains(&self, node: NodeId) -> bool {
        self.turns.contains_key(&node)
    }

    /// A node that is already queued keeps its place, unless this priority is higher.
    pub(super) fn push(&mut self, node: NodeId, priority: Priority) {
        if self.turns.get(&node).is_some_and(|turn| turn.priority <= priority) {
            return;
        }

        self.last_number += 1;
        let turn = Turn { priority, number: self.last_number, node };
        if let Some(old) = self.turns.insert(node, turn) {
            self.order.remove(&old);
        }
        self.order.insert(turn);
    }

    /// Only a node's earliest time counts. If it isn't ready by then, that turn defers it again.
    pub(super) fn defer(&mut self, node: NodeId, until: Millis) {
        if self.deferred_until.get(&node).is_some_and(|earlier| *earlier <= until) {
            return;
        }

        if let Some(later) = self.deferred_until.insert(node, until) {
            self.deferred.remove(&(later, node));
        }
        self.deferred.insert((until, node));
    }

    pub(super) fn next_resumption(&self) -> Option<Millis> {
        self.deferred.first().map(|(at, _)| *at)
    }

    /// Queues the deferred nodes whose time has come.
    pub(super) fn resume_due(&mut self, now: Millis) {
        while let Some(&(_, node)) = self.deferred.first().filter(|(at, _)| *at <= now) {
            self.deferred.pop_first();
            self.deferred_until.remove(&node);
            self.push(node, Priority::Urgent);
        }
    }

    /// Returns the next node, unless too much is in flight or too many updates were pushed.
    pub(super) fn pop(&mut self, now: Millis) -> Option<Turn> {
        if self.in_flight_bytes >= IN_FLIGHT_BYTES_MAX {
            self.in_flight.retain(|_, sent| now.0 < sent.since.0 + STALLED_AFTER.0);
            self.in_flight_bytes = self.in_flight.values().map(|sent| sent.bytes).sum();
        }
        if self.in_flight_bytes >= IN_FLIGHT_BYTES_MAX {
            return None;
        }

        let may_push = self.paid_until.0 < now.0 + PUSH_BURST * PUSH_PERIOD.0;
        self.order.first().filter(|turn| may_push || turn.priority == Priority::Requested)?;
        let turn = self.order.pop_first()?;
        self.turns.remove(&turn.node);
        Some(turn)
    }

    /// Call this if a turn has led to any message.
    pub(super) fn record_turn(&mut self, turn: Turn, now: Millis) {
        if turn.priority != Priority::Requested {
            self.paid_until = Millis(self.paid_until.0.max(now.0) + PUSH_PERIOD.0);
        }
    }

    pub(super) fn record_sent(&mut self, node: NodeId, bytes: usize, is_shared: bool, now: Millis) {
        if bytes >= NODE_BYTES_MIN {
            self.record_arrival(node);
            let bytes = if is_shared { bytes.min(NODE_BYTES_MAX) } else { bytes };
            self.in_flight.insert(node, InFlight { bytes, since: now });
            self.in_flight_bytes += bytes;
        }
    }

    pub(super) fn record_arrival(&mut self, node: NodeId) {
        self.in_flight_bytes -= self.in_flight.remove(&node).map_or(0, |sent| sent.bytes);
    }
}

#[cfg(test)]
mod tests {
    use testkit::node_id;

    use super::*;

    #[test]
    fn large_updates_take_turns_and_stalled_ones_stop_counting() {
        let nodes = Vec::from_iter((0..100).map(|number| node_id(&format!("n{number}"))));
        let mut queue = UpdateQueue::default();
        let mut serve = |confirmed: &[NodeId], due: &[NodeId], now: Millis| {
            confirmed.iter().for_each(|node| queue.record_arrival(*node));
            due.iter().for_each(|node| queue.push(*node, Priority::Routine));
            let mut served = Vec::new();
            while let Some(Turn { node, .. }) = queue.pop(now) {
                queue.record_sent(node, 100 * NODE_BYTES_MAX, true, now);
                served.push(node);
            }
            served
        };

        assert_eq!(serve(&[], &nodes, Millis::ZERO), nodes[..32]);
        assert_eq!(serve(&nodes[..2], &nodes, Millis::ZERO), nodes[32..34], "no node starves");
        assert_eq!(serve(&[], &[], STALLED_AFTER), nodes[34..66]);
    }

    fn serve(queue: &mut UpdateQueue, now: Millis) -> Vec<NodeId> {
        let next = || {
            let turn = queue.pop(now)?;
            queue.record_turn(turn, now);
            Some(turn.node)
        };
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn constant_changes_cause_a_thousand_pushes_per_second_in_any_cluster() {
        for size in [500, 2_000] {
            let nodes = Vec::from_iter((0..size).map(|number| node_id(&format!("n{number}"))));
            let mut queue = UpdateQueue::default();
            let mut pushes = |at: u64| {
                nodes.iter().for_each(|node| queue.push(*node, Priority::Routine));
                serve(&mut queue, Millis(at)).len()
            };

            assert_eq!(pushes(0), PUSH_BURST as usize);
            assert_eq!((1..=10).map(|step| pushes(100 * step)).sum::<usize>(), 1_000, "{size}");
        }
    }

    #[test]
    fn a_node_that_is_deferred_many_times_gets_one_turn_at_the_earliest_time() {
        let node = node_id("congested");
        let mut queue = UpdateQueue::default();
        for until in [150, 100, 101, 199] {
            queue.defer(node, Millis(until));
        }
        assert_eq!(queue.next_resumption(), Some(Millis(100)));

        queue.resume_due(Millis(100));
        assert_eq!(serve(&mut queue, Millis(100)), [node]);
        assert_eq!(queue.next_resumption(), None);

        queue.defer(node, Millis(200));
        assert_eq!(queue.next_resumption(), Some(Millis(200)));
    }

    #[test]
    fn users_go_first_and_a_heartbeat_never_waits() {
        let nodes = Vec::from_iter((0..1_000).map(|number| node_id(&format!("n{number}"))));
        let mut queue = UpdateQueue::default();
        nodes.iter().for_each(|node| queue.push(*node, Priority::Routine));
        serve(&mut queue, Millis::ZERO);

        queue.push(nodes[900], Priority::Urgent);
        queue.push(nodes[900], Priority::Routine);
        queue.push(nodes[950], Priority::Requested);
        assert_eq!(serve(&mut queue, Millis::ZERO), [nodes[950]]);
        assert_eq!(serve(&mut queue, Millis(2)), [nodes[900], nodes[PUSH_BURST as usize]]);
    }
}
