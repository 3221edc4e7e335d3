//! Emits the events of a task's networks and volumes when its container starts and exits.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use runtime::{ContainerEvent, ContainerInfo};
use types::container_id_for_name;

use crate::EventLog;

/// A network that a task's container is on.
pub struct JoinedNetwork {
    pub id: String,
    pub name: String,
    pub driver: String,
}

pub(crate) struct TaskResources<F> {
    networks_of: F,
    /// By running container, because an unhealthy task leaves its networks before it exits.
    joined: Mutex<BTreeMap<String, Vec<JoinedNetwork>>>,
}

impl<F: Fn(&str) -> Vec<JoinedNetwork>> TaskResources<F> {
    pub(crate) fn new(networks_of: F) -> Self {
        Self { networks_of, joined: Mutex::default() }
    }

    pub(crate) fn publish(&self, log: &EventLog, facts: &ContainerInfo, event: &ContainerEvent) {
        match event {
            ContainerEvent::Started => {
                let networks = (self.networks_of)(&facts.id);
                emit_networks(log, facts, "connect", &networks);
                emit_volumes(log, facts, "mount");
                self.joined.lock().insert(facts.id.clone(), networks);
            }
            ContainerEvent::Exited(_) => {
                let at_start = self.joined.lock().remove(&facts.id).unwrap_or_default();
                let current = (self.networks_of)(&facts.id);
                let networks = if current.is_empty() { at_start } else { current };
                emit_networks(log, facts, "disconnect", &networks);
                emit_volumes(log, facts, "unmount");
            }
            ContainerEvent::Removed => drop(self.joined.lock().remove(&facts.id)),
            _ => {}
        }
    }
}

fn emit_networks(log: &EventLog, facts: &ContainerInfo, action: &str, networks: &[JoinedNetwork]) {
    let container = container_id_for_name(&facts.id);
    for JoinedNetwork { id, name, driver } in networks {
        let all =
            [("container", container.as_str()), ("name", name.as_str()), ("type", driver.as_str())];
        log.emit("network", action, id, &all);
    }
}

fn emit_volumes(log: &EventLog, facts: &ContainerInfo, action: &str) {
    let container = container_id_for_name(&facts.id);
    for volume in &facts.task_volumes {
        let mut all = vec![("container", container.as_str()), ("driver", volume.driver.as_str())];
        if action == "mount" {
            let writable = if volume.writable { "true" } else { "false" };
            all.push(("destination", volume.target.as_str()));
            all.extend([("propagation", ""), ("read/write", writable)]);
        }
        log.emit("volume", action, &volume.name, &all);
    }
}
