//! Resolves user references to objects: by exact ID, then exact name, then unique ID prefix. An
//! ambiguous reference is an error.

use std::sync::Arc;

use state::Snapshot;
use types::{ErrorCode, Fault, Network, Node, Service, Slot, Task};

pub fn service<'a>(view: &'a Snapshot, text: &str) -> Result<&'a Arc<Service>, Fault> {
    if let Some(found) = text.parse().ok().and_then(|id| view.service(id)) {
        return Ok(found);
    }
    if let Some(found) = view.service_by_name(text) {
        return Ok(found);
    }
    let matches = view.services().filter(|service| has_prefix(&service.id, text));
    exactly_one("service", text, matches)
}

/// From this length on, a text that begins a node's ID is no coincidence.
const SHORT_ID_MIN: usize = 6;
const AMBIGUOUS_NODES_SHOWN: usize = 5;

pub fn node<'a>(view: &'a Snapshot, text: &str) -> Result<&'a Arc<Node>, Fault> {
    if let Some(found) = text.parse().ok().and_then(|id| view.node(id)) {
        return Ok(found);
    }
    // A node chooses its own host name, and must not be able to shadow another node's short ID.
    let is_short_id = |node: &Node| text.len() >= SHORT_ID_MIN && has_prefix(&node.id, text);
    let named: Vec<_> =
        view.nodes().filter(|node| node.hostname() == text || is_short_id(node)).collect();
    if !named.is_empty() {
        let matches = named.iter().take(AMBIGUOUS_NODES_SHOWN);
        let matches = matches.map(|node| format!("{} ({})", node.id, node.status.state.name()));
        let hint = format!("use an ID: {}", matches.collect::<Vec<_>>().join(", "));
        return exactly_one("node", text, named.into_iter()).map_err(|fault| fault.hint(hint));
    }
    exactly_one("node", text, view.nodes().filter(|node| has_prefix(&node.id, text)))
}

pub fn task<'a>(view: &'a Snapshot, text: &str) -> Result<&'a Arc<Task>, Fault> {
    if let Some(found) = text.parse().ok().and_then(|id| view.task(id)) {
        return Ok(found);
    }
    exactly_one("task", text, view.tasks_by_service().filter(|task| has_prefix(&task.id, text)))
}

pub fn network<'a>(view: &'a Snapshot, text: &str) -> Result<&'a Arc<Network>, Fault> {
    if let Some(found) = text.parse().ok().and_then(|id| view.network(id)) {
        return Ok(found);
    }
    if let Some(found) = view.network_by_name(text) {
        return Ok(found);
    }
    exactly_one("network", text, view.networks().filter(|network| has_prefix(&network.id, text)))
}

fn has_prefix(id: &impl std::fmt::Display, text: &str) -> bool {
    !text.is_empty() && id.to_string().starts_with(text)
}

pub fn exactly_one<T>(
    kind: &str,
    text: &str,
    mut matches: impl Iterator<Item = T>,
) -> Result<T, Fault> {
    let Some(first) = matches.next() else {
        return Err(Fault::new(ErrorCode::NotFound, format!("{kind} {text} not found")));
    };
    match matches.count() {
        0 => Ok(first),
        more => Err(Fault::new(
            ErrorCode::Invalid,
            format!("{kind} {text} is ambiguous ({} matches found)", more + 1),
        )),
    }
}

/// `true` if `text` begins with one of the prefixes, or if there are none.
pub fn any_prefix(prefixes: &[String], text: &str) -> bool {
    prefixes.is_empty() || prefixes.iter().any(|prefix| text.starts_with(prefix.as_str()))
}

/// Finds a slot's current task by name: `web.1`, or `web.NODE` with a node name or ID.
pub fn task_by_name<'a>(view: &'a Snapshot, text: &str) -> Option<&'a Arc<Task>> {
    let (service, slot) = text.rsplit_once('.')?;
    let service = view.service_by_name(service)?;
    let is_it = |task: &&Arc<Task>| match task.slot {
        Slot::Replica(number) => slot.parse() == Ok(number),
        Slot::Node => task.node.is_some_and(|id| {
            id.to_string() == slot || view.node(id).is_some_and(|node| node.hostname() == slot)
        }),
    };
    let tasks = view.tasks_of_service(service.id).filter(is_it);
    tasks.max_by_key(|task| (task.is_active(), task.meta.created, task.id))
}

/// The name of a task: service and slot, or service and node.
pub fn task_name(view: &Snapshot, task: &Task) -> String {
    let service = view.service(task.service);
    let service = service.map_or_else(|| task.service.to_string(), |s| s.spec.name.clone());
    match (task.slot, task.node) {
        (Slot::Replica(number), _) => format!("{service}.{number}"),
        (Slot::Node, Some(node)) => format!("{service}.{node}"),
        (Slot::Node, None) => service,
    }
}
