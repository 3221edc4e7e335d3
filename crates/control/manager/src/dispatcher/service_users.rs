//! Records which nodes have lately looked up each service, so that they learn of its changes first.
//!
//! This only affects the order of updates. It never changes what a node is sent.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use types::{NodeId, ServiceId};

#[derive(Debug, Default)]
pub(super) struct ServiceUsers {
    /// Each node's last report. Most heartbeats repeat it.
    reports: BTreeMap<NodeId, Bytes>,
    users: BTreeSet<(ServiceId, NodeId)>,
}

impl ServiceUsers {
    /// Replaces a node's list, which is in the form of `Heartbeat.used_services`.
    pub(super) fn set(&mut self, node: NodeId, report: &[u8]) {
        let report = &report[..report.len().min(wire::USED_SERVICES_BYTES_MAX)];
        if self.reports.get(&node).map_or(&[][..], |known| known) == report {
            return;
        }

        for service in wire::used_services(&self.reports.remove(&node).unwrap_or_default()) {
            self.users.remove(&(service, node));
        }
        if !report.is_empty() {
            self.users.extend(wire::used_services(report).map(|service| (service, node)));
            self.reports.insert(node, Bytes::copy_from_slice(report));
        }
    }

    pub(super) fn of(&self, service: ServiceId) -> impl Iterator<Item = NodeId> {
        self.users.range((service, NodeId::MIN)..=(service, NodeId::MAX)).map(|(_, node)| *node)
    }
}
