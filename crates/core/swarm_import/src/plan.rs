//! Computes the plan from both clusters' objects: which services move together, what they need,
//! and what prevents a move.

mod images;
mod mounts;
mod objects;
mod placement;
mod trial;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value as Json;
use types::labels;

pub use self::placement::pair_nodes;
pub use self::trial::{Trial, TrialService};
use crate::json::{id_of, is_live, is_running, items, name_of, networks_of, text, volumes_of};
use crate::{
    ImportRecord, ImportedService, NodeInventory, NodePair, Side, find_closed_node, specs,
};

/// The lists that a cluster's API returns.
#[derive(Clone, Debug, Default)]
pub struct ClusterObjects {
    pub nodes: Vec<Json>,
    pub services: Vec<Json>,
    pub tasks: Vec<Json>,
    pub networks: Vec<Json>,
    pub secrets: Vec<Json>,
    pub configs: Vec<Json>,
}

#[derive(Clone, Debug, Default)]
pub struct PlanInput {
    pub swarm: ClusterObjects,
    pub shoal: ClusterObjects,
    /// Each host's inventory, or the reason why it has none, by host name.
    pub inventories: BTreeMap<String, Result<NodeInventory, String>>,
    /// The names of the secrets that the user supplies.
    pub supplied_secrets: BTreeSet<String>,
    /// The images that their registries no longer have, as the services name them.
    pub deleted_images: BTreeSet<String>,
    /// The images whose registries deny access with the credentials that the nodes would get.
    pub denied_images: BTreeSet<String>,
    /// The user accepts losing the files in anonymous volumes.
    pub drops_anonymous_volumes: bool,
}

/// Services that move together.
#[derive(Clone, Debug, Default)]
pub struct GroupPlan {
    pub record: ImportRecord,
    pub notes: BTreeSet<String>,
    /// The reasons why the group can't move, each with its fix.
    pub blockers: BTreeSet<String>,
    /// The requests that the managers have yet to try. `None` if they would only repeat a blocker.
    pub trial: Option<Trial>,
}

/// Plans every service of the Swarm. A group is only ready once the managers have accepted its
/// [`Trial`] too.
#[must_use]
pub fn decide_plan(input: &PlanInput) -> Vec<GroupPlan> {
    let nodes = pair_nodes(&input.swarm.nodes, &input.shoal.nodes);
    let with_inventory = |node: &NodePair| {
        let inventory = input.inventories.get(&node.hostname)?.as_ref().ok()?;
        (inventory.swarm_node == node.swarm).then(|| Host { node: node.clone(), inventory })
    };
    let hosts: Vec<Host<'_>> = nodes.iter().filter_map(with_inventory).collect();

    let mut plans = Vec::new();
    for services in groups(&input.swarm) {
        let mut planner =
            Planner { input, hosts: &hosts, plan: GroupPlan::default(), can_try: true };
        planner.plan.record.nodes.clone_from(&nodes);
        if let Some(manager) = hosts.iter().find(|host| host.node.is_manager) {
            planner.plan.record.shoal_socket.clone_from(&manager.inventory.shoal_socket);
        }

        for service in services {
            planner.add_service(service);
        }
        planner.check_nodes_are_up();
        planner.check_other_containers();
        planner.check_mounts_into_volumes();
        planner.check_disk_space();

        // A move that fails must be able to start the tasks in Swarm again.
        let closed = find_closed_node(&planner.plan.record, Side::Swarm, &input.swarm.nodes);
        planner.plan.blockers.extend(closed);
        planner.plan.trial = planner.can_try.then(|| trial::describe(input, &planner.plan.record));
        plans.push(planner.plan);
    }
    plans
}

/// Returns the services that move together with the stack or service that has this name.
#[must_use]
pub fn find_group<'a>(swarm: &'a ClusterObjects, name: &str) -> Vec<&'a Json> {
    let is_named = |it: &&Json| name_of(it) == name || it["Spec"]["Labels"][labels::STACK] == name;
    groups(swarm).into_iter().find(|group| group.iter().any(is_named)).unwrap_or_default()
}

/// A host whose Docker daemon Shoal can reach.
struct Host<'a> {
    node: NodePair,
    inventory: &'a NodeInventory,
}

/// A running task's slot and host. The slot of a global service's task is 0.
type Replica<'a> = (u64, &'a Host<'a>);

struct Planner<'a> {
    input: &'a PlanInput,
    /// Managers come first.
    hosts: &'a [Host<'a>],
    plan: GroupPlan,
    can_try: bool,
}

impl Planner<'_> {
    fn note(&mut self, message: String) {
        self.plan.notes.insert(message);
    }

    fn block(&mut self, message: String) {
        self.plan.blockers.insert(message);
    }

    /// For an obstacle that the managers would report again, but without its fix.
    fn block_before_trial(&mut self, message: String) {
        self.can_try = false;
        self.block(message);
    }

    fn block_on_release(&mut self, host: &Host<'_>, action: &str) {
        let node = &host.node.hostname;
        self.block(format!("Shoal on {node} is too old to {action}: upgrade that node"));
    }

    fn add_service(&mut self, object: &Json) {
        let input = self.input;
        let name = name_of(object);
        let spec = &object["Spec"];
        let tasks: Vec<&Json> =
            input.swarm.tasks.iter().filter(|task| task["ServiceID"] == object["ID"]).collect();

        let is_job = ["ReplicatedJob", "GlobalJob"].iter().any(|it| spec["Mode"][*it].is_object());
        let is_busy = tasks.iter().copied().any(is_live);
        let has_completed = tasks.iter().any(|task| task["Status"]["State"] == "complete");
        let ports = &object["Endpoint"]["Ports"];
        let mut service = ImportedService {
            name: name.to_owned(),
            swarm_id: id_of(object).to_owned(),
            spec: spec.clone(),
            ports: ports.clone(),
            running: tasks.iter().filter(|task| is_running(task)).count(),
            is_finished: is_job || has_completed && !is_busy,
            uses_host: items(ports).iter().any(|port| port["PublishMode"] == "host"),
            ..ImportedService::default()
        };

        if is_job && is_busy {
            self.block(format!("job {name} is running: wait until it ends"));
        } else if service.is_finished {
            self.note(format!(
                "{name} has completed, so it stays stopped in Shoal until you run it again"
            ));
        }
        self.check_update(object, &service, &tasks);
        if specs::is_marked(spec) {
            self.block(format!("an earlier import has changed {name}: deploy it on Swarm again"));
        }

        let replicas = self.locate(&tasks);
        self.add_mounts(&mut service, &replicas);
        self.check_data_nodes(&service);
        self.check_bind_sources(&service);
        self.add_networks(&mut service);
        self.add_files(&service);
        self.add_image(&mut service, &replicas);

        // The managers' check would take this for an update.
        if input.shoal.services.iter().any(|other| name_of(other) == name) {
            self.block_before_trial(format!("Shoal already has a service named {name}: remove it"));
        }
        self.plan.record.services.push(service);
    }

    /// After a failed update, the old tasks may be all that works. The import would stop them, and
    /// replace the spec that Swarm can roll back to.
    fn check_update(&mut self, object: &Json, service: &ImportedService, tasks: &[&Json]) {
        let name = name_of(object);
        let state = text(&object["UpdateStatus"]["State"]);
        let is_outdated = |task: &&Json| {
            let template = &object["Spec"]["TaskTemplate"];
            // A new placement leaves a task running if its node still matches.
            let differs = |field: &&str| task["Spec"][*field] != template[*field];
            is_running(task) && ["ContainerSpec", "Resources", "LogDriver"].iter().any(differs)
        };

        // An update also stays paused after its task has recovered, or has simply completed.
        let wanted = service.spec["Mode"]["Replicated"]["Replicas"].as_u64().unwrap_or(1);
        let is_down = !service.is_finished && (service.running as u64) < wanted;
        let is_replicated = service.spec["Mode"]["Replicated"].is_object();
        let is_wanted = |task: &&Json| ["ready", "running"].contains(&text(&task["DesiredState"]));
        let is_paused = ["paused", "rollback_paused"].contains(&state);

        if ["updating", "rollback_started"].contains(&state) {
            self.block(format!("{name} is being updated: wait until the update ends"));
        } else if is_paused && is_down || tasks.iter().any(is_outdated) {
            self.block(format!(
                "the last update of {name} has failed: deploy a version that works, or run \
                 `docker service rollback {name}`"
            ));
        } else if is_down && service.running == 0 && (is_replicated || tasks.iter().any(is_wanted))
        {
            // The import expects as many tasks in Shoal as Swarm has, so it would verify nothing.
            self.block(format!("{name} has no running task: wait until it runs, or scale it to 0"));
        }
    }
}

/// Services move together if they share a stack, an overlay network or a volume.
fn groups(swarm: &ClusterObjects) -> Vec<Vec<&Json>> {
    let mut groups: Vec<(BTreeSet<String>, Vec<&Json>)> = Vec::new();
    for service in &swarm.services {
        let mut keys = shared_keys(swarm, &service["Spec"]);
        let mut members = vec![service];
        for (other_keys, others) in std::mem::take(&mut groups) {
            if keys.is_disjoint(&other_keys) {
                groups.push((other_keys, others));
            } else {
                keys.extend(other_keys);
                members.extend(others);
            }
        }
        members.sort_by(|a, b| name_of(a).cmp(name_of(b)));
        groups.push((keys, members));
    }

    groups.sort_by(|a, b| name_of(a.1[0]).cmp(name_of(b.1[0])));
    groups.into_iter().map(|(_, members)| members).collect()
}

fn shared_keys(swarm: &ClusterObjects, spec: &Json) -> BTreeSet<String> {
    // A service with the name of a stack joins that stack, so a name selects only one group.
    let mut keys = BTreeSet::from([format!("name/{}", name_of(spec))]);
    keys.extend(spec["Labels"][labels::STACK].as_str().map(|stack| format!("name/{stack}")));

    for attachment in networks_of(spec) {
        let id = text(&attachment["Target"]);
        if swarm.networks.iter().any(|it| id_of(it) == id && it["Driver"] == "overlay") {
            keys.insert(format!("network/{id}"));
        }
    }

    keys.extend(volumes_of(spec).into_iter().map(|name| format!("volume/{name}")));
    keys
}
