//! Decides which node is updated next, and limits the bytes that are on their way.
//!
//! When a thousand connections all have megabytes to encrypt, the runtime takes seconds to get to
//! any other task. Nodes therefore take turns, in the order in which they fell behind. The changes
//! for a waiting node are merged, so waiting also reduces the work.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use base::Millis;
use types::NodeId;

const IN_FLIGHT_BYTES_MAX: usize = 32 * 1024 * 1024;
/// A few nodes on slow links must not use up the limit, so each counts for at most this much
/// of the bytes that it shares with others. An older node's own copy counts in full.
const NODE_BYTES_MAX: usize = 1024 * 1024;
/// Smaller updates aren't counted.
const NODE_BYTES_MIN: usize = 16 * 1024;
/// A node that takes longer to confirm an update no longer holds up the others.
const STALLED_AFTER: Millis = Millis::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct UpdateQueue {
    order: VecDeque<NodeId>,
    queued: BTreeSet<NodeId>,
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

    /// A node that is already queued keeps its place.
    pub(super) fn push(&mut self, node: NodeId) {
        if self.queued.insert(node) {
            self.order.push_back(node);
        }
    }

    /// Returns the next node, unless too much is in flight.
    pub(super) fn pop(&mut self, now: Millis) -> Option<NodeId> {
        if self.in_flight_bytes >= IN_FLIGHT_BYTES_MAX {
            self.in_flight.retain(|_, sent| now.0 < sent.since.0 + STALLED_AFTER.0);
            self.in_flight_bytes = self.in_flight.values().map(|sent| sent.bytes).sum();
        }
        if self.in_flight_bytes >= IN_FLIGHT_BYTES_MAX {
            return None;
        }

        let node = self.order.pop_front()?;
        self.queued.remove(&node);
        Some(node)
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
            due.iter().for_each(|node| queue.push(*node));
            let mut served = Vec::new();
            while let Some(node) = queue.pop(now) {
                queue.record_sent(node, 100 * NODE_BYTES_MAX, true, now);
                served.push(node);
            }
            served
        };

        assert_eq!(serve(&[], &nodes, Millis::ZERO), nodes[..32]);
        assert_eq!(serve(&nodes[..2], &nodes, Millis::ZERO), nodes[32..34], "no node starves");
        assert_eq!(serve(&[], &[], STALLED_AFTER), nodes[34..66]);
    }
}
