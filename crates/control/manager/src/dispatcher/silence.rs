//! Nodes that have said nothing for a while, long before they count as down.
//!
//! Owns: a short deadline for each node, and the judgement of those that have passed it.
//! Does not know: what becomes of a suspected node's connections.
//! Invariant: when too many are silent at once, it is this manager that hears nothing, and nobody
//! is suspected who is not down.

use std::collections::BTreeSet;

use base::Millis;
use dispatch::Liveness;
use state::Snapshot;
use types::limits::{SUSPECTS_ONE_IN, SUSPICION_PERIOD};
use types::{Node, NodeId};

#[derive(Default)]
pub(super) struct Silence {
    deadlines: Liveness,
    silent: BTreeSet<NodeId>,
}

impl Silence {
    pub(super) fn watch(&mut self, node: NodeId, now: Millis) {
        self.deadlines.watch(node, now, SUSPICION_PERIOD);
    }

    /// One that is down when this leader begins is silent from the first.
    pub(super) fn presume(&mut self, node: NodeId) {
        self.silent.insert(node);
    }

    /// A sign of life; whether the node was silent before.
    pub(super) fn heard(&mut self, node: NodeId, now: Millis) -> bool {
        self.deadlines.heard(node, now, SUSPICION_PERIOD);
        self.silent.remove(&node)
    }

    /// `true` if nodes have become silent since the last call.
    pub(super) fn expire(&mut self, now: Millis) -> bool {
        let silent = self.deadlines.expire(now);
        let any = !silent.is_empty();
        self.silent.extend(silent);
        any
    }

    pub(super) fn next_deadline(&self) -> Option<Millis> {
        self.deadlines.next_deadline()
    }

    pub(super) fn forget(&mut self, node: NodeId) {
        self.deadlines.forget(node);
        self.silent.remove(&node);
    }

    pub(super) fn is_silent(&self, node: NodeId) -> bool {
        self.silent.contains(&node)
    }

    /// Of each node whether it is suspected.
    pub(super) fn judge(&self, view: &Snapshot) -> Vec<(NodeId, bool)> {
        let up = |node: &Node| !node.is_lost();
        let all = view.nodes().filter(|node| up(node)).count();
        let silent = view.nodes().filter(|node| up(node) && self.is_silent(node.id)).count();
        let counts = silent * SUSPECTS_ONE_IN <= all;
        let judge = |node: &std::sync::Arc<Node>| {
            (node.id, self.is_silent(node.id) && (counts || !up(node)))
        };
        view.nodes().map(judge).collect()
    }
}
