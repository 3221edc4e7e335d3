//! Validates a merged project: required fields, references between its parts, and conflicting
//! fields.

use std::collections::BTreeMap;

use crate::error::suggestion;
use crate::fields::{self, PROJECT, RESOURCES};
use crate::project::references;
use crate::{ComposeError, Project, YamlNode};

/// Checks names and required fields.
pub(crate) fn validate_shape(root: &YamlNode) -> Result<(), ComposeError> {
    for kind in ["services", "volumes", "secrets", "configs"] {
        for (name, item) in root[kind].entries() {
            let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
            if name.is_empty() || !name.chars().all(is_allowed) {
                return Err(item.error(format!(
                    "{kind}.{name}: a name can only contain letters, digits, ., _ and -"
                )));
            }
            if kind != "volumes" && !item.is_present() {
                return Err(item.error(format!("{kind}.{name} must be a mapping")));
            }
        }
    }
    let mut missing = None;
    fields::visit(root, &PROJECT, "", &mut |path, field, parent| {
        if field.is_required && !parent[field.name].is_present() {
            missing.get_or_insert_with(|| parent.error(format!("{path} is missing")));
        }
    });
    missing.map_or(Ok(()), Err)
}

pub(crate) fn validate_project(project: &Project) -> Result<(), ComposeError> {
    for (name, service) in project.services() {
        let checked =
            validate_service(service).and_then(|()| validate_references(project, service));
        checked
            .map_err(|error| error.location.error(format!("service {name}: {}", error.message)))?;
    }
    for kind in RESOURCES {
        project.root[kind]
            .entries()
            .try_for_each(|(name, item)| validate_resource(kind, name, item))?;
    }
    project.start_order().map(drop)
}

/// Checks that each `container_name` names only one container.
pub(crate) fn validate_container_names(project: &Project) -> Result<(), ComposeError> {
    let mut names = BTreeMap::new();
    for (name, service) in project.services().filter(|(_, it)| it["container_name"].is_set()) {
        let counts = [&service["scale"], &service["deploy"]["replicas"]];
        if let Some(count) = counts.into_iter().find(|count| count.int() > 1) {
            let text =
                format!("service {name}: several replicas cannot share one `container_name`");
            return Err(count.error(text));
        }
        let container = &service["container_name"];
        if let Some(other) = names.insert(container.text(), name) {
            let text = format!("services {other} and {name} have the same container_name");
            return Err(container.error(text));
        }
    }
    Ok(())
}

fn validate_service(service: &YamlNode) -> Result<(), ComposeError> {
    if !["image", "build", "provider"].iter().any(|key| service[key].is_set()) {
        return Err(service.error("it has neither `image` nor `build`: add one of them"));
    }
    let pairs = [
        (service, "network_mode", "networks"),
        (&service["build"], "dockerfile", "dockerfile_inline"),
    ];
    for (parent, item, other) in pairs {
        if parent[item].is_set() && parent[other].is_set() {
            return Err(parent[item].error(format!("set either `{item}` or `{other}`, not both")));
        }
    }
    for (key, path) in [
        ("scale", "deploy.replicas"),
        ("cpus", "deploy.resources.limits.cpus"),
        ("mem_limit", "deploy.resources.limits.memory"),
        ("pids_limit", "deploy.resources.limits.pids"),
        ("mem_reservation", "deploy.resources.reservations.memory"),
    ] {
        let other = path.split('.').fold(service, |node, key| &node[key]);
        if service[key].is_present() && other.is_present() && service[key].float() != other.float()
        {
            return Err(other.error(format!("`{key}` and `{path}` differ: set only one of them")));
        }
    }
    for count in [&service["scale"], &service["deploy"]["replicas"]] {
        if count.int() < 0 {
            return Err(count.error("the number of replicas cannot be negative"));
        }
    }
    let test = &service["healthcheck"]["test"];
    if !matches!(test.texts().next(), None | Some("CMD" | "CMD-SHELL" | "NONE")) {
        return Err(test.error("healthcheck.test must begin with CMD, CMD-SHELL or NONE"));
    }
    let mut ports = service["ports"].items().iter().map(|port| &port["target"]);
    if let Some(port) = ports.find(|port| u16::try_from(port.int()).is_err()) {
        return Err(port.error("a port must be at most 65535"));
    }
    let mut rules = service["develop"]["watch"].items().iter();
    match rules.find(|rule| rule["action"].text().starts_with("sync") && !rule["target"].is_set()) {
        Some(rule) => Err(rule.error("develop.watch: `sync` needs a `target`")),
        None => Ok(()),
    }
}

fn validate_references(project: &Project, service: &YamlNode) -> Result<(), ComposeError> {
    let needed = service["depends_on"].entries();
    let needed = needed
        .filter(|(name, item)| item["required"].is_set() || !project.disabled[name].is_present());
    let needed = needed.map(|(name, at)| ("services", name, at));
    for (kind, name, at) in references(service).chain(needed) {
        if kind == "services" && project.disabled[name].is_present() {
            return Err(at.error(format!("it depends on `{name}`, whose profile is not active")));
        }
        if project.root[kind].get(name).is_none() {
            let mut hint = suggestion(name, project.root[kind].keys());
            if hint.is_empty() {
                hint = match kind {
                    "services" => String::new(),
                    "secrets" | "configs" => ": add it there, with `file` or `external`".into(),
                    _ => format!(": add `{name}:` there"),
                };
            }
            return Err(
                at.error(format!("`{name}` is not defined in the top-level `{kind}`{hint}"))
            );
        }
    }
    Ok(())
}

fn validate_resource(kind: &str, name: &str, item: &YamlNode) -> Result<(), ComposeError> {
    let given = |keys: &[&str]| keys.iter().filter(|key| item[key].is_present()).count();
    let sources = given(&["file", "environment", "content"]);
    let is_external = item["external"].is_set();
    let problem = match kind {
        "volumes" if is_external && given(&["driver", "driver_opts", "labels"]) > 0 => {
            "an external volume can only have a `name`"
        }
        "secrets" | "configs"
            if sources > 1 || (sources + given(&["driver"]) == 0 && !is_external) =>
        {
            "set exactly one source, such as `file` or `environment`, or `external: true`"
        }
        _ => return Ok(()),
    };
    Err(item.error(format!("{kind}.{name}: {problem}")))
}
