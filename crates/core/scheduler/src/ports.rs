//! Tracks the host-mode ports that are in use on each node, including those of the current plan.
//!
//! They are only computed for templates that publish such ports. The store keeps mesh ports from
//! colliding with them.

use std::collections::BTreeMap;

use state::Snapshot;
use types::{PortProtocol, PortSpec, Revision};

use crate::nodes::NodeTable;

/// By port: the nodes that have it taken, and on which address or interface.
#[derive(Default)]
pub(crate) struct HostPorts {
    taken: Option<UsedPorts>,
}

impl HostPorts {
    /// `true` if the ports that a task of this template publishes are free on the node.
    pub(crate) fn are_free(
        &mut self,
        view: &Snapshot,
        nodes: &NodeTable<'_>,
        revision: &Revision,
        at: usize,
    ) -> bool {
        if fixed(&revision.host_ports).next().is_none() {
            return true;
        }
        let taken = self.taken.get_or_insert_with(|| read(view, nodes));
        fixed(&revision.host_ports).all(|port| {
            let held = taken.get(&(port.protocol, port.published)).and_then(|held| held.get(&at));
            let meets =
                |other: &String| other.is_empty() || port.host.is_empty() || *other == port.host;
            !held.is_some_and(|held| held.iter().any(meets))
        })
    }

    /// Counts one more task on the node.
    pub(crate) fn take(&mut self, revision: &Revision, at: usize) {
        // The table has not been built yet. The snapshot doesn't know this placement, but no task
        // with such ports is placed before the first query.
        let Some(taken) = &mut self.taken else { return };
        hold(taken, &revision.host_ports, at);
    }
}

type UsedPorts = BTreeMap<(PortProtocol, u16), BTreeMap<usize, Vec<String>>>;

/// The ports with a fixed number. A dynamic port is always available.
pub(crate) fn fixed(ports: &[PortSpec]) -> impl Iterator<Item = &PortSpec> {
    ports.iter().filter(|port| port.published != 0)
}

fn hold(taken: &mut UsedPorts, ports: &[PortSpec], at: usize) {
    for port in fixed(ports) {
        let nodes = taken.entry((port.protocol, port.published)).or_default();
        nodes.entry(at).or_default().push(port.host.clone());
    }
}

fn read(view: &Snapshot, nodes: &NodeTable<'_>) -> UsedPorts {
    let mut taken = UsedPorts::new();
    let publishing = view.revisions().filter(|r| fixed(&r.host_ports).next().is_some());
    for revision in publishing {
        let tasks = view.tasks_of_service(revision.service);
        let tasks = tasks.filter(|task| task.revision == revision.number && task.holds_resources());
        for at in tasks.filter_map(|task| nodes.index_of(task.node?)) {
            hold(&mut taken, &revision.host_ports, at);
        }
    }
    taken
}
