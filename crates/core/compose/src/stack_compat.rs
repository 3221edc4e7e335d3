//! Accepts what `docker stack deploy` accepts although the Compose specification doesn't.
//!
//! Docker ignores most of these settings in a stack. Shoal removes them from the model, with a
//! warning, so that a file from Swarm keeps running.

use std::collections::{BTreeMap, BTreeSet};

use crate::fields::{FieldForm, SERVICE};
use crate::{ComposeError, Project, YamlNode, YamlValue, split_words, translate};

/// The parts of a service in which Swarm's schema allows any key.
const OPEN_OBJECTS: [&[&str]; 6] = [
    &["build"],
    &["configs"],
    &["secrets"],
    &["volumes", "bind"],
    &["volumes", "tmpfs"],
    &["volumes", "volume"],
];

/// Removes the fields that only Swarm's schema allows, before a document is checked.
pub(crate) fn remove_swarm_fields(document: &mut YamlNode, warnings: &mut Vec<ComposeError>) {
    let Some(services) = child(document, "services") else { return };
    let YamlValue::Map(services) = &mut services.value else { return };
    for (name, service) in services {
        let path = format!("services.{name}");
        let reason = "tasks always use the node's default cgroup namespace mode";
        ignore(service, &path, "cgroupns_mode", reason, warnings);
        for key in ["command", "entrypoint"] {
            child(service, key).into_iter().for_each(split_as_swarm);
        }
        for keys in OPEN_OBJECTS {
            let path = format!("{path}.{}", keys.join("."));
            remove_unknown(service, &SERVICE, keys, &path, warnings);
        }
    }
}

/// Removes the settings that have no meaning for a task, after the files are merged.
pub(crate) fn adapt_services(root: &mut YamlNode, warnings: &mut Vec<ComposeError>) {
    remove_ambiguous_links(root, warnings);
    for (name, service) in root.entry("services").map_mut() {
        let path = format!("services.{name}");
        for key in ["ipc", "pid"] {
            if service[key].text().contains(':') {
                ignore(service, &path, key, "tasks may run on different nodes", warnings);
            }
        }
        // The other modes keep traffic off the networks, so ignoring them would be unsafe.
        let is_open = matches!(service["network_mode"].text(), "bridge" | "default" | "host");
        if is_open && service["networks"].is_set() {
            ignore(service, &path, "network_mode", "the service has `networks`", warnings);
        }
        let entrypoint = &service["entrypoint"];
        if entrypoint.texts().all(str::is_empty) && !service["command"].is_set() {
            let reason = "set a `command` to replace the image's entrypoint";
            ignore(service, &path, "entrypoint", reason, warnings);
        }
        let devices = &service["deploy"]["resources"]["reservations"]["devices"];
        let has_gpus = devices.is_set() || service["gpus"].is_set();
        let runtime = service["runtime"].text();
        if runtime == "runc" || (runtime == "nvidia" && has_gpus) {
            ignore(service, &path, "runtime", "tasks use their node's default runtime", warnings);
        }
        remove_without_effect(service, &path, warnings);
    }
}

/// In a stack, every service can resolve the alias of a link. If the alias also means another
/// service, the requests for each would be spread over both.
fn remove_ambiguous_links(root: &mut YamlNode, warnings: &mut Vec<ComposeError>) {
    let mut meanings: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (name, service) in root["services"].entries() {
        let aliases = service["networks"].entries().flat_map(|(_, it)| it["aliases"].texts());
        let own = aliases.chain([name, service["container_name"].text()]).map(|it| (name, it));
        let linked = service["links"].texts().filter_map(|link| link.split_once(':'));
        for (target, alias) in own.chain(linked) {
            meanings.entry(alias.to_owned()).or_default().insert(target.to_owned());
        }
    }
    for (name, service) in root.entry("services").map_mut() {
        let Some(YamlValue::List(links)) = child(service, "links").map(|list| &mut list.value)
        else {
            continue;
        };
        for link in links {
            let text = link.text().to_owned();
            let Some((target, alias)) = text.split_once(':') else { continue };
            let Some(other) = meanings[alias].iter().find(|it| *it != target && alias != target)
            else {
                continue;
            };
            warnings.push(link.error(format!(
                "the alias in services.{name}.links is ignored: \"{alias}\" also means service \
                 {other}, so use the name {target} instead"
            )));
            link.value = YamlValue::Text(target.to_owned());
        }
    }
}

fn remove_without_effect(service: &mut YamlNode, path: &str, warnings: &mut Vec<ComposeError>) {
    if service["network_mode"].text() == "host" && service["ports"].is_set() {
        ignore(service, path, "ports", "the service uses the host's network", warnings);
    }
    if translate::restart(service).is_err_and(|it| it.location == service["restart"].location) {
        let advice = "use no, always, on-failure[:N] or unless-stopped";
        ignore(service, path, "restart", advice, warnings);
    }
    if service["deploy"]["mode"].text().starts_with("global") {
        let placement = child(service, "deploy").and_then(|deploy| child(deploy, "placement"));
        if let Some(placement) = placement {
            let path = format!("{path}.deploy.placement");
            let reason = "a global service has one task on each node";
            ignore(placement, &path, "max_replicas_per_node", reason, warnings);
        }
    }
    if let Some(config) = child(service, "deploy").and_then(|it| child(it, "rollback_config"))
        && config["failure_action"].text() == "rollback"
    {
        let path = format!("{path}.deploy.rollback_config");
        ignore(config, &path, "failure_action", "a rollback cannot be rolled back", warnings);
    }
    for (key, value, reason) in [
        ("dns", "", "it is empty"),
        ("security_opt", "systempaths=unconfined", "only privileged tasks see all of /proc"),
        ("security_opt", "systempaths:unconfined", "only privileged tasks see all of /proc"),
    ] {
        if let Some(YamlValue::List(items)) = child(service, key).map(|list| &mut list.value) {
            let text = format!("\"{value}\" in {path}.{key} is ignored: {reason}");
            let removed = items.extract_if(.., |item| item.text() == value);
            warnings.extend(removed.map(|item| item.error(&text)));
        }
    }
}

/// Compose rejects a command line with a bare `(`. Swarm knows only quotes and backslashes, and
/// passes every other character on.
fn split_as_swarm(line: &mut YamlNode) {
    if split_words(line.text()).is_ok() {
        return;
    }
    let mut escaped = String::new();
    let mut quote = None;
    let mut chars = line.text().chars();
    while let Some(next) = chars.next() {
        if quote.is_none() && "()`;&|<>".contains(next) {
            escaped.push('\\');
        }
        escaped.push(next);
        match next {
            '\\' if quote != Some('\'') => escaped.extend(chars.next()),
            '"' | '\'' if quote.is_none_or(|open| open == next) => quote = quote.xor(Some(next)),
            _ => {}
        }
    }
    line.value = escaped.into();
}

/// Drops the dependencies that can never be met. Only those that merely ask for a start order
/// are dropped, since Swarm knows no others.
pub(crate) fn relax_dependencies(project: &mut Project) {
    let enabled = project.root["services"].keys();
    let known: BTreeSet<String> =
        enabled.chain(project.disabled.keys()).map(str::to_owned).collect();
    drop_dependencies(project, "the files have no such service", |other| !known.contains(other));
    if project.start_order().is_err() {
        drop_dependencies(project, "the dependencies form a cycle", |_| true);
    }
}

fn drop_dependencies(project: &mut Project, reason: &str, is_meant: impl Fn(&str) -> bool) {
    for (name, service) in project.root.entry("services").map_mut() {
        let dropped = service.entry("depends_on").map_mut().extract_if(.., |other, need| {
            need["condition"].text() == "service_started" && is_meant(other)
        });
        for (other, need) in dropped {
            let text = format!("the dependency of {name} on {other} is ignored: {reason}");
            project.warnings.push(need.error(text).to_string());
        }
    }
}

/// Follows `keys` through objects and lists, and removes the unknown keys of the objects there.
fn remove_unknown(
    node: &mut YamlNode,
    form: &FieldForm,
    keys: &[&str],
    path: &str,
    warnings: &mut Vec<ComposeError>,
) {
    if let YamlValue::List(items) = &mut node.value {
        items.iter_mut().for_each(|item| remove_unknown(item, form, keys, path, warnings));
    } else if let [key, rest @ ..] = keys {
        if let Some((inner, field)) = child(node, key).zip(form.field(key)) {
            remove_unknown(inner, &field.form, rest, path, warnings);
        }
    } else {
        let is_unknown = |key: &&str| !key.starts_with("x-") && form.field(key).is_none();
        for key in Vec::from_iter(node.keys().filter(is_unknown).map(str::to_owned)) {
            ignore(node, path, &key, "there is no such field", warnings);
        }
    }
}

pub(crate) fn child<'a>(node: &'a mut YamlNode, key: &str) -> Option<&'a mut YamlNode> {
    if let YamlValue::Map(map) = &mut node.value { map.get_mut(key) } else { None }
}

pub(crate) fn ignore(
    object: &mut YamlNode,
    path: &str,
    key: &str,
    reason: &str,
    warnings: &mut Vec<ComposeError>,
) {
    let value = object.remove(key);
    if value.is_present() {
        warnings.push(value.error(format!("{path}.{key} is ignored: {reason}")));
    }
}
