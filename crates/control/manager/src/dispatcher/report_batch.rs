//! Buffers the latest report on each node and task until it is stored. A task's state never moves
//! backwards.
//!
//! Reports are kept until their proposal has succeeded, so a store error loses none of them.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use state::{Change, ChangeSet, Snapshot};
use types::{NodeDescription, NodeId, NodeState, NodeStatus, TaskId, TaskStatus};

use super::event_loop::dispatch_change_set;
use crate::options::{REPORT_BYTES_PER_PROPOSAL_MAX, REPORTS_PER_PROPOSAL_MAX};

#[derive(Default)]
pub(super) struct ReportBatch {
    reports: BTreeMap<TaskId, TaskStatus>,
    statuses: BTreeMap<NodeId, NodeStatus>,
    descriptions: BTreeMap<NodeId, NodeDescription>,
    proposed: Proposed,
}

/// Reports that may or may not have been stored.
#[derive(Default)]
struct Proposed {
    reports: BTreeMap<TaskId, TaskStatus>,
    statuses: BTreeMap<NodeId, NodeStatus>,
    descriptions: BTreeMap<NodeId, NodeDescription>,
    /// The nodes that the current proposal marks as down.
    down: BTreeSet<NodeId>,
    /// The same for earlier proposals whose outcome is unknown.
    maybe_down: BTreeSet<NodeId>,
}

impl ReportBatch {
    pub(super) fn report(&mut self, task: TaskId, status: TaskStatus) {
        if self.reports.get(&task).is_none_or(|known| known.state <= status.state) {
            self.reports.insert(task, status);
        }
    }

    pub(super) fn has_report_on(&self, task: TaskId) -> bool {
        self.reports.contains_key(&task) || self.proposed.reports.contains_key(&task)
    }

    pub(super) fn has_reports(&self) -> bool {
        !self.reports.is_empty()
    }

    pub(super) fn describe(&mut self, node: NodeId, description: NodeDescription) {
        self.descriptions.insert(node, description);
    }

    pub(super) fn has_description_of(&self, node: NodeId) -> bool {
        self.descriptions.contains_key(&node) || self.proposed.descriptions.contains_key(&node)
    }

    pub(super) fn has_status_of(&self, node: NodeId) -> bool {
        self.statuses.contains_key(&node) || self.proposed.statuses.contains_key(&node)
    }

    /// `true` if the node may yet be stored as down.
    pub(super) fn may_mark_down(&self, node: NodeId) -> bool {
        self.proposed.down.contains(&node)
            || self.proposed.maybe_down.contains(&node)
            || self.statuses.get(&node).is_some_and(|status| status.state == NodeState::Down)
    }

    /// Returns `true` if the status has to be stored.
    pub(super) fn set_status(
        &mut self,
        node: NodeId,
        status: NodeStatus,
        stored: &NodeStatus,
    ) -> bool {
        let is_new = match self.proposed.statuses.get(&node) {
            Some(proposed) => *proposed != status || self.statuses.contains_key(&node),
            None => *stored != status,
        };
        if is_new {
            self.statuses.insert(node, status);
        } else {
            self.statuses.remove(&node);
        }
        is_new
    }

    /// Forgets the proposed reports, because they are stored.
    pub(super) fn confirm(&mut self) {
        self.proposed = Proposed::default();
    }

    /// Records that the current proposal will certainly never be stored.
    pub(super) fn mark_rejected(&mut self) {
        self.proposed.down.clear();
    }

    /// Queues the proposed reports again, unless there are newer ones.
    pub(super) fn retry(&mut self) {
        let newer = std::mem::replace(&mut self.reports, take(&mut self.proposed.reports));
        newer.into_iter().for_each(|(task, status)| self.report(task, status));
        for (node, description) in take(&mut self.proposed.descriptions) {
            self.descriptions.entry(node).or_insert(description);
        }
        // These stay in doubt, because a proposal that has timed out may still be committed.
        self.proposed.maybe_down.append(&mut self.proposed.down);
        for (node, status) in &self.proposed.statuses {
            self.statuses.entry(*node).or_insert_with(|| status.clone());
        }
    }

    /// Takes the changes that store descriptions and statuses of nodes that are still there.
    pub(super) fn take_nodes(&mut self, view: &Snapshot) -> Vec<ChangeSet> {
        let exists = |node: &NodeId| view.node(*node).is_some();
        let mut described = Vec::new();
        for (id, whole) in take(&mut self.descriptions).into_iter().filter(|(id, _)| exists(id)) {
            let description = Box::new(whole.clone());
            self.proposed.descriptions.insert(id, whole);
            described.push(dispatch_change_set(Change::DescribeNode { id, description }));
        }

        let down = self.statuses.iter().filter(|(_, status)| status.state == NodeState::Down);
        self.proposed.down.extend(down.map(|(id, _)| *id));
        self.proposed.statuses.extend(self.statuses.clone());
        let statuses = take(&mut self.statuses).into_iter().filter(|(id, _)| exists(id));
        let statuses =
            statuses.map(|(id, status)| dispatch_change_set(Change::SetNodeStatus { id, status }));
        described.into_iter().chain(statuses).collect()
    }

    /// As many reports as one proposal may have.
    pub(super) fn take_reports(&mut self) -> Option<ChangeSet> {
        let mut reports = Vec::new();
        let mut bytes = 0;
        while reports.len() < REPORTS_PER_PROPOSAL_MAX && bytes < REPORT_BYTES_PER_PROPOSAL_MAX {
            let Some(report) = self.reports.pop_first() else { break };
            bytes += prost::Message::encoded_len(&wire::v1::TaskStatus::from(&report.1));
            self.proposed.reports.insert(report.0, report.1.clone());
            reports.push(report);
        }
        (!reports.is_empty()).then(|| dispatch_change_set(Change::ReportTasks(reports)))
    }
}

#[cfg(test)]
mod tests {
    use testkit::{fixture, node_id};

    use super::*;

    #[test]
    fn a_node_that_returns_overwrites_a_status_that_is_in_doubt() {
        let view = fixture("node a ready").view;
        let node = node_id("a");
        let ready = view.node(node).unwrap().status.clone();
        let mut batch = ReportBatch::default();
        batch.set_status(node, NodeStatus { state: NodeState::Down, ..ready.clone() }, &ready);
        batch.take_nodes(&view);
        batch.retry();

        assert!(batch.set_status(node, ready.clone(), &ready));
        let repair = Change::SetNodeStatus { id: node, status: ready };
        assert_eq!(batch.take_nodes(&view), [dispatch_change_set(repair)]);
        assert!(batch.may_mark_down(node));
        batch.confirm();
        assert!(!batch.may_mark_down(node));
    }
}
