//! Decides which nodes a new leader must hear from before it knows who writes to which data.
//!
//! An only manager can't tell whether it was started from an older copy of its disk. Several
//! managers check each other, so a change of leader waits for no node.

use std::collections::BTreeSet;

use base::Millis;
use state::Snapshot;
use types::{Feature, Node, NodeId};

/// A node that is up dials its manager at least once in this time.
pub const DOWN_NODE_WAIT: Millis = Millis::from_secs(10);

/// The nodes that are unheard at the start of a term.
#[must_use]
pub fn nodes_to_hear(view: &Snapshot) -> BTreeSet<NodeId> {
    let is_needed =
        view.supports(Feature::DataSharing) && view.managers().count() == 1 && view.has_workers();
    let nodes = view.nodes().take_while(|_| is_needed);
    nodes.filter(|node| is_expected(node, Millis::ZERO)).map(|node| node.id).collect()
}

/// `true` if the leader still waits for an unheard node, this long into its term. After a restore,
/// it has a wait of its own.
///
/// For example, a node that was down when the disk was copied may have got the database since.
#[must_use]
pub fn is_expected(node: &Node, elapsed: Millis) -> bool {
    node.is_peer() || node.is_lost() && elapsed < DOWN_NODE_WAIT
}
