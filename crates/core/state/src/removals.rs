//! Remembers the orders to stop that a node may have missed, after their objects are gone.
//!
//! A node keeps running a task that the managers don't have, because they may have lost its record.
//! For example, a task is orphaned and deleted while its node is cut off for two days. Only the
//! entry that is kept here then makes the leader dismiss it.

use std::collections::VecDeque;
use std::sync::Arc;

use base::Timestamp;
use types::replay::Gate;
use types::{Node, NodeId, Removals, ServiceId, Task, TaskState, limits};

use crate::Snapshot;

impl Snapshot {
    /// `true` if the managers have deleted this task or removed its service, so it has to stop.
    #[must_use]
    pub fn has_removed(&self, task: &Task) -> bool {
        let Some(cluster) = self.cluster() else { return false };
        // A removed service comes back under its ID if its unknown tasks are adopted.
        cluster.removals.tasks.contains(&task.id)
            || self.service(task.service).is_none()
                && cluster.removals.services.contains(&task.service)
    }

    pub(crate) fn remember_removed_task(&mut self, task: &Task, now: Timestamp) {
        self.remember_former_log(now, task);
        let may_run = task.status.state == TaskState::Orphaned || task.holds_resources();
        // A removed node stops all of its tasks.
        if may_run && self.node_of(task).is_some() {
            self.with_removals(|it| push(&mut it.tasks, task.id, limits::REMOVED_TASKS_MAX));
        }
    }

    pub(crate) fn remember_removed_service(&mut self, id: ServiceId) {
        self.forget_former_logs(self.former_logs(id).copied().collect());
        self.with_removals(|it| push(&mut it.services, id, limits::REMOVED_SERVICES_MAX));
    }

    /// When the node was removed, if it was up then. It may still be stopping its tasks.
    #[must_use]
    pub fn removed_while_up(&self, node: NodeId) -> Option<Timestamp> {
        let mut nodes = self.cluster()?.removals.nodes.iter();
        nodes.find_map(|(id, at)| (*id == node).then_some(*at))
    }

    pub(crate) fn remember_removed_node(&mut self, node: &Node, now: Timestamp) {
        self.forget_former_logs(self.former_logs_on(node.id));
        if node.is_peer() {
            self.with_removals(|it| push(&mut it.nodes, (node.id, now), limits::REMOVED_NODES_MAX));
        }
    }

    /// The cluster's version stays, so that a concurrent `swarm update` doesn't fail.
    fn with_removals(&mut self, change: impl FnOnce(&mut Removals)) {
        if self.follows(Gate::Removals)
            && let Some(cluster) = &mut self.cluster
        {
            change(Arc::make_mut(&mut Arc::make_mut(cluster).removals));
        }
    }
}

fn push<T>(list: &mut VecDeque<T>, item: T, max: usize) {
    if list.len() >= max {
        list.pop_front();
    }
    list.push_back(item);
}
