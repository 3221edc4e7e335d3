//! Rewrites specs: translates Swarm's for Shoal, and stops and starts a service in either cluster.
//!
//! A *parked* service has no tasks and no published ports. A *pinned* one runs only on the nodes
//! that have its data.

use std::collections::BTreeMap;

use serde_json::{Value as Json, json};
use types::labels::{IMPORT, STACK_RULES, STACK_RULES_SWARM, STOPPED};
use types::volume_policy::FOLLOW;

use crate::json::{has_slot_volumes, items, networks_of, text};
use crate::{ImportRecord, ImportedService, NodePair, Side};

/// Returns the spec for Shoal. `ids` maps Swarm's IDs of networks, secrets and configs to Shoal's.
#[must_use]
pub fn translate(
    record: &ImportRecord,
    service: &ImportedService,
    ids: &BTreeMap<String, String>,
) -> Json {
    let mut spec = service.spec.clone();
    spec["TaskTemplate"]["Networks"] = json!(networks_of(&service.spec));
    remove(&mut spec, "Networks");
    for (list, field) in [
        ("/TaskTemplate/Networks", "Target"),
        ("/TaskTemplate/ContainerSpec/Secrets", "SecretID"),
        ("/TaskTemplate/ContainerSpec/Configs", "ConfigID"),
    ] {
        for reference in entries(&mut spec, list) {
            if let Some(id) = ids.get(text(&reference[field])) {
                reference[field] = json!(id);
            }
        }
    }

    for constraint in entries(&mut spec, CONSTRAINTS) {
        for node in &record.nodes {
            *constraint = json!(text(constraint).replace(&node.swarm, &node.shoal));
        }
    }
    for mount in entries(&mut spec, "/TaskTemplate/ContainerSpec/Mounts") {
        if is_docker_socket(mount) {
            mount["Source"] = json!(record.shoal_socket);
        }
    }

    if let Some(image) = &service.renamed_image {
        spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!(image);
    }
    if !items(&service.ports).is_empty() {
        spec["EndpointSpec"]["Ports"] = service.ports.clone();
    }
    if service.stack().is_some() {
        spec["Labels"][STACK_RULES] = json!(STACK_RULES_SWARM);
    }
    if has_slot_volumes(&service.spec) {
        spec["Labels"][FOLLOW] = json!("on");
        spec["Labels"][ADDED_FOLLOW] = json!("true");
    }
    spec
}

/// Returns the request that creates a network like this one of Swarm's.
#[must_use]
pub fn network_request(network: &Json) -> Json {
    let mut request = json!({});
    for field in
        ["Name", "Driver", "EnableIPv6", "IPAM", "Internal", "Attachable", "Options", "Labels"]
    {
        request[field] = network[field].clone();
    }
    remove(&mut request["Options"], "com.docker.network.driver.overlay.vxlanid_list");
    request
}

/// `true` if an import has written this spec.
#[must_use]
pub fn is_marked(spec: &Json) -> bool {
    spec["Labels"][IMPORT].is_string()
}

#[must_use]
pub fn is_parked(side: Side, spec: &Json) -> bool {
    match side {
        Side::Swarm => constraints(spec).iter().any(|constraint| text(constraint) == NO_NODE),
        Side::Shoal => has_saved_ports(spec) && spec["Labels"][STOPPED] == "true",
    }
}

/// `true` if a service in Shoal is parked, or has been rolled back to its parked spec. A rollback
/// leaves it running, but without its ports.
#[must_use]
pub fn has_saved_ports(spec: &Json) -> bool {
    spec["Labels"][SAVED_PORTS].is_string()
}

/// Stops a service and frees its ports. `mark` identifies the command.
#[must_use]
pub fn park(side: Side, current: &Json, mark: &str) -> Json {
    let mut spec = current.clone();
    let ports = spec.get_mut("EndpointSpec").and_then(|endpoint| remove(endpoint, "Ports"));
    spec["Labels"][IMPORT] = json!(mark);

    match side {
        Side::Swarm => {
            // The constraint stops a global service, and makes `docker service scale` harmless.
            add_constraint(&mut spec, NO_NODE.to_owned());
            if let Some(replicated) = spec.pointer_mut("/Mode/Replicated") {
                replicated["Replicas"] = json!(0);
            }
        }
        Side::Shoal => {
            spec["Labels"][STOPPED] = json!("true");
            if ports.is_some() || spec["Labels"].get(SAVED_PORTS).is_none() {
                spec["Labels"][SAVED_PORTS] = json!(ports.unwrap_or_default().to_string());
            }
        }
    }
    spec
}

/// Starts a service in Shoal on the first `count` nodes that have its data. Changes that a user has
/// made since the import are kept.
#[must_use]
pub fn start_in_shoal(service: &ImportedService, current: &Json, count: usize, mark: &str) -> Json {
    let mut spec = release(service, current);
    spec["Labels"][IMPORT] = json!(mark);
    if let Some(saved) = remove(&mut spec["Labels"], SAVED_PORTS) {
        remove(&mut spec["Labels"], STOPPED);
        if let Ok(ports @ Json::Array(_)) = serde_json::from_str::<Json>(text(&saved)) {
            spec["EndpointSpec"]["Ports"] = ports;
        }
    }

    if count > 0 {
        add_constraint(&mut spec, any_of(&service.data_nodes[..count]));
    }
    limit_slots(service, &mut spec, count);
    spec
}

/// Starts a service in Swarm on the first `count` nodes that have its data. `nodes` are the IDs of
/// all of Swarm's nodes, because its constraints have no "or".
#[must_use]
pub fn start_in_swarm(
    service: &ImportedService,
    current: &Json,
    nodes: &[&str],
    count: usize,
    mark: &str,
) -> Json {
    let mut spec = restore_in_swarm(service, current);
    spec["Labels"][IMPORT] = json!(mark);

    let allowed = &service.data_nodes[..count];
    for node in nodes {
        if count > 0 && allowed.iter().all(|pair| pair.swarm != *node) {
            add_constraint(&mut spec, format!("node.id!={node}"));
        }
    }
    limit_slots(service, &mut spec, count);
    spec
}

/// Restores the parts of Swarm's spec that an import changes. A user may have repaired the rest.
#[must_use]
pub fn restore_in_swarm(service: &ImportedService, current: &Json) -> Json {
    let mut spec = current.clone();
    remove(&mut spec["Labels"], IMPORT);
    spec["Mode"] = service.spec["Mode"].clone();
    spec["EndpointSpec"] = service.spec["EndpointSpec"].clone();
    spec["TaskTemplate"]["Placement"] = service.spec["TaskTemplate"]["Placement"].clone();
    spec
}

/// Keeps a completed service from running again in Shoal until an update asks for that.
#[must_use]
pub fn await_next_run(current: &Json) -> Json {
    let mut spec = current.clone();
    spec["Labels"][COMPLETED] = json!("true");
    spec["Labels"][STOPPED] = json!("true");
    spec
}

/// Removes the import's label and pin from a service in Shoal. That restarts no task.
#[must_use]
pub fn release(service: &ImportedService, current: &Json) -> Json {
    let mut spec = current.clone();
    remove(&mut spec["Labels"], IMPORT);

    let nodes = &service.data_nodes;
    let pins: Vec<Json> = (1..=nodes.len()).map(|count| json!(any_of(&nodes[..count]))).collect();
    if let Some(list) = spec.pointer_mut(CONSTRAINTS).and_then(Json::as_array_mut) {
        list.retain(|constraint| !pins.contains(constraint));
    }
    if service.has_one_replica_per_node() {
        let original = &service.spec["TaskTemplate"]["Placement"]["MaxReplicas"];
        spec["TaskTemplate"]["Placement"]["MaxReplicas"] = original.clone();
    }
    spec
}

pub(crate) fn is_docker_socket(mount: &Json) -> bool {
    ["/var/run/docker.sock", "/run/docker.sock"].contains(&text(&mount["Source"]))
}

pub(crate) fn constraints(spec: &Json) -> &[Json] {
    items(&spec["TaskTemplate"]["Placement"]["Constraints"])
}

/// No constraint applies to a single replica. But if replicas and nodes are added one at a time,
/// with one replica for each node, then the new replica can only go to the new node.
fn limit_slots(service: &ImportedService, spec: &mut Json, count: usize) {
    if service.has_one_replica_per_node() {
        spec["Mode"]["Replicated"]["Replicas"] = json!(count);
        spec["TaskTemplate"]["Placement"]["MaxReplicas"] = json!(1);
    }
}

/// The last alternative never matches. It tells a pin from a user's constraint on the same node.
fn any_of(nodes: &[NodePair]) -> String {
    let mut choices: Vec<String> =
        nodes.iter().map(|it| format!("node.id=={}", it.shoal)).collect();
    choices.push(PIN_SUFFIX.to_owned());
    choices.join(" || ")
}

fn add_constraint(spec: &mut Json, constraint: String) {
    let mut list = constraints(spec).to_vec();
    let constraint = Json::String(constraint);
    if !list.contains(&constraint) {
        list.push(constraint);
    }
    spec["TaskTemplate"]["Placement"]["Constraints"] = Json::Array(list);
}

fn entries<'a>(spec: &'a mut Json, pointer: &str) -> &'a mut [Json] {
    let list = spec.pointer_mut(pointer).and_then(Json::as_array_mut);
    list.map(Vec::as_mut_slice).unwrap_or_default()
}

fn remove(object: &mut Json, field: &str) -> Option<Json> {
    object.as_object_mut()?.remove(field)
}

const CONSTRAINTS: &str = "/TaskTemplate/Placement/Constraints";
/// The constraint that parks a service in Swarm.
pub const NO_NODE: &str = "node.id==moved-to-shoal";
/// The label that holds the ports of a service that is parked in Shoal.
pub(crate) const SAVED_PORTS: &str = types::labels::IMPORT_PORTS;
/// The label that marks a completed service until its next run.
pub(crate) const COMPLETED: &str = types::labels::IMPORT_COMPLETED;
/// The label that says that [`FOLLOW`] comes from an import, and not from a stack file.
pub(crate) const ADDED_FOLLOW: &str = types::labels::KEEP_FOLLOW_VOLUME;
pub(crate) const PIN_SUFFIX: &str = "node.id==pinned-by-import";
