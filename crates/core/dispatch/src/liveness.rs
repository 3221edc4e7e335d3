//! Tracks heartbeat deadlines to detect nodes that are down.
//!
//! The deadlines live in the leader's memory, so heartbeats never go through Raft. A new leader
//! gives every node a full grace period.

use std::collections::{BTreeMap, BTreeSet};

use base::Millis;
use state::Snapshot;
use types::{NodeId, Task, TaskState};

/// The heartbeat deadline of each node, by the [`ListeningClock`](crate::ListeningClock).
#[derive(Debug, Default)]
pub struct HeartbeatTracker {
    deadlines: BTreeMap<NodeId, Millis>,
    order: BTreeSet<(Millis, NodeId)>,
}

impl HeartbeatTracker {
    /// Resets the node's deadline to `grace` from now.
    pub fn record_heartbeat(&mut self, node: NodeId, now: Millis, grace: Millis) {
        let deadline = Millis(now.0.saturating_add(grace.0));
        if let Some(old) = self.deadlines.insert(node, deadline) {
            self.order.remove(&(old, node));
        }
        self.order.insert((deadline, node));
    }

    /// Watches a node that is not watched yet.
    pub fn watch(&mut self, node: NodeId, now: Millis, grace: Millis) {
        if !self.deadlines.contains_key(&node) {
            self.record_heartbeat(node, now, grace);
        }
    }

    pub fn forget(&mut self, node: NodeId) {
        if let Some(deadline) = self.deadlines.remove(&node) {
            self.order.remove(&(deadline, node));
        }
    }

    /// Returns the nodes whose deadline has passed, and stops tracking them until their next
    /// heartbeat.
    pub fn expire(&mut self, now: Millis) -> Vec<NodeId> {
        let mut down = Vec::new();
        while let Some((deadline, node)) = self.order.first().copied() {
            if deadline > now {
                break;
            }
            self.forget(node);
            down.push(node);
        }
        down
    }
}

/// `false` while the store says that the node is down, or still has a replacement that was prepared
/// meanwhile for a task with an isolation timeout.
#[must_use]
pub fn may_renew_leases(view: &Snapshot, node: NodeId) -> bool {
    let Some(node) = view.node(node).filter(|node| !node.is_lost()) else { return false };
    let is_fenced = |task: &Task| {
        let revision = view.revision(task.service, task.revision);
        revision.is_some_and(|it| it.spec.container.isolation_stop().is_some())
    };
    let has_replacement = |task: &Task| {
        view.tasks_of_service(task.service).any(|other| {
            other.desired == TaskState::Ready
                && other.slot_key() == task.slot_key()
                && other.meta.created <= node.status.since
        })
    };

    let mut running = view.tasks_on_node(node.id).filter(|it| it.desired == TaskState::Running);
    !running.any(|task| task.is_active() && is_fenced(task) && has_replacement(task))
}

#[cfg(test)]
mod tests {
    use testkit::{fixture, node_id};

    use super::*;

    #[test]
    fn a_node_that_stays_silent_expires_once() {
        let mut live = HeartbeatTracker::default();
        live.record_heartbeat(node_id("a"), Millis(0), Millis(100));
        live.record_heartbeat(node_id("b"), Millis(0), Millis(100));
        live.record_heartbeat(node_id("a"), Millis(50), Millis(100));
        assert_eq!(live.expire(Millis(99)), vec![]);
        assert_eq!(live.expire(Millis(100)), vec![node_id("b")]);
        assert_eq!(live.expire(Millis(149)), vec![]);
        assert_eq!(live.expire(Millis(150)), vec![node_id("a")]);
        assert_eq!(live.expire(Millis::MAX), vec![]);
    }

    #[test]
    fn a_returning_node_is_renewed_only_after_the_replacement_is_cancelled() {
        let may_renew = |state: &str, replacement: &str| {
            let text = format!(
                "now 12:00:00
                 node a {state} since=1s
                 node b ready
                 service web replicas=1 isolation-stop=60s
                 task web.1 @a running age=3600s
                 task web.1 @b ready desired={replacement} age=20s"
            );
            may_renew_leases(&fixture(&text).view, node_id("a"))
        };
        assert!(!may_renew("down", "shutdown"));
        assert!(!may_renew("ready", "ready"));
        assert!(may_renew("ready", "shutdown"));
    }

    #[test]
    fn watching_does_not_prolong_a_deadline() {
        let mut live = HeartbeatTracker::default();
        live.watch(node_id("a"), Millis(0), Millis(10));
        live.watch(node_id("a"), Millis(9), Millis(10));
        assert_eq!(live.expire(Millis(10)), vec![node_id("a")]);
    }
}
