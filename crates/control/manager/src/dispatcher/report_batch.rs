//! Buffers the latest report on each node and task until it is stored. A task's state never moves
//! backwards.

use std::collections::BTreeMap;
use std::mem::take;

use state::{Change, ChangeSet, Snapshot};
use types::{NodeDescription, NodeId, NodeStatus, TaskId, TaskStatus, limits};

use super::event_loop::dispatch_change_set;
use crate::options::{REPORT_BYTES_PER_PROPOSAL_MAX, REPORTS_PER_PROPOSAL_MAX};

#[derive(Default)]
pub(super) struct ReportBatch {
    reports: BTreeMap<TaskId, TaskStatus>,
    statuses: BTreeMap<NodeId, NodeStatus>,
    descriptions: BTreeMap<NodeId, NodeDescription>,
    /// Complete descriptions of nodes that were stored shortened, because not all managers could
    /// read the whole of them yet.
    shortened: BTreeMap<NodeId, NodeDescription>,
}

impl ReportBatch {
    pub(super) fn report(&mut self, task: TaskId, status: TaskStatus) {
        if self.reports.get(&task).is_none_or(|known| known.state <= status.state) {
            self.reports.insert(task, status);
        }
    }

    pub(super) fn has_report_on(&self, task: TaskId) -> bool {
        self.reports.contains_key(&task)
    }

    pub(super) fn has_reports(&self) -> bool {
        !self.reports.is_empty()
    }

    pub(super) fn describe(&mut self, node: NodeId, description: NodeDescription) {
        self.descriptions.insert(node, description);
    }

    /// `None` means that the stored status is still right.
    pub(super) fn set_status(&mut self, node: NodeId, status: Option<NodeStatus>) {
        match status {
            Some(status) => drop(self.statuses.insert(node, status)),
            None => drop(self.statuses.remove(&node)),
        }
    }

    /// Takes the changes that store descriptions and statuses of nodes that are still there.
    pub(super) fn take_nodes(&mut self, view: &Snapshot) -> Vec<ChangeSet> {
        let exists = |node: &NodeId| view.node(*node).is_some();
        let level = view.format_level();
        if level >= limits::FORMAT_LEVEL {
            for (id, description) in take(&mut self.shortened) {
                self.descriptions.entry(id).or_insert(description);
            }
        }
        let mut described = Vec::new();
        for (id, whole) in take(&mut self.descriptions).into_iter().filter(|(id, _)| exists(id)) {
            let description = Box::new(whole.clone().downgraded_to(level));
            if *description != whole {
                self.shortened.insert(id, whole);
            }
            described.push(dispatch_change_set(Change::DescribeNode { id, description }));
        }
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
            reports.push(report);
        }
        (!reports.is_empty()).then(|| dispatch_change_set(Change::ReportTasks(reports)))
    }
}

#[cfg(test)]
mod tests {
    use state::SnapshotBuilder;
    use testkit::{fixture, node_id};

    use super::*;

    #[test]
    fn new_description_fields_are_stored_once_all_managers_support_them() {
        let ready = fixture("node a ready").view;
        let at_level = |format_level| {
            let mut restore = SnapshotBuilder::new(1, base::Timestamp(1));
            let cluster = (**ready.cluster().unwrap()).clone();
            restore.cluster(types::Cluster { format_level, ..cluster });
            ready.nodes().for_each(|node| restore.node((**node).clone()));
            restore.finish().unwrap()
        };
        let stored = |atoms: Vec<ChangeSet>| -> Vec<String> {
            let trust = |change: &Change| match change {
                Change::DescribeNode { description, .. } => Some(description.trust.clone()),
                _ => None,
            };
            atoms.iter().flat_map(|atom| &atom.changes).filter_map(trust).collect()
        };
        let mut gathered = ReportBatch::default();
        let output = NodeDescription { trust: "roots".into(), ..NodeDescription::default() };
        gathered.describe(node_id("a"), output);
        assert_eq!(stored(gathered.take_nodes(&at_level(1))), [""]);
        assert_eq!(stored(gathered.take_nodes(&at_level(1))), [""; 0]);
        let newest = at_level(limits::FORMAT_LEVEL);
        assert_eq!(stored(gathered.take_nodes(&newest)), ["roots"]);
        assert_eq!(stored(gathered.take_nodes(&newest)), [""; 0]);
    }
}
