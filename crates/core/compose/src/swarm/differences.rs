//! Lists where a stack means something else in Shoal than in Swarm.
//!
//! The files are read by both sets of rules and the results are compared, so the list follows the
//! loader. It names fields and variables, but never shows their values.

use std::collections::BTreeSet;

use super::fields::IGNORED;
use crate::fields::RESOURCES;
use crate::{ComposeError, LoadOptions, Project, ReadFile, YamlNode, YamlValue, load, translate};

/// The values that Swarm would read differently. `project` must have been loaded with `options`.
#[must_use]
pub fn differences(
    project: &Project,
    options: &LoadOptions,
    read: ReadFile<'_>,
) -> Vec<ComposeError> {
    let mut found = Vec::new();
    if project.uses_swarm_rules {
        return found;
    }

    let name = project.name.clone();
    let mut options = LoadOptions { uses_swarm_rules: true, name, ..options.clone() };
    let swarm = load(&options, read).or_else(|error| {
        // If `.env` makes the difference, the other values can still be compared.
        options.environment.clone_from(&project.environment);
        let retried = load(&options, read);
        let reason = if retried.is_ok() { ", because it doesn't read .env" } else { "" };
        found.push(error.location.error(format!("Swarm would reject this value{reason}")));
        retried
    });
    let Ok(swarm) = swarm else { return found };

    for (name, ours) in project.services() {
        if let Some(theirs) = swarm.root["services"].get(name) {
            compare_services(&format!("services.{name}"), ours, theirs, &mut found);
        }
    }
    for kind in RESOURCES {
        for (name, ours) in project.root[kind].entries() {
            if let Some(theirs) = swarm.root[kind].get(name) {
                compare(&format!("{kind}.{name}"), ours, theirs, &mut found);
            }
        }
    }
    for (name, network) in project.root["networks"].entries() {
        if network["driver"].text() == "bridge" && !network["driver_opts"].is_set() {
            let text = format!("networks.{name} is an overlay, but Swarm creates a bridge");
            found.push(network["driver"].error(text));
        }
    }
    found
}

fn compare_services(path: &str, ours: &YamlNode, theirs: &YamlNode, found: &mut Vec<ComposeError>) {
    let restarts = |service: &YamlNode| match translate::restart(service).unwrap_or_default() {
        ("" | "always" | "unless-stopped", attempts) => (String::new(), attempts),
        (name, attempts) => (name.to_owned(), attempts),
    };
    for key in ours.keys().chain(theirs.keys()).collect::<BTreeSet<_>>() {
        let path = format!("{path}.{key}");
        match key {
            // The start order is no value, and the other two don't reach a service.
            "depends_on" | "build" | "env_file" => {}
            "restart" if restarts(ours) == restarts(theirs) => {}
            "networks" if ours["network_mode"].is_set() => {}
            _ if IGNORED.contains(&key) => {
                let text = format!("{path} takes effect, but Swarm ignores it");
                found.extend(ours[key].is_set().then(|| ours[key].error(text)));
            }
            _ => compare(&path, &ours[key], &theirs[key], found),
        }
    }
}

fn compare(path: &str, ours: &YamlNode, theirs: &YamlNode, found: &mut Vec<ComposeError>) {
    let differs = match (&ours.value, &theirs.value) {
        (YamlValue::Map(_), _) | (YamlValue::Null, YamlValue::Map(_)) => {
            for (key, item) in ours.entries() {
                compare(&format!("{path}.{key}"), item, &theirs[key], found);
            }
            // A key that only Swarm sees isn't named: it may be a line of a multi-line password.
            theirs.entries().any(|(key, item)| ours.get(key).is_none() && item.is_present())
        }
        _ => ours.to_json() != theirs.to_json(),
    };
    if differs {
        let at = if ours.is_present() { ours } else { theirs };
        found.push(at.error(format!("Swarm would read {path} differently")));
    }
}

/// The settings that both read alike, but that Shoal acts on differently.
#[must_use]
pub fn migration_notes(project: &Project) -> Vec<ComposeError> {
    let mut notes = Vec::new();
    for (name, service) in project.services() {
        let mut note = |at: &YamlNode, text: &str| {
            notes.push(at.error(format!("service {name} {text}")));
        };
        for other in project.dependencies(service) {
            let text = format!("waits for {other}, but Swarm starts both at once");
            note(&service["depends_on"][other], &text);
        }
        for (variable, value) in service["environment"].entries() {
            if !value.is_present() && !project.uses_swarm_rules {
                note(value, &format!("keeps the image's {variable}, but Swarm unsets it"));
            }
        }

        let driver = &service["logging"]["driver"];
        if matches!(driver.text(), "awslogs" | "gcplogs" | "splunk") {
            note(driver, &format!("needs the log driver {}, which isn't built in", driver.text()));
        }
        let is_gateway = |item: &&YamlNode| item.text().contains("172.18.0.1");
        let values = service["environment"].entries().map(|(_, value)| value);
        let lists = ["extra_hosts", "command"].into_iter().flat_map(|key| service[key].items());
        if let Some(value) = values.chain(lists).find(is_gateway) {
            note(value, "may expect its host on docker_gwbridge: use host-gateway in extra_hosts");
        }

        for mount in service["volumes"].items().iter().filter(|it| it["type"].text() == "bind") {
            let source = mount["source"].text();
            if is_docker_path(source) {
                note(
                    mount,
                    &format!("mounts {source}, which is Docker's while a node still has it"),
                );
            } else if translate::creates_source(project, mount) {
                note(mount, &format!("creates {source} if it's missing at first, but Swarm waits"));
            }
        }
    }
    notes
}

/// `true` if a node without Docker mounts one of Shoal's paths in the place of this one.
#[must_use]
pub fn is_docker_path(source: &str) -> bool {
    matches!(source, "/var/run/docker.sock" | "/run/docker.sock" | "/var/lib/docker")
        || source.starts_with("/var/lib/docker/")
}
