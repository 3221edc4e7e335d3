//! Stores nodes, and maintains the indexes that spare the managers a scan of all nodes.

use std::sync::Arc;

use imbl::OrdSet;
use ipnet::IpNet;
use types::{Node, NodeId, NodeRole};

use crate::Snapshot;
use crate::index::rekey;
use crate::snapshot::Tables;
use crate::subnet_index::SubnetIndex;
use crate::visits::counted;

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct NodeIndexes {
    classes: OrdSet<(NodeClass, NodeId)>,
    numbers: OrdSet<(u32, NodeId)>,
    /// The MTUs that nodes have reported for their data paths.
    mtus: OrdSet<(u32, NodeId)>,
    pub(crate) routes: SubnetIndex,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum NodeClass {
    Manager,
    HasConditions,
    UsesIpv6,
}

impl NodeClass {
    const ALL: [Self; 3] = [Self::Manager, Self::HasConditions, Self::UsesIpv6];

    fn includes(self, node: &Node) -> bool {
        let path = &node.description.data_path;
        match self {
            Self::Manager => {
                [node.spec.role, node.role].contains(&NodeRole::Manager) || node.manager.is_some()
            }
            Self::HasConditions => !node.status.conditions.is_empty(),
            Self::UsesIpv6 => path.address.is_some_and(|address| address.is_ipv6()),
        }
    }
}

impl NodeIndexes {
    fn reindex(&mut self, id: NodeId, old: Option<&Node>, new: Option<&Node>) {
        for class in NodeClass::ALL {
            let key = |node: &Node| class.includes(node).then_some((class, id));
            rekey(&mut self.classes, old.and_then(key), new.and_then(key));
        }

        let number = |node: &Node| (node.number, id);
        rekey(&mut self.numbers, old.map(number), new.map(number));
        let mtu = |node: &Node| Some((node.description.data_path.mtu, id)).filter(|it| it.0 != 0);
        rekey(&mut self.mtus, old.and_then(mtu), new.and_then(mtu));
        self.routes.replace(id.0, &routes_of(old), &routes_of(new));
    }
}

/// Default routes overlap everything, so they are ignored.
fn routes_of(node: Option<&Node>) -> Vec<IpNet> {
    let routes = node.into_iter().flat_map(|node| &node.description.data_path.routes);
    routes.filter(|net| net.prefix_len() > 0).copied().collect()
}

impl Snapshot {
    /// The nodes that are managers, are about to be, or have not been fully demoted yet.
    pub fn managers(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.nodes_in(NodeClass::Manager)
    }

    /// The addresses that nodes are given for the managers, in the order of their nodes.
    #[must_use]
    pub fn manager_addresses(&self) -> Vec<String> {
        self.managers()
            .filter(|node| node.role == NodeRole::Manager)
            .filter_map(|node| node.manager.as_ref().map(|manager| manager.address.clone()))
            .collect()
    }

    #[must_use]
    pub fn has_workers(&self) -> bool {
        self.managers().filter(|node| node.role == NodeRole::Manager).count() < self.nodes.len()
    }

    pub fn nodes_with_conditions(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.nodes_in(NodeClass::HasConditions)
    }

    /// The smallest MTU that a node has reported for its data path.
    #[must_use]
    pub fn smallest_mtu(&self) -> Option<u32> {
        self.node_indexes.mtus.get_min().map(|(mtu, _)| *mtu)
    }

    /// `true` if some node's data path has an IPv6 address.
    #[must_use]
    pub fn has_ipv6_data_path(&self) -> bool {
        self.nodes_in(NodeClass::UsesIpv6).next().is_some()
    }

    /// The node that has this number.
    #[must_use]
    pub fn node_with_number(&self, number: u32) -> Option<NodeId> {
        let range = (number, NodeId::MIN)..=(number, NodeId::MAX);
        self.node_indexes.numbers.range(range).next().map(|(_, id)| *id)
    }

    fn nodes_in(&self, class: NodeClass) -> impl Iterator<Item = &Arc<Node>> {
        let members = self.node_indexes.classes.range((class, NodeId::MIN)..=(class, NodeId::MAX));
        counted(members).filter_map(|(_, id)| self.nodes.get(id))
    }

    /// Adds or replaces a node. The caller indexes its network keys.
    pub(crate) fn store_node(&mut self, node: Node) {
        let id = node.id;
        let Tables { nodes, node_indexes, .. } = &mut **self;
        node_indexes.reindex(id, nodes.get(&id).map(|old| &**old), Some(&node));
        self.net.reindex_node(id, Some(&node));
        self.nodes.insert(id, Arc::new(node));
    }

    pub(crate) fn take_node(&mut self, id: NodeId) -> Option<Arc<Node>> {
        let node = self.nodes.remove(&id)?;
        self.node_indexes.reindex(id, Some(&node), None);
        self.net.reindex_node(id, None);
        Some(node)
    }
}
