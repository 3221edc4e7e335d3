//! Lists the nodes whose tasks, secrets or settings may have changed.
//!
//! These nodes are served in order and without a budget. Only the network map has to take turns.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use dispatch::SecretChanges;
use types::{NodeId, SecretOrConfigId};

#[derive(Debug, Default)]
pub(super) struct TaskLane {
    order: VecDeque<NodeId>,
    waiting: BTreeSet<NodeId>,
    /// The secrets and configs that each node has been sent, and the same pairs the other way.
    secrets: BTreeMap<NodeId, BTreeSet<SecretOrConfigId>>,
    readers: BTreeSet<(SecretOrConfigId, NodeId)>,
    /// The nodes with a task that waits for other nodes' reports on its bind sources.
    bind_waiters: BTreeSet<NodeId>,
    /// The nodes with a task whose start is held back.
    held_nodes: BTreeSet<NodeId>,
    /// See [`super::RollCall`].
    pub(super) unheard: Arc<BTreeSet<NodeId>>,
}

impl TaskLane {
    pub(super) fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    /// A node that is already waiting keeps its place.
    pub(super) fn push(&mut self, node: NodeId) {
        if self.waiting.insert(node) {
            self.order.push_back(node);
        }
    }

    pub(super) fn extend(&mut self, nodes: impl IntoIterator<Item = NodeId>) {
        nodes.into_iter().for_each(|node| self.push(node));
    }

    pub(super) fn pop(&mut self) -> Option<NodeId> {
        let node = self.order.pop_front()?;
        self.waiting.remove(&node);
        debug_assert_eq!(self.order.len(), self.waiting.len());
        Some(node)
    }

    pub(super) fn push_readers_of(&mut self, secret: SecretOrConfigId) {
        let readers = self.readers.range((secret, NodeId::MIN)..=(secret, NodeId::MAX));
        self.extend(Vec::from_iter(readers.map(|(_, node)| *node)));
    }

    pub(super) fn push_bind_waiters(&mut self) {
        self.extend(self.bind_waiters.clone());
    }

    pub(super) fn push_held_nodes(&mut self) {
        self.extend(self.held_nodes.clone());
    }

    pub(super) fn set_has_holds(&mut self, node: NodeId, has_holds: bool) {
        match has_holds {
            true => self.held_nodes.insert(node),
            false => self.held_nodes.remove(&node),
        };
    }

    pub(super) fn record_secrets(&mut self, node: NodeId, changes: &SecretChanges) {
        for secret in &changes.removed {
            self.secrets.entry(node).or_default().remove(secret);
            self.readers.remove(&(*secret, node));
        }
        for secret in &changes.added {
            self.secrets.entry(node).or_default().insert(*secret);
            self.readers.insert((*secret, node));
        }
    }

    pub(super) fn set_awaits_binds(&mut self, node: NodeId, is_waiting: bool) {
        match is_waiting {
            true => self.bind_waiters.insert(node),
            false => self.bind_waiters.remove(&node),
        };
    }

    /// Forgets what the node was sent, because it will be sent everything again.
    pub(super) fn forget(&mut self, node: NodeId) {
        for secret in self.secrets.remove(&node).unwrap_or_default() {
            self.readers.remove(&(secret, node));
        }
        self.bind_waiters.remove(&node);
        self.held_nodes.remove(&node);
    }
}

#[cfg(test)]
mod tests {
    use testkit::node_id;

    use super::*;

    #[test]
    fn a_changed_secret_concerns_only_the_nodes_that_still_have_it() {
        let secret = SecretOrConfigId::MAX;
        let mut lane = TaskLane::default();
        for name in ["a", "b", "c"] {
            let sent = SecretChanges { added: vec![secret], removed: Vec::new() };
            lane.record_secrets(node_id(name), &sent);
        }
        lane.record_secrets(node_id("a"), &SecretChanges { added: vec![], removed: vec![secret] });
        lane.forget(node_id("b"));

        lane.push_readers_of(secret);
        lane.push_readers_of(secret);
        assert_eq!([lane.pop(), lane.pop()], [Some(node_id("c")), None]);
    }
}
