//! Translates the Compose fields that are the same for containers and services.

use serde_json::{Value as Json, json};

use crate::fields::{FieldForm, PROJECT, SERVICE, copied};
use crate::{ComposeError, DeployTarget, Project, ReadFile, YamlNode, YamlValue, path};

/// The copied fields of an object whose rows are at `path` below `form`.
pub(crate) fn copied_of(
    node: &YamlNode,
    form: &FieldForm,
    path: &[&str],
    target: DeployTarget,
) -> Json {
    let form =
        path.iter().fold(form, |form, key| &form.field(key).expect("a row of the table").form);
    copied(node, form.fields(), target)
}

/// Adds to a list, which may be `null` so far.
pub(crate) fn push(list: &mut Json, item: Json) {
    match list {
        Json::Array(items) => items.push(item),
        _ => *list = json!([item]),
    }
}

/// A service's copied fields, its health check and its devices.
pub(crate) fn common(service: &YamlNode, target: DeployTarget) -> Json {
    let mut body = copied(service, SERVICE.fields(), target);
    if service["healthcheck"]["disable"].is_set() {
        body["Healthcheck"] = json!({ "Test": ["NONE"] });
    }
    let host = &mut body["HostConfig"];
    for device in service["devices"].items() {
        let source = device["source"].text();
        if source.starts_with('/') {
            let mut device = device.clone();
            device.set_default("target", source);
            device.set_default("permissions", "rwm");
            push(&mut host["Devices"], copied_of(&device, &SERVICE, &["devices"], target));
        } else {
            push(&mut host["DeviceRequests"], json!({ "Driver": "cdi", "DeviceIDs": [source] }));
        }
    }
    let reserved = &service["deploy"]["resources"]["reservations"]["devices"];
    for (requests, implied) in [(reserved, None), (&service["gpus"], Some("gpu"))] {
        for item in requests.items() {
            let mut request = copied_of(item, &SERVICE, &["gpus"], target);
            let capabilities: Vec<&str> = item["capabilities"].texts().chain(implied).collect();
            request["Capabilities"] = json!([capabilities]);
            push(&mut host["DeviceRequests"], request);
        }
    }
    body
}

/// `NAME=value`, or the name alone of a variable that is to be unset.
pub fn variables(environment: &YamlNode) -> Vec<String> {
    let entry = |(name, value): (&str, &YamlNode)| match value.is_present() {
        true => format!("{name}={}", value.text()),
        false => name.to_owned(),
    };
    environment.entries().map(entry).collect()
}

/// Reads a limit from the service itself, or from `path` under `deploy.resources`.
pub(crate) fn resource_limit<'a>(service: &'a YamlNode, key: &str, path: &str) -> &'a YamlNode {
    let deployed = path.split('.').fold(&service["deploy"]["resources"], |node, key| &node[key]);
    if deployed.is_present() { deployed } else { &service[key] }
}

pub(crate) fn nano_cpus(cpus: &YamlNode) -> i64 {
    (cpus.float() * 1e9).round() as i64
}

/// The `ulimits` of a service or a build, in Docker's JSON.
#[must_use]
pub fn ulimits(service: &YamlNode) -> Json {
    let item = |(name, limit): (&str, &YamlNode)| {
        let [soft, hard] = ["soft", "hard"].map(|key| limit.get(key).unwrap_or(limit).int());
        json!({ "Name": name, "Soft": soft, "Hard": hard })
    };
    service["ulimits"].entries().map(item).collect()
}

/// The policy in `--restart` syntax, empty if there is none, and the number of attempts.
pub(crate) fn restart(service: &YamlNode) -> Result<(&str, i64), ComposeError> {
    let policy = &service["deploy"]["restart_policy"];
    let at = if policy["condition"].is_set() { &policy["condition"] } else { &service["restart"] };
    let wrong =
        || at.error("the restart policy must be no, always, on-failure[:N] or unless-stopped");
    let (name, count) = match at.text().split_once(':') {
        Some((name, count)) => (name, count.parse().map_err(|_| wrong())?),
        None => (at.text(), policy["max_attempts"].int()),
    };
    match name {
        "none" | "false" => Ok(("no", count)),
        "any" => Ok(("always", count)),
        "" | "no" | "always" | "on-failure" | "unless-stopped" => Ok((name, count)),
        _ => Err(wrong()),
    }
}

pub(crate) fn by_priority(service: &YamlNode) -> Vec<(&str, &YamlNode)> {
    let mut all: Vec<_> = service["networks"].entries().collect();
    all.sort_by_key(|(_, settings)| std::cmp::Reverse(settings["priority"].int()));
    all
}

pub(crate) fn mounts(
    project: &Project,
    service: &YamlNode,
    target: DeployTarget,
) -> Result<Vec<Json>, ComposeError> {
    let item = |mount: &YamlNode| {
        let mut body = copied_of(mount, &SERVICE, &["volumes"], target);
        let bind = &mount["bind"];
        let source = mount["source"].text();
        match mount["type"].text() {
            "bind" => {
                let options = &mut body["BindOptions"];
                options["CreateMountpoint"] = json!(creates_source(project, mount));
                for (word, key) in [
                    ("disabled", "NonRecursive"),
                    ("writable", "ReadOnlyNonRecursive"),
                    ("readonly", "ReadOnlyForceRecursive"),
                ] {
                    options[key] = json!(bind["recursive"].text() == word);
                }
            }
            "volume" if crate::csi::is_cluster_volume(project, source) => {
                let text = format!("{source} is a cluster volume: mount it with `type: cluster`");
                return Err(mount["source"].error(text));
            }
            "cluster" if target != DeployTarget::Stack => {
                return Err(mount["type"].error("cluster volumes need `shoal stack deploy`"));
            }
            "cluster" if source.starts_with("group:") => {}
            "volume" | "cluster" => {
                body["Source"] = project.root["volumes"][source]["name"].to_json()
            }
            "tmpfs" | "image" => {}
            _ => {
                return Err(
                    mount["type"].error("the type must be bind, volume, tmpfs, image or cluster")
                );
            }
        }
        Ok(body)
    };
    service["volumes"].items().iter().map(item).collect()
}

/// `true` if a node may create the missing source of this bind mount.
pub(crate) fn creates_source(project: &Project, mount: &YamlNode) -> bool {
    let is_refused = matches!(mount["bind"]["create_host_path"].value, YamlValue::Bool(false));
    mount["bind"].is_present() && !is_refused && !project.uses_swarm_rules
}

/// `KEY=VALUE`, with the text of a seccomp profile in the place of its path.
pub(crate) fn security_options(
    project: &Project,
    service: &YamlNode,
    read: ReadFile<'_>,
) -> Result<Vec<String>, ComposeError> {
    let item = |option: &YamlNode| match option.text().split_once(['=', ':']) {
        Some(("seccomp", file)) if !matches!(file, "unconfined" | "builtin") => {
            let bytes = read_file(&option.with_value(path::join(&project.dir, file)), read)?;
            // The profile is part of the spec, so other line ends would replace the tasks.
            let text = base::decode_verbatim(&bytes)
                .map_err(|reason| option.error(format!("{file} {reason}")))?;
            Ok(format!("seccomp={text}"))
        }
        Some((key, value)) => Ok(format!("{key}={value}")),
        None => Ok(option.text().to_owned()),
    };
    service["security_opt"].items().iter().map(item).collect()
}

fn read_file(path: &YamlNode, read: ReadFile<'_>) -> Result<Vec<u8>, ComposeError> {
    let missing = || "no such file; create it, or correct the path".to_owned();
    let bytes = read(path.text()).and_then(|bytes| bytes.ok_or_else(missing));
    bytes.map_err(|reason| path.error(format!("cannot read {}: {reason}", path.text())))
}

/// The bytes of a secret or config.
pub(crate) fn content(
    project: &Project,
    source: &YamlNode,
    read: ReadFile<'_>,
) -> Result<Vec<u8>, ComposeError> {
    let variable = &source["environment"];
    if source["file"].is_set() {
        read_file(&source["file"], read)
    } else if variable.is_set() {
        let value = project.environment.get(variable.text()).map(|text| text.clone().into_bytes());
        value.ok_or_else(|| variable.error(format!("the variable {} is not set", variable.text())))
    } else {
        Ok(source["content"].text().into())
    }
}

pub(crate) fn file_target(reference: &YamlNode) -> &str {
    reference[if reference["target"].is_set() { "target" } else { "source" }].text()
}

pub(crate) fn file_mode(reference: &YamlNode) -> u32 {
    if reference["mode"].is_present() { reference["mode"].int() as u32 } else { 0o444 }
}

/// The copied fields of a top-level resource, and the address pools of a network.
pub(crate) fn resource(node: &YamlNode, kind: &str, target: DeployTarget) -> Json {
    let mut body = copied_of(node, &PROJECT, &[kind], target);
    for pool in node["ipam"]["config"].items() {
        let pool = copied_of(pool, &PROJECT, &[kind, "ipam", "config"], target);
        push(&mut body["IPAM"]["Config"], pool);
    }
    body
}
