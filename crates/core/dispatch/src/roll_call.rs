//! Decides which nodes a new leader must hear from before it knows who writes to which data.
//!
//! An only manager can't tell whether it was started from an older copy of its disk. Several
//! managers check each other, so a change of leader waits for no node.

use std::collections::BTreeSet;

use state::Snapshot;
use types::{Feature, Node, NodeId};

/// The nodes that are unheard at the start of a term.
#[must_use]
pub fn nodes_to_hear(view: &Snapshot) -> BTreeSet<NodeId> {
    let is_needed =
        view.supports(Feature::DataSharing) && view.managers().count() == 1 && view.has_workers();
    let nodes = view.nodes().take_while(|_| is_needed);
    nodes.filter(|node| is_expected(node)).map(|node| node.id).collect()
}

/// `true` while the leader waits for an unheard node. After a restore, it has a wait of its own.
#[must_use]
pub fn is_expected(node: &Node) -> bool {
    node.is_peer()
}
