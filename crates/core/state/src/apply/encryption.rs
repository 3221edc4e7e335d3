//! Applies the WireGuard keys that nodes report, and key rotation.
//!
//! A key belongs to one node, and to the current generation or the one before. Nodes may lie about
//! their keys, so a report must never harm another node.

use std::sync::Arc;

use types::{Cluster, NetworkKey, Node, NodeDescription, NodeEncryption, NodeId, limits};

use crate::apply::EntryStamp;
use crate::{ApplyError, Snapshot, StateEvent};

impl Snapshot {
    /// The node that has a key.
    #[must_use]
    pub fn node_of_network_key(&self, key: &NetworkKey) -> Option<NodeId> {
        self.network_keys.get(key).copied()
    }

    pub(crate) fn describe_node(
        &mut self,
        stamp: EntryStamp,
        id: NodeId,
        description: &NodeDescription,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let mut description = description.clone();
        let encryption = description.data_path.encryption.take();
        description.data_path.encryption =
            encryption.and_then(|output| self.accepted_encryption(id, output));
        self.with_node(stamp, id, events, |node| {
            let csi = description.csi.stored_after(&node.description.csi, stamp.index);
            node.description = NodeDescription { csi, ..description };
        })
    }

    /// Returns the part of a node's WireGuard report that is accepted. Keys of other generations
    /// are skipped, and the node generates a new key once it learns the current generation. If a
    /// key belongs to another node, nothing is accepted, because peers could no longer tell the two
    /// apart.
    pub(crate) fn accepted_encryption(
        &self,
        id: NodeId,
        output: NodeEncryption,
    ) -> Option<NodeEncryption> {
        let taken = |key: &NetworkKey| {
            self.node_of_network_key(key).is_some_and(|other| other != id) || *key == ZERO_KEY
        };
        let fitting = without_stale_keys(output, self.generation());
        (!fitting.keys.values().any(taken)).then_some(fitting)
    }

    /// Starts the next key generation, and drops keys older than the current one.
    pub(crate) fn rotate_network_key(
        &mut self,
        stamp: EntryStamp,
        expect: u32,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let found = self.cluster.as_ref().map(|cluster| cluster.network_key_generation);
        let found = found.ok_or_else(|| ApplyError::Missing { what: "the cluster".into() })?;
        if found != expect {
            return Err(ApplyError::OutOfDate { what: "the network encryption key".into() });
        }
        let full = || ApplyError::Full { what: "key generations", max: u32::MAX as usize };
        let next = expect.checked_add(1).ok_or_else(full)?;
        self.with_cluster(stamp, events, |cluster| cluster.network_key_generation = next)?;
        let late = |node: &&Arc<Node>| {
            encryption(node).is_some_and(|output| !has_only_current_keys(output, next))
        };
        let late: Vec<NodeId> = self.nodes.values().filter(late).map(|node| node.id).collect();
        for id in late {
            self.with_node(stamp, id, events, |node| {
                let path = &mut node.description.data_path;
                path.encryption =
                    path.encryption.take().map(|output| without_stale_keys(output, next));
            })?;
        }
        Ok(())
    }

    /// Updates the index from keys to nodes.
    pub(crate) fn reindex_keys(&mut self, old: Option<&Node>, new: Option<&Node>) {
        let was = old.and_then(encryption);
        let is = new.and_then(encryption);
        if was.map(|output| &output.keys) == is.map(|output| &output.keys) {
            return;
        }
        for key in was.iter().flat_map(|output| output.keys.values()) {
            self.network_keys.remove(key);
        }
        let Some(node) = new else { return };
        for key in is.iter().flat_map(|output| output.keys.values()) {
            self.network_keys.insert(*key, node.id);
        }
    }

    pub(crate) fn generation(&self) -> u32 {
        self.cluster.as_ref().map_or(1, |cluster: &Arc<Cluster>| cluster.network_key_generation)
    }
}

pub(crate) fn encryption(node: &Node) -> Option<&NodeEncryption> {
    node.description.data_path.encryption.as_ref()
}

/// Drops the keys of generations that are not in use.
fn without_stale_keys(mut output: NodeEncryption, generation: u32) -> NodeEncryption {
    output.keys.retain(|of, _| is_current(*of, generation));
    if !output.keys.contains_key(&output.sends_with) {
        output.sends_with = 0;
    }
    output
}

pub(crate) fn has_only_current_keys(output: &NodeEncryption, generation: u32) -> bool {
    output.keys.keys().all(|of| is_current(*of, generation))
        && (output.sends_with == 0 || output.keys.contains_key(&output.sends_with))
}

/// `true` for the generations in use. A node has one port for each.
fn is_current(of: u32, generation: u32) -> bool {
    let before = limits::NETWORK_KEYS_PER_NODE_MAX as u32 - 1;
    of > 0 && (generation.saturating_sub(before)..=generation).contains(&of)
}

/// The all-zero key, which is unusable and belongs to no node.
const ZERO_KEY: NetworkKey = NetworkKey([0; NetworkKey::LENGTH]);
