//! Fills in a project's defaults: the default network, resource names and implied dependencies.
//!
//! This runs after all merges, so a default never overrides a file.

use crate::fields::RESOURCES;
use crate::node::Budget;
use crate::{Environment, Error, Node, Value, short};

/// Fills in the defaults that depend on the directory and variables of the service's own project.
pub(crate) fn fill_from_scope(
    service: &mut Node,
    dir: &str,
    environment: &Environment,
    budget: &mut Budget,
) -> Result<(), Error> {
    inherit(service.entry("environment"), environment, budget)?;
    if service["build"].is_given() {
        let build = service.entry("build");
        budget.spend(dir.len(), &build.place)?;
        build.fill("context", dir);
        inherit(build.entry("args"), environment, budget)?;
        build.entry("args").map_mut().retain(|_, one| one.is_given());
    }
    Ok(())
}

fn inherit(variables: &mut Node, outer: &Environment, budget: &mut Budget) -> Result<(), Error> {
    for (name, one) in variables.map_mut().iter_mut().filter(|(_, one)| !one.is_given()) {
        one.value = outer.get(name).cloned().map(Value::Text).unwrap_or_default();
        budget.spend(one.text().len(), &one.place)?;
    }
    Ok(())
}

pub(crate) fn fill_project(
    root: &mut Node,
    project: &str,
    budget: &mut Budget,
) -> Result<(), Error> {
    root.set("name", project);
    for (name, service) in root.entry("services").map_mut() {
        // Every hook gets a copy of the image's name.
        let image_bytes = service["image"].text().len().max(project.len() + name.len());
        let copies = 1 + service["pre_start"].items().len();
        budget.spend(image_bytes.saturating_mul(copies), &service.place)?;
        fill_service(service, &format!("{project}-{name}"));
        add_dependencies(service);
    }
    if root["services"].entries().any(|(_, one)| one["networks"].get("default").is_some()) {
        root.entry("networks").entry("default");
    }
    for kind in RESOURCES {
        for (key, one) in root.entry(kind).map_mut() {
            budget.spend(project.len(), &one.place)?;
            let is_external = one["external"].is_set();
            one.fill("name", if is_external { key.clone() } else { format!("{project}_{key}") });
        }
    }
    Ok(())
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

/// A service depends on those whose names, namespaces or volumes it uses.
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
