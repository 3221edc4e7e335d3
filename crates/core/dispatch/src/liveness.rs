//! Tracks heartbeat deadlines to detect nodes that are down.
//!
//! The deadlines live in the leader's memory, so heartbeats never go through Raft. A new leader
//! gives every node a full grace period.

use std::collections::{BTreeMap, BTreeSet};

use base::Millis;
use types::NodeId;

/// The heartbeat deadline of each node, in monotonic time.
#[derive(Debug, Default)]
pub struct HeartbeatTracker {
    deadlines: BTreeMap<NodeId, Millis>,
    order: BTreeSet<(Millis, NodeId)>,
}

impl HeartbeatTracker {
    /// Resets the node's deadline to `grace` from now.
    pub fn record_heartbeat(&mut self, node: NodeId, now: Millis, grace: Millis) {
        let deadline = Millis(now.0.saturating_add(grace.0));
        if let Some(old) = self.deadlines.insert(node, deadline) {
            self.order.remove(&(old, node));
        }
        self.order.insert((deadline, node));
    }

    /// Watches a node that is not watched yet.
    pub fn watch(&mut self, node: NodeId, now: Millis, grace: Millis) {
        if !self.deadlines.contains_key(&node) {
            self.record_heartbeat(node, now, grace);
        }
    }

    pub fn forget(&mut self, node: NodeId) {
        if let Some(deadline) = self.deadlines.remove(&node) {
            self.order.remove(&(deadline, node));
        }
    }

    /// Returns the nodes whose deadline has passed, and stops tracking them until their next
    /// heartbeat.
    pub fn expire(&mut self, now: Millis) -> Vec<NodeId> {
        let mut down = Vec::new();
        while let Some((deadline, node)) = self.order.first().copied() {
            if deadline > now {
                break;
            }
            self.forget(node);
            down.push(node);
        }
        down
    }

    /// When to call `expire` next.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Millis> {
        self.order.first().map(|(deadline, _)| *deadline)
    }
}

#[cfg(test)]
mod tests {
    use testkit::node_id;

    use super::*;

    #[test]
    fn a_node_that_stays_silent_expires_once() {
        let mut live = HeartbeatTracker::default();
        live.record_heartbeat(node_id("a"), Millis(0), Millis(100));
        live.record_heartbeat(node_id("b"), Millis(0), Millis(100));
        live.record_heartbeat(node_id("a"), Millis(50), Millis(100));
        assert_eq!(live.next_deadline(), Some(Millis(100)));
        assert_eq!(live.expire(Millis(100)), vec![node_id("b")]);
        assert_eq!(live.expire(Millis(149)), vec![]);
        assert_eq!(live.expire(Millis(150)), vec![node_id("a")]);
        assert_eq!(live.next_deadline(), None);
    }

    #[test]
    fn watching_does_not_prolong_a_deadline() {
        let mut live = HeartbeatTracker::default();
        live.watch(node_id("a"), Millis(0), Millis(10));
        live.watch(node_id("a"), Millis(9), Millis(10));
        assert_eq!(live.expire(Millis(10)), vec![node_id("a")]);
    }
}
