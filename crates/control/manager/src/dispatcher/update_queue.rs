//! Decides which node's network map is updated next, and limits those messages and their bytes.
//!
//! A change can concern thousands of nodes, and each message costs the leader about as much as its
//! reply. Nodes therefore take turns. The changes for a waiting node are merged, so waiting also
//! reduces the work. No node waits longer than until its next heartbeat.

use std::collections::{BTreeMap, BTreeSet};

use base::Millis;
use types::NodeId;

/// The leader pushes one update of each priority in this time on average.
const PUSH_PERIOD: Millis = Millis(1);
/// In a large cluster, constant routine changes would otherwise double the leader's messages.
const LARGE_ROUTINE_PERIOD: Millis = Millis(10);
/// After a quiet time, this many are pushed at once.
const PUSH_BURST: u64 = 200;
const IN_FLIGHT_BYTES_MAX: usize = 32 * 1024 * 1024;
/// A few nodes on slow links must not use up the limit, so each counts for at most this much. They
/// share most of their bytes.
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
    /// The change can't wait, or is about a service that the node uses.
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
    urgent: PushBudget,
    routine: PushBudget,
    in_flight: BTreeMap<NodeId, InFlight>,
    in_flight_bytes: usize,
}

#[derive(Debug)]
struct PushBudget {
    period: Millis,
    /// When the pushes so far would have ended at the average rate.
    paid_until: Millis,
}

#[derive(Debug)]
struct InFlight {
    bytes: usize,
    since: Millis,
}

impl Default for PushBudget {
    fn default() -> Self {
        Self { period: PUSH_PERIOD, paid_until: Millis::ZERO }
    }
}

impl UpdateQueue {
    pub(super) fn set_large(&mut self, is_large: bool) {
        self.routine.period = if is_large { LARGE_ROUTINE_PERIOD } else { PUSH_PERIOD };
    }

    pub(super) fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.in_flight_bytes >= IN_FLIGHT_BYTES_MAX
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

    /// Returns the next node, unless too much is in flight or too many updates were pushed.
    pub(super) fn pop(&mut self, now: Millis) -> Option<Turn> {
        if self.is_full() {
            self.in_flight.retain(|_, sent| now.0 < sent.since.0 + STALLED_AFTER.0);
            self.in_flight_bytes = self.in_flight.values().map(|sent| sent.bytes).sum();
        }
        if self.is_full() {
            return None;
        }

        let turn = *self.order.first()?;
        let is_spent = |it: &mut PushBudget| it.paid_until.0 >= now.0 + PUSH_BURST * it.period.0;
        if self.budget(turn.priority).is_some_and(is_spent) {
            return None;
        }
        self.order.remove(&turn);
        self.turns.remove(&turn.node);
        Some(turn)
    }

    /// Call this if a turn has led to any message.
    pub(super) fn record_turn(&mut self, turn: Turn, now: Millis) {
        if let Some(budget) = self.budget(turn.priority) {
            budget.paid_until = Millis(budget.paid_until.0.max(now.0) + budget.period.0);
        }
    }

    fn budget(&mut self, priority: Priority) -> Option<&mut PushBudget> {
        match priority {
            Priority::Requested => None,
            Priority::Urgent => Some(&mut self.urgent),
            Priority::Routine => Some(&mut self.routine),
        }
    }

    pub(super) fn record_sent(&mut self, node: NodeId, bytes: usize, now: Millis) {
        if bytes >= NODE_BYTES_MIN {
            let earlier = self.in_flight.get(&node).map_or(0, |sent| sent.bytes);
            self.record_arrival(node);

            let bytes = (earlier + bytes).min(NODE_BYTES_MAX);
            self.in_flight.insert(node, InFlight { bytes, since: now });
            self.in_flight_bytes += bytes;
        }
    }

    /// Takes the node out of the queue, because it has been updated out of turn.
    pub(super) fn remove(&mut self, node: NodeId) {
        if let Some(turn) = self.turns.remove(&node) {
            self.order.remove(&turn);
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
                queue.record_sent(node, 100 * NODE_BYTES_MAX, now);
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
    fn constant_changes_cause_a_fixed_number_of_pushes_per_second() {
        for (size, is_large, rate) in [(500, false, 1_000), (2_000, true, 100)] {
            let nodes = Vec::from_iter((0..size).map(|number| node_id(&format!("n{number}"))));
            let mut queue = UpdateQueue::default();
            queue.set_large(is_large);
            let mut pushes = |at: u64| {
                nodes.iter().for_each(|node| queue.push(*node, Priority::Routine));
                serve(&mut queue, Millis(at)).len()
            };

            assert_eq!(pushes(0), PUSH_BURST as usize);
            assert_eq!((1..=10).map(|step| pushes(100 * step)).sum::<usize>(), rate, "{size}");
        }
    }

    #[test]
    fn routine_changes_never_delay_an_urgent_one_or_a_heartbeat() {
        let nodes = Vec::from_iter((0..1_000).map(|number| node_id(&format!("n{number}"))));
        let mut queue = UpdateQueue::default();
        nodes.iter().for_each(|node| queue.push(*node, Priority::Routine));
        serve(&mut queue, Millis::ZERO);

        queue.push(nodes[900], Priority::Urgent);
        queue.push(nodes[900], Priority::Routine);
        queue.push(nodes[950], Priority::Requested);
        assert_eq!(serve(&mut queue, Millis::ZERO), [nodes[950], nodes[900]]);
        assert_eq!(serve(&mut queue, Millis(1)), [nodes[PUSH_BURST as usize]]);
    }
}
