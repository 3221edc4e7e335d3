//! Decides when a state that is older than the previous release may be raised to that release's
//! format level.
//!
//! The deciders only know the formats from that level on, and older nodes can't follow their
//! orders. So until then the leader changes nothing, and the old nodes keep doing what they did.

use std::collections::BTreeMap;

use state::{Change, Snapshot};
use types::limits::OLDEST_PEER_LEVEL;
use types::{Node, NodeId, NodeState};

use crate::MembershipStep;

/// What the leader has learned about a node's release in its term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Release {
    Supported,
    /// The node has connected with a release that gets no orders.
    TooOld,
    /// The node is silent, and an administrator has said not to wait for it.
    GivenUp,
}

pub type Releases = BTreeMap<NodeId, Release>;

/// Returns the nodes that keep the format level from rising.
///
/// The leader waits for every node that was up, or is connected, until it runs a supported release.
/// For example, it waits for a worker whose host is rebooting, but not for one that was down before
/// the upgrade began.
pub fn awaited_upgrades<'a>(
    view: &'a Snapshot,
    releases: &'a Releases,
) -> impl Iterator<Item = &'a Node> {
    let is_awaited = move |node: &&Node| match releases.get(&node.id) {
        Some(Release::Supported | Release::GivenUp) => false,
        Some(Release::TooOld) => true,
        None => {
            node.status.state == NodeState::Ready
                && node.description.format_level < OLDEST_PEER_LEVEL
        }
    };
    view.nodes().map(|node| &**node).filter(|_| view.awaits_upgrade()).filter(is_awaited)
}

/// Returns the write that ends the wait. Unlike a later rise, it waits neither for managers that
/// were down nor for an unfinished `swarm upgrade`, which couldn't finish without it.
#[must_use]
pub fn decide_end_of_wait(view: &Snapshot, releases: &Releases) -> Option<MembershipStep> {
    let is_over = view.awaits_upgrade() && awaited_upgrades(view, releases).next().is_none();
    is_over.then(|| crate::write(Change::RaiseFormatLevel(OLDEST_PEER_LEVEL)))
}

#[cfg(test)]
mod tests {
    use state::SnapshotBuilder;
    use testkit::{fixture, node_id};

    use super::*;

    /// Nodes `a` and `b` are up, and `c` is down. All have reported `node_level`.
    fn cluster(format_level: u32, node_level: u32) -> Snapshot {
        let view = fixture("node a ready\nnode b ready\nnode c down").view;
        let mut builder = SnapshotBuilder::new(1, base::Timestamp(1));
        builder.cluster(types::Cluster { format_level, ..(**view.cluster().unwrap()).clone() });
        for node in view.nodes() {
            let mut node = Node::clone(node);
            node.description.format_level = node_level;
            builder.node(node);
        }
        builder.finish().unwrap()
    }

    #[test]
    fn the_leader_waits_for_each_node_that_was_up_or_is_connected() {
        use Release::{GivenUp, Supported, TooOld};

        let view = cluster(6, 6);
        for (known, expected) in [
            (vec![], "a b"),
            (vec![("a", Supported), ("b", TooOld)], "b"),
            (vec![("a", Supported), ("b", Supported), ("c", TooOld)], "c"),
            (vec![("a", Supported), ("b", GivenUp)], ""),
            (vec![("a", Supported), ("b", Supported)], ""),
        ] {
            let releases = known.into_iter().map(|(name, it)| (node_id(name), it)).collect();
            let mut names = Vec::from_iter(awaited_upgrades(&view, &releases).map(Node::hostname));
            names.sort_unstable();
            assert_eq!(names.join(" "), expected);
            assert_eq!(decide_end_of_wait(&view, &releases).is_some(), expected.is_empty());
        }
    }

    #[test]
    fn an_upgrade_that_an_earlier_leader_has_stored_counts_unless_it_was_undone() {
        let view = cluster(6, OLDEST_PEER_LEVEL);
        assert!(decide_end_of_wait(&view, &Releases::new()).is_some());
        assert_eq!(decide_end_of_wait(&view, &[(node_id("b"), Release::TooOld)].into()), None);
    }

    #[test]
    fn a_supported_state_waits_for_nobody() {
        let view = cluster(OLDEST_PEER_LEVEL, 6);
        let releases = [(node_id("b"), Release::TooOld)].into();
        assert_eq!(awaited_upgrades(&view, &releases).count(), 0);
        assert_eq!(decide_end_of_wait(&view, &releases), None);
    }
}
