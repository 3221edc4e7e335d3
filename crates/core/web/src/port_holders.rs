//! Finds the services and processes that keep the proxy from port 80, where CAs validate names.

use std::collections::BTreeSet;

use state::Snapshot;
use types::web::HTTP_PORT;
use types::{ConditionCode, Node, NodeId, PortProtocol, PublishMode};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortHolders {
    /// Such as `service traefik`.
    pub names: BTreeSet<String>,
    /// The nodes whose proxy lacks the port.
    pub nodes: BTreeSet<NodeId>,
    /// No proxy has the port, so an HTTP challenge is certain to fail.
    pub is_everywhere: bool,
}

impl PortHolders {
    #[must_use]
    pub fn new(view: &Snapshot) -> Self {
        let is_http =
            |protocol: PortProtocol, port: u16| protocol == PortProtocol::Tcp && port == HTTP_PORT;
        let mut names = BTreeSet::new();
        let mut nodes = BTreeSet::<NodeId>::new();
        for (mode, id) in view.services_requesting_port(PortProtocol::Tcp, HTTP_PORT) {
            names.extend(view.service(id).map(|service| format!("service {}", service.spec.name)));
            if mode == PublishMode::Host {
                let tasks = view.tasks_of_service(id).filter(|it| it.is_active());
                nodes.extend(tasks.filter_map(|task| task.node));
            } else {
                nodes.extend(view.nodes().map(|node| node.id));
            }
        }

        for node in view.nodes_with_conditions().filter(|node| node.spec.serves_web()) {
            let taken =
                node.status.conditions.iter().filter(|it| it.code == ConditionCode::PortTaken);
            if taken.flat_map(|it| &it.ports).any(|it| is_http(it.protocol, it.port)) {
                names.insert(format!("a process on {}", node.hostname()));
                nodes.insert(node.id);
            }
        }

        let is_serving = |node: &Node| node.spec.serves_web() && !node.is_lost();
        nodes.retain(|id| view.node(*id).is_some_and(|node| is_serving(node)));
        let is_everywhere = !nodes.is_empty()
            && view.nodes().all(|node| !is_serving(node) || nodes.contains(&node.id));
        Self { names, nodes, is_everywhere }
    }

    #[must_use]
    pub fn describe(&self) -> Option<String> {
        self.names.first().map(|name| format!("{name} has port {HTTP_PORT}"))
    }
}
