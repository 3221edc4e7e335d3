//! Remembers since when nodes have had no session, so that the scheduler can avoid them.
//!
//! An overloaded leader may take minutes to mark a node as down, because that time doesn't count
//! as silence. A missing session is certain, so this uses the plain monotonic clock.

use std::collections::{BTreeMap, BTreeSet};

use base::Millis;
use parking_lot::Mutex;
use types::NodeId;
use types::limits::SUSPICION_PERIOD;

#[derive(Debug, Default)]
pub(crate) struct Disconnections(Mutex<BTreeMap<NodeId, Millis>>);

impl Disconnections {
    /// A term begins without any sessions.
    pub(super) fn reset(&self, nodes: impl Iterator<Item = NodeId>, now: Millis) {
        *self.0.lock() = nodes.map(|node| (node, now)).collect();
    }

    pub(super) fn begin(&self, node: NodeId, now: Millis) {
        self.0.lock().entry(node).or_insert(now);
    }

    pub(super) fn end(&self, node: NodeId) {
        self.0.lock().remove(&node);
    }

    /// Leaves out nodes that may only be reconnecting. For example, the first node to reach a new
    /// leader must not get all pending tasks.
    pub(crate) fn lasting(&self, now: Millis) -> BTreeSet<NodeId> {
        let is_lasting = |since: &Millis| now.0 >= since.0 + SUSPICION_PERIOD.0;
        self.0.lock().iter().filter(|(_, since)| is_lasting(since)).map(|(id, _)| *id).collect()
    }
}
