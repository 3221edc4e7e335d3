//! Matches the nodes of both clusters, and finds the host of each task.

use serde_json::Value as Json;

use super::{Planner, Replica};
use crate::NodePair;
use crate::json::{hostname_of, id_of, is_ready, is_running, text};

/// Pairs the nodes that are up and have the same host name. Shoal's managers come first.
#[must_use]
pub fn pair_nodes(swarm: &[Json], shoal: &[Json]) -> Vec<NodePair> {
    let pair = |node: &Json| {
        let hostname = hostname_of(node);
        let mut namesakes = shoal.iter().filter(|it| is_ready(it) && hostname_of(it) == hostname);
        // A worker chooses its own host name, so it must not be able to replace another node.
        let (Some(twin), None) = (namesakes.next(), namesakes.next()) else { return None };

        let labels = node["Spec"]["Labels"].as_object().into_iter().flatten();
        let new_labels = labels.filter(|(key, _)| twin["Spec"]["Labels"][key.as_str()].is_null());
        Some(NodePair {
            hostname: hostname.to_owned(),
            swarm: id_of(node).to_owned(),
            shoal: id_of(twin).to_owned(),
            is_manager: twin["Spec"]["Role"] == "manager",
            new_labels: new_labels.map(|(key, it)| (key.clone(), text(it).to_owned())).collect(),
        })
    };

    let mut pairs: Vec<NodePair> =
        swarm.iter().filter(|it| is_ready(it)).filter_map(pair).collect();
    pairs.sort_by_key(|pair| (!pair.is_manager, pair.hostname.clone()));
    pairs
}

impl<'a> Planner<'a> {
    /// Returns the running tasks in the order of their slots.
    pub(super) fn locate(&mut self, tasks: &[&Json]) -> Vec<Replica<'a>> {
        let hosts = self.hosts;
        let mut replicas = Vec::new();
        for task in tasks.iter().filter(|task| is_running(task)) {
            let node = text(&task["NodeID"]);
            match hosts.iter().find(|host| host.node.swarm == node) {
                Some(host) => replicas.push((task["Slot"].as_u64().unwrap_or(0), host)),
                None => self.block_on_node(node),
            }
        }

        replicas.sort_by_key(|(slot, _)| *slot);
        replicas
    }

    /// Reports why the import can't use this node of the Swarm.
    pub(super) fn block_on_node(&mut self, id: &str) {
        let input = self.input;
        let name = input.swarm.nodes.iter().find(|node| id_of(node) == id).map_or(id, hostname_of);
        let is_unique = [&input.swarm.nodes, &input.shoal.nodes]
            .iter()
            .all(|nodes| nodes.iter().filter(|node| hostname_of(node) == name).count() == 1);
        self.block(match input.inventories.get(name).filter(|_| is_unique) {
            Some(Err(reason)) => reason.clone(),
            Some(Ok(_)) => format!("{name} is a different host in each cluster: rename one"),
            None => {
                format!("{name} must be a ready node of both clusters, with a unique host name")
            }
        });
    }

    /// A node that is down can't confirm that its containers have stopped.
    pub(super) fn check_nodes_are_up(&mut self) {
        if !self.plan.record.has_data() {
            return;
        }

        let input = self.input;
        for (cluster, nodes) in [("Swarm", &input.swarm.nodes), ("Shoal", &input.shoal.nodes)] {
            for name in nodes.iter().filter(|node| !is_ready(node)).map(hostname_of) {
                self.block(format!("node {name} is down in {cluster}: start it or remove it"));
            }
        }
    }
}
