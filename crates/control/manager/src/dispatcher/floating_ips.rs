//! Publishes what the sessions show about floating IPs, for the loop in `api::floating_ips`.

use std::collections::BTreeSet;

use types::NodeId;
use wire::v1;

use super::DispatcherHandle;

impl DispatcherHandle {
    pub(super) fn add_floating_node(&self, node: NodeId, declines_web: bool) {
        self.floating.send_modify(|facts| {
            facts.reports.insert(node, Vec::new());
            facts.silent.remove(&node);
            facts.without_proxy.remove(&node);
            facts.without_proxy.extend(declines_web.then_some(node));
        });
    }

    pub(super) fn remove_floating_node(&self, node: NodeId) {
        self.floating.send_modify(|facts| {
            facts.reports.remove(&node);
            facts.without_proxy.remove(&node);
        });
    }

    pub(super) fn set_floating_reports(&self, node: NodeId, reports: &[v1::FloatingReport]) {
        let reports = wire::floating_reports(reports);
        self.floating.send_if_modified(|facts| {
            let known = facts.reports.get_mut(&node);
            known.is_some_and(|known| std::mem::replace(known, reports) != *known)
        });
    }

    pub(super) fn set_silent_nodes(&self, silent: &BTreeSet<NodeId>) {
        self.floating.send_modify(|facts| facts.silent.clone_from(silent));
    }
}
