//! Values that a project has without saying them.
//!
//! Owns: the default network, names of resources, and implied dependencies. Does not know: files.
//! Invariant: defaults come after all merges, so that none overrides a file.

use crate::fields::RESOURCES;
use crate::{Environment, Node, Value, short};

/// The defaults that depend on the folder and the variables of the service's own project.
pub(crate) fn fill_from_scope(service: &mut Node, dir: &str, environment: &Environment) {
    let inherit = |variables: &mut Node| {
        for (name, one) in variables.map_mut().iter_mut().filter(|(_, one)| !one.is_given()) {
            one.value = environment.get(name).cloned().map(Value::Text).unwrap_or_default();
        }
    };
    inherit(service.entry("environment"));
    if service["build"].is_given() {
        let build = service.entry("build");
        build.fill("context", dir);
        inherit(build.entry("args"));
        build.entry("args").map_mut().retain(|_, one| one.is_given());
    }
}

pub(crate) fn fill_project(root: &mut Node, project: &str) {
    root.set("name", project);
    for (name, service) in root.entry("services").map_mut() {
        fill_service(service, &format!("{project}-{name}"));
        add_dependencies(service);
    }
    if root["services"].entries().any(|(_, one)| one["networks"].get("default").is_some()) {
        root.entry("networks").entry("default");
    }
    for kind in RESOURCES {
        for (key, one) in root.entry(kind).map_mut() {
            let is_external = one["external"].is_set();
            one.fill("name", if is_external { key.clone() } else { format!("{project}_{key}") });
        }
    }
}

fn fill_service(service: &mut Node, built_image: &str) {
    if !["networks", "network_mode", "provider"].iter().any(|key| service[key].is_set()) {
        service.entry("networks").entry("default");
    }
    if service["build"].is_given() && !service["build"]["dockerfile_inline"].is_given() {
        service.entry("build").fill("dockerfile", "Dockerfile");
    }
    if service["pull_policy"].text() == "if_not_present" {
        service.set("pull_policy", "missing");
    }
    for secret in service.entry("secrets").children_mut() {
        secret.fill("target", format!("/run/secrets/{}", secret["source"].text()));
    }
    let image = service["image"].scalar().unwrap_or_else(|| built_image.to_owned());
    service.entry("pre_start").children_mut().for_each(|hook| hook.fill("image", image.as_str()));
    service.entry("depends_on").children_mut().for_each(|one| one.fill("required", true));
}

/// A service needs those whose names, namespaces or volumes it uses.
fn add_dependencies(service: &mut Node) {
    let mut implied = Vec::new();
    let mut add = |at: &Node, text: &str, restart: bool| {
        let mut dependency = short::dependency(at);
        dependency.set("restart", restart);
        implied.push((text.split(':').next().unwrap_or_default().to_owned(), dependency));
    };
    service["links"].items().iter().for_each(|link| add(link, link.text(), true));
    for mode in ["network_mode", "ipc", "pid", "uts"].map(|key| &service[key]) {
        if let Some(name) = mode.text().strip_prefix("service:") {
            add(mode, name, true);
        }
    }
    let sources = service["volumes_from"].items().iter();
    for source in sources.filter(|source| !source.text().starts_with("container:")) {
        add(source, source.text(), false);
    }
    for (name, dependency) in implied {
        service.entry("depends_on").map_mut().entry(name).or_insert(dependency);
    }
}
