//! Suspects nodes that have missed heartbeats, long before they count as down.
//!
//! If too many are silent at once, the problem is probably this manager's, so only nodes that are
//! down are suspected. A node that is shutting down is treated as a suspect too. All times
//! are read from the listening clock.

use std::collections::BTreeSet;

use base::Millis;
use dispatch::Deadlines;
use state::Snapshot;
use types::limits::{SUSPECTS_ONE_IN, SUSPICION_PERIOD};
use types::{ConditionCode, Node, NodeId};

#[derive(Default)]
pub(super) struct SuspicionTracker {
    deadlines: Deadlines<NodeId>,
    silent: BTreeSet<NodeId>,
    leaving: BTreeSet<NodeId>,
}

impl SuspicionTracker {
    pub(super) fn watch(&mut self, node: NodeId, now: Millis) {
        self.deadlines.set_if_absent(node, Millis(now.0 + SUSPICION_PERIOD.0));
    }

    /// A node that is down when this leader takes over is silent from the start.
    pub(super) fn mark_silent(&mut self, node: NodeId) {
        self.silent.insert(node);
    }

    /// Returns whether the node was silent before.
    pub(super) fn record_heartbeat(&mut self, node: NodeId, now: Millis) -> bool {
        self.deadlines.set(node, Millis(now.0 + SUSPICION_PERIOD.0));
        self.silent.remove(&node)
    }

    /// `true` if nodes have become silent since the last call.
    pub(super) fn expire(&mut self, now: Millis) -> bool {
        let silent = self.deadlines.expire(now);
        let any = !silent.is_empty();
        self.silent.extend(silent);
        any
    }

    pub(super) fn forget(&mut self, node: NodeId) {
        self.deadlines.remove(node);
        self.leaving.remove(&node);
        self.silent.remove(&node);
    }

    /// Notes whether a node is shutting down. Returns `true` if its verdict may have changed.
    pub(super) fn set_leaving(&mut self, node: NodeId, is_leaving: bool) -> bool {
        if is_leaving { self.leaving.insert(node) } else { self.leaving.remove(&node) }
    }

    pub(super) fn next_deadline(&self) -> Option<Millis> {
        self.deadlines.next()
    }

    pub(super) fn silent(&self) -> &BTreeSet<NodeId> {
        &self.silent
    }

    pub(super) fn is_silent(&self, node: NodeId) -> bool {
        self.silent.contains(&node)
    }

    /// Returns whether each node is suspected.
    pub(super) fn verdicts(&self, view: &Snapshot) -> Vec<(NodeId, bool)> {
        let up = |node: &Node| !node.is_lost();
        let all = view.nodes().filter(|node| up(node)).count();
        let silent = view.nodes().filter(|node| up(node) && self.is_silent(node.id)).count();
        let counts = silent * SUSPECTS_ONE_IN <= all;
        let judge = |node: &std::sync::Arc<Node>| {
            let is_leaving = node.status.has(ConditionCode::ShuttingDown);
            (node.id, is_leaving || self.is_silent(node.id) && (counts || !up(node)))
        };
        view.nodes().map(judge).collect()
    }
}
