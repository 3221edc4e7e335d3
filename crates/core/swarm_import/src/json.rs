//! Reads the objects of the Docker Engine API, which both clusters return. A missing field reads as
//! an empty one.

use serde_json::Value as Json;

#[must_use]
pub fn text(value: &Json) -> &str {
    value.as_str().unwrap_or_default()
}

#[must_use]
pub fn items(value: &Json) -> &[Json] {
    value.as_array().map(Vec::as_slice).unwrap_or_default()
}

/// Returns an object's ID. Networks spell the field differently.
#[must_use]
pub fn id_of(object: &Json) -> &str {
    text(object.get("ID").unwrap_or(&object["Id"]))
}

#[must_use]
pub fn name_of(object: &Json) -> &str {
    text(&object.get("Spec").unwrap_or(object)["Name"])
}

#[must_use]
pub fn hostname_of(node: &Json) -> &str {
    text(&node["Description"]["Hostname"])
}

#[must_use]
pub fn is_ready(node: &Json) -> bool {
    node["Status"]["State"] == "ready"
}

/// `true` if the task has a container that runs or may still start.
#[must_use]
pub fn is_live(task: &Json) -> bool {
    let ended = ["complete", "shutdown", "failed", "rejected", "remove", "orphaned"];
    match text(&task["Status"]["State"]) {
        "new" | "pending" => matches!(text(&task["DesiredState"]), "ready" | "running"),
        state => !ended.contains(&state),
    }
}

/// `true` if the task runs, has passed its health check, and isn't being stopped.
#[must_use]
pub fn is_running(task: &Json) -> bool {
    task["DesiredState"] == "running" && task["Status"]["State"] == "running"
}

pub(crate) fn container_of(spec: &Json) -> &Json {
    &spec["TaskTemplate"]["ContainerSpec"]
}

/// `true` for the 64 digits that name an image or an anonymous volume.
pub(crate) fn is_docker_id(name: &str) -> bool {
    name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[must_use]
pub fn image_of(spec: &Json) -> &str {
    text(&container_of(spec)["Image"])
}

/// Returns the name of the mount's volume, which may be a template.
pub(crate) fn named_source(mount: &Json) -> Option<&str> {
    mount["Source"].as_str().filter(|source| mount["Type"] == "volume" && !source.is_empty())
}

pub(crate) fn volumes_of(spec: &Json) -> Vec<&str> {
    items(&container_of(spec)["Mounts"]).iter().filter_map(named_source).collect()
}

/// `true` if each replica has a volume with its own name.
pub(crate) fn has_slot_volumes(spec: &Json) -> bool {
    spec["Mode"]["Replicated"].is_object()
        && volumes_of(spec).iter().any(|name| name.contains(".Task.Slot"))
}

/// Old clients put the networks next to the task template.
#[must_use]
pub fn networks_of(spec: &Json) -> &[Json] {
    items(spec["TaskTemplate"].get("Networks").unwrap_or(&spec["Networks"]))
}
