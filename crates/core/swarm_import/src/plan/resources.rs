//! Checks that Shoal's nodes have the resources that the tasks reserve.

use std::collections::BTreeMap;

use serde_json::Value as Json;

use super::Planner;
use crate::json::{id_of, is_live, is_ready, is_running, items, text};

/// Amounts by kind: CPUs, memory, and the kinds of generic resources.
type Amounts = BTreeMap<String, i128>;

impl Planner<'_> {
    /// A task with data needs room on its own node. For the others, this only asks whether some
    /// node could take one, because a stricter answer would depend on the scheduler's order.
    pub(super) fn check_resources(&mut self) {
        let input = self.input;
        let nodes = input.shoal.nodes.iter().filter(|node| is_ready(node));
        let mut free: BTreeMap<&str, Amounts> =
            nodes.map(|node| (id_of(node), amounts(&node["Description"]["Resources"]))).collect();
        for task in input.shoal.tasks.iter().filter(|task| is_live(task)) {
            if let Some(left) = free.get_mut(text(&task["NodeID"])) {
                take(left, &reservations(task));
            }
        }

        let mut services = self.plan.record.services.clone();
        services.sort_by_key(|service| service.data_nodes.is_empty());
        for service in &services {
            let name = &service.name;
            let tasks = input.swarm.tasks.iter().filter(|task| is_running(task));
            for task in tasks.filter(|task| task["ServiceID"] == service.swarm_id) {
                let wanted = reservations(task);
                let own = service.data_nodes.iter().find(|node| task["NodeID"] == node.swarm);
                let Some(node) = own else {
                    if free.values().all(|left| lacking(left, &wanted).is_some()) {
                        self.block(format!(
                            "no node in Shoal has the resources that {name} reserves: free or add \
                             them"
                        ));
                    }
                    continue;
                };

                let left = free.entry(&node.shoal).or_default();
                if let Some(kind) = lacking(left, &wanted) {
                    self.block(format!(
                        "{name} reserves more {kind} than {} has left in Shoal: free or add some",
                        node.hostname
                    ));
                }
                take(left, &wanted);
            }
        }
    }
}

fn reservations(task: &Json) -> Amounts {
    amounts(&task["Spec"]["Resources"]["Reservations"])
}

fn amounts(resources: &Json) -> Amounts {
    let number = |value: &Json| i128::from(value.as_u64().unwrap_or(0));
    let mut all = Amounts::from([
        ("CPU".to_owned(), number(&resources["NanoCPUs"])),
        ("memory".to_owned(), number(&resources["MemoryBytes"])),
    ]);

    for resource in items(&resources["GenericResources"]) {
        let counted = &resource["DiscreteResourceSpec"];
        let (kind, count) = match counted["Kind"].as_str() {
            Some(kind) => (kind, number(&counted["Value"])),
            None => (text(&resource["NamedResourceSpec"]["Kind"]), 1),
        };
        *all.entry(kind.to_owned()).or_default() += count;
    }
    all
}

fn lacking<'a>(left: &Amounts, wanted: &'a Amounts) -> Option<&'a String> {
    let available = |kind: &String| left.get(kind).map_or(0, |amount| (*amount).max(0));
    wanted.iter().find(|(kind, amount)| **amount > available(kind)).map(|(kind, _)| kind)
}

fn take(left: &mut Amounts, wanted: &Amounts) {
    for (kind, amount) in wanted {
        *left.entry(kind.clone()).or_default() -= amount;
    }
}
