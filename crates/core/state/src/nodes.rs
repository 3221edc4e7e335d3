//! Stores nodes, and maintains the indexes that spare the managers a scan of all nodes.

use std::sync::Arc;

use imbl::OrdSet;
use types::{Node, NodeId, NodeRole};

use crate::Snapshot;

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct NodeIndexes {
    managers: OrdSet<NodeId>,
    numbers: OrdSet<(u32, NodeId)>,
    without_sites: OrdSet<NodeId>,
}

impl Snapshot {
    /// The nodes that are managers, are about to be, or have not been fully demoted yet.
    pub fn managers(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.node_indexes.managers.iter().filter_map(|id| self.nodes.get(id))
    }

    /// The nodes that can't encrypt their traffic with other sites, because of an older release.
    pub fn nodes_without_sites(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.node_indexes.without_sites.iter().filter_map(|id| self.nodes.get(id))
    }

    /// The node that has this number.
    #[must_use]
    pub fn node_with_number(&self, number: u32) -> Option<NodeId> {
        let range = (number, NodeId::MIN)..=(number, NodeId::MAX);
        self.node_indexes.numbers.range(range).next().map(|(_, id)| *id)
    }

    /// Adds or replaces a node. The caller indexes its network keys.
    pub(crate) fn store_node(&mut self, node: Node) {
        let id = node.id;
        let old = self.nodes.get(&id).map(|old| old.number);
        if old != Some(node.number) {
            if let Some(number) = old {
                self.node_indexes.numbers.remove(&(number, id));
            }
            self.node_indexes.numbers.insert((node.number, id));
        }
        if [node.spec.role, node.role].contains(&NodeRole::Manager) || node.manager.is_some() {
            self.node_indexes.managers.insert(id);
        } else {
            self.node_indexes.managers.remove(&id);
        }
        if node.description.data_path.lacks_sites() {
            self.node_indexes.without_sites.insert(id);
        } else {
            self.node_indexes.without_sites.remove(&id);
        }
        self.net.reindex_node(id, Some(&node));
        self.nodes.insert(id, Arc::new(node));
    }

    pub(crate) fn take_node(&mut self, id: NodeId) -> Option<Arc<Node>> {
        let node = self.nodes.remove(&id)?;
        self.node_indexes.numbers.remove(&(node.number, id));
        self.node_indexes.managers.remove(&id);
        self.node_indexes.without_sites.remove(&id);
        self.net.reindex_node(id, None);
        Some(node)
    }
}
