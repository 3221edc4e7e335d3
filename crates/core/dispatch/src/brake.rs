//! Decides when the leader waits for silent nodes instead of replacing their tasks.
//!
//! It waits while nodes are reconnecting after an election or a pause, and when most of them fall
//! silent at once. In both cases the nodes are probably healthy. All times are read from the
//! [`ListeningClock`](crate::ListeningClock).

use std::collections::BTreeSet;

use base::Millis;
use state::Snapshot;
use types::{ConditionCode, Node, NodeId, NodeState};

/// Fewer silent nodes are an ordinary failure, even in a small cluster.
const OUTAGE_NODES_MIN: usize = 3;
/// Long enough for a switch or a host to restart.
const OUTAGE_WAIT: Millis = Millis::from_secs(120);
/// After that wait, the time between giving up two nodes.
const RELEASE_PERIOD: Millis = Millis::from_secs(10);
/// Once no node has arrived for this long, the others aren't merely waiting for their turn.
pub const ARRIVAL_GAP_MAX: Millis = Millis::from_secs(15);
const ARRIVALS_TIME_MAX: Millis = Millis::from_secs(300);

/// The leader's reasons to wait. It is valid for one term.
#[derive(Debug, Default)]
pub struct ReplacementBrake {
    reconnections: Option<Arrivals>,
    outage: Option<Outage>,
    /// Silent nodes that are no longer waited for.
    given_up: BTreeSet<NodeId>,
}

impl ReplacementBrake {
    /// Starts to wait for new sessions, because this leader is new or has not been listening.
    pub fn expect_reconnections(&mut self, now: Millis) {
        // Repeated pauses must not keep a dead node's tasks from being replaced for ever.
        let began = self.reconnections.as_ref().map_or(now, |known| known.began);
        self.reconnections = Some(Arrivals { began, ..Arrivals::new(now) });
    }

    pub fn record_session(&mut self, node: NodeId, now: Millis) {
        if let Some(arrivals) = &mut self.reconnections {
            arrivals.record(node, now);
        }
    }

    /// Ends all waits for these nodes, at a user's request.
    pub fn give_up(&mut self, silent: &BTreeSet<NodeId>) {
        self.given_up.extend(silent);
    }

    /// `true` if the silent node keeps its tasks for now.
    #[must_use]
    pub fn awaits(&self, node: NodeId) -> bool {
        (self.reconnections.is_some() || self.outage.is_some()) && !self.given_up.contains(&node)
    }

    /// `true` if the silent node shouldn't even be marked as down. During an outage it should, so
    /// that it gets no traffic and no new tasks.
    #[must_use]
    pub fn defers_down(&self, node: NodeId) -> bool {
        self.awaits(node) && self.reconnections.is_some()
    }

    /// Starts and ends the waits. `silent` has all nodes that have missed their heartbeats.
    pub fn update(&mut self, view: &Snapshot, silent: &BTreeSet<NodeId>, now: Millis) {
        self.reconnections.take_if(|arrivals| arrivals.have_ended(now));
        self.given_up.retain(|node| silent.contains(node));
        let known = silent.iter().filter_map(|id| view.node(*id));
        self.given_up.extend(known.filter(|node| has_shut_down(node)).map(|node| node.id));

        let pending: Vec<NodeId> = silent
            .difference(&self.given_up)
            .filter(|id| view.node(**id).is_some_and(|node| is_expected(node)))
            .copied()
            .collect();

        if pending.is_empty() {
            self.outage = None;
        } else if self.outage.is_none() {
            self.outage = Outage::detect(view, &pending, now);
        }
        let Some(outage) = &mut self.outage else { return };

        outage.missing.extend(&pending);
        outage.record_returns(view, silent, now);
        let is_returning = outage.returns.as_ref().is_some_and(|it| !it.have_ended(now));
        if is_returning || self.reconnections.is_some() {
            return;
        }
        if !is_outage(outage.missing.len(), outage.expected) {
            self.outage = None;
            return;
        }

        for node in pending {
            if now < outage.next_release {
                break;
            }
            self.given_up.insert(node);
            if view.usage(node).tasks > 0 {
                outage.next_release = Millis(now.0 + RELEASE_PERIOD.0);
            }
        }
    }
}

/// Most nodes have fallen silent at once.
#[derive(Debug)]
struct Outage {
    /// How many nodes should have been up when it began.
    expected: usize,
    /// The nodes that haven't returned, including those that were given up.
    missing: BTreeSet<NodeId>,
    returns: Option<Arrivals>,
    next_release: Millis,
}

impl Outage {
    fn detect(view: &Snapshot, silent: &[NodeId], now: Millis) -> Option<Self> {
        let expected = view.nodes().filter(|node| is_expected(node)).count();
        is_outage(silent.len(), expected).then(|| Self {
            expected,
            missing: BTreeSet::new(),
            returns: None,
            next_release: Millis(now.0 + OUTAGE_WAIT.0),
        })
    }

    fn record_returns(&mut self, view: &Snapshot, silent: &BTreeSet<NodeId>, now: Millis) {
        // Removing one node says nothing about the others, so it still counts as missing.
        let is_back = |node: &NodeId| !silent.contains(node) && view.node(*node).is_some();
        for node in self.missing.extract_if(.., is_back) {
            self.returns.get_or_insert_with(|| Arrivals::new(now)).record(node, now);
        }
    }
}

/// A series of nodes that arrive shortly after each other.
#[derive(Debug)]
struct Arrivals {
    began: Millis,
    last: Millis,
    /// Each node counts once, so that one with a bad link can't prolong the wait.
    nodes: BTreeSet<NodeId>,
}

impl Arrivals {
    fn new(now: Millis) -> Self {
        Self { began: now, last: now, nodes: BTreeSet::new() }
    }

    fn record(&mut self, node: NodeId, now: Millis) {
        if !self.nodes.insert(node) {
            return;
        }
        if self.is_quiet(now) {
            self.began = now;
        }
        self.last = now;
    }

    fn is_quiet(&self, now: Millis) -> bool {
        now.0 >= self.last.0 + ARRIVAL_GAP_MAX.0
    }

    fn have_ended(&self, now: Millis) -> bool {
        self.is_quiet(now) || now.0 >= self.began.0 + ARRIVALS_TIME_MAX.0
    }
}

fn is_outage(silent: usize, expected: usize) -> bool {
    silent >= OUTAGE_NODES_MIN && silent * 2 > expected
}

/// `false` for a node that was lost earlier, or is switched off on purpose.
fn is_expected(node: &Node) -> bool {
    (node.status.state == NodeState::Ready || node.is_awaited())
        && !node.is_drained()
        && !has_shut_down(node)
}

fn has_shut_down(node: &Node) -> bool {
    node.status.has(ConditionCode::ShuttingDown)
}

#[cfg(test)]
mod tests;
