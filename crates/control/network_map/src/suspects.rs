//! Publishes the nodes whose silence counts. Each node applies that list to its endpoints.
//!
//! The list only has node numbers, and every node may have it. A change is pushed to the nodes that
//! share a network with the suspect's tasks. The others get it with their next update.

use std::collections::BTreeSet;

use slices::{EncodedPart, Item};
use state::Snapshot;
use types::NodeId;

use crate::NetworkMap;
use crate::slice_table::{Feed, Place};

impl NetworkMap {
    /// Nodes whose silence counts.
    #[must_use]
    pub fn suspected(&self) -> BTreeSet<NodeId> {
        self.suspected.clone()
    }

    #[must_use]
    pub fn is_suspected(&self, node: NodeId) -> bool {
        self.suspected.contains(&node)
    }

    /// Marks a node as unresponsive, or as responsive again.
    pub fn set_suspected(&mut self, view: &Snapshot, node: NodeId, suspected: bool) {
        let changed = match suspected {
            true => self.suspected.insert(node),
            false => self.suspected.remove(&node),
        };
        let Some(&number) = self.numbers.get(&node).filter(|_| changed) else { return };
        self.publish_suspect(node, number, suspected);

        for task in self.published_on(view, node).iter().filter_map(|id| self.tasks.get(id)) {
            self.suspects_networks.extend(&task.networks);
            self.table.note_service(task.item);
        }
    }

    pub(crate) fn publish_suspect(&mut self, node: NodeId, number: u32, is_suspected: bool) {
        let place = Place { feed: Feed::Suspects, item: Item::peers(number) };
        let part = (is_suspected && number != 0).then(|| EncodedPart::suspect(number));
        self.table.put(place, node.0, part);
    }
}
