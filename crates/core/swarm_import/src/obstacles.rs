//! Finds the changes to either cluster that make a planned move unsafe. Each reason has its fix.

use std::collections::BTreeSet;

use serde_json::Value as Json;
use types::labels::{STACK, STOPPED};

use crate::json::{
    container_of, has_slot_volumes, id_of, items, name_of, networks_of, text, volumes_of,
};
use crate::{ImportRecord, ImportedService, NodePair, ObjectKind, Side};

/// Reports a node that has the group's data, but wouldn't start its task in this cluster.
#[must_use]
pub fn find_closed_node(record: &ImportRecord, side: Side, nodes: &[Json]) -> Option<String> {
    let is_active = |pair: &NodePair| {
        nodes
            .iter()
            .any(|it| id_of(it) == pair.id_in(side) && it["Spec"]["Availability"] == "active")
    };
    let services = record.services.iter().filter(|service| service.running > 0);
    // A global service leaves its volume behind on a node that was drained long ago.
    let mut services = services.filter(|service| {
        service.data_nodes.iter().filter(|pair| is_active(pair)).count() < service.running
    });

    let closed = services.find_map(|it| it.data_nodes.iter().find(|pair| !is_active(pair)))?;
    Some(format!("node {} accepts no tasks in {}: make it active", closed.hostname, side.name()))
}

/// Reports a service in Swarm whose mounts no longer lead to the data that a move back returns.
#[must_use]
pub fn find_changed_mounts(record: &ImportRecord, services: &[Json]) -> Option<String> {
    // The Docker CLI sorts the mounts whenever it updates a service.
    let mounts = |spec: &Json| -> BTreeSet<String> {
        let all = items(&container_of(spec)["Mounts"]).iter();
        all.map(|it| format!("{}:{}", text(&it["Source"]), text(&it["Target"]))).collect()
    };
    let changed = record.moving_services().into_iter().find(|service| {
        let current = services.iter().find(|it| name_of(it) == service.name);
        current.is_some_and(|it| mounts(&it["Spec"]) != mounts(&service.spec))
    })?;

    let original = Vec::from_iter(mounts(&changed.spec)).join(", ");
    Some(format!(
        "the mounts of {} have changed in Swarm: restore them to [{original}]",
        changed.name
    ))
}

/// Reports a service or volume in Shoal that a move back would cut off from the group.
#[must_use]
pub fn find_left_behind(
    record: &ImportRecord,
    services: &[Json],
    networks: &[Json],
) -> Option<String> {
    services.iter().find_map(|service| {
        let name = name_of(service);
        let spec = &service["Spec"];
        if let Some(member) = record.services.iter().find(|it| it.name == name) {
            return added_volume(member, spec);
        }

        let shared = shared_object(record, spec, networks)?;
        (spec["Labels"][STOPPED] != "true")
            .then(|| format!("{name} shares {shared}, but would stay in Shoal: stop or remove it"))
    })
}

fn added_volume(service: &ImportedService, current: &Json) -> Option<String> {
    let name = &service.name;
    let original = volumes_of(&service.spec);
    if let Some(added) = volumes_of(current).into_iter().find(|it| !original.contains(it)) {
        return Some(format!(
            "volume {added} would stay in Shoal: save its files, and remove its mount from {name}"
        ));
    }

    let replicas = |spec: &Json| spec["Mode"]["Replicated"]["Replicas"].as_u64();
    let before = replicas(&service.spec)?;
    (has_slot_volumes(current) && replicas(current)? > before).then(|| {
        format!(
            "the volumes of the added replicas would stay in Shoal: save their files, and scale \
             {name} to {before}"
        )
    })
}

fn shared_object(record: &ImportRecord, spec: &Json, networks: &[Json]) -> Option<String> {
    if let Some(stack) = spec["Labels"][STACK].as_str()
        && record.services.iter().any(|service| service.stack() == Some(stack))
    {
        return Some(format!("stack {stack}"));
    }

    // The record doesn't list the volumes of plugins.
    let mut imported: Vec<&str> = record.volumes.iter().map(|it| it.name.as_str()).collect();
    imported.extend(record.services.iter().flat_map(|service| volumes_of(&service.spec)));
    imported.retain(|name| !name.contains(".Service."));
    if let Some(volume) = volumes_of(spec).into_iter().find(|it| imported.contains(it)) {
        return Some(format!("volume {volume}"));
    }

    networks_of(spec).iter().find_map(|attachment| {
        let target = text(&attachment["Target"]);
        let name = networks.iter().find(|it| id_of(it) == target).map_or(target, name_of);
        let mut created = record.objects.iter().filter(|it| it.is_new && !it.is_predefined());
        let is_shared = created.any(|it| it.kind == ObjectKind::Network && it.name == name);
        is_shared.then(|| format!("network {name}"))
    })
}
