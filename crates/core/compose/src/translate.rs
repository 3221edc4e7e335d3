//! Translates the Compose fields that are the same for containers and services.

use serde_json::{Value as Json, json};

use crate::fields::{Form, PROJECT, SERVICE, copied};
use crate::{Error, Node, Project, ReadFile, Target, Value, path};

/// The copied fields of an object whose rows are at `path` below `form`.
pub(crate) fn copied_of(node: &Node, form: &Form, path: &[&str], target: Target) -> Json {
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
pub(crate) fn common(service: &Node, target: Target) -> Json {
    let mut body = copied(service, SERVICE.fields(), target);
    if service["healthcheck"]["disable"].is_set() {
        body["Healthcheck"] = json!({ "Test": ["NONE"] });
    }
    let host = &mut body["HostConfig"];
    for device in service["devices"].items() {
        let source = device["source"].text();
        if source.starts_with('/') {
            let mut device = device.clone();
            device.fill("target", source);
            device.fill("permissions", "rwm");
            push(&mut host["Devices"], copied_of(&device, &SERVICE, &["devices"], target));
        } else {
            push(&mut host["DeviceRequests"], json!({ "Driver": "cdi", "DeviceIDs": [source] }));
        }
    }
    let reserved = &service["deploy"]["resources"]["reservations"]["devices"];
    for (requests, implied) in [(reserved, None), (&service["gpus"], Some("gpu"))] {
        for one in requests.items() {
            let mut request = copied_of(one, &SERVICE, &["gpus"], target);
            let capabilities: Vec<&str> = one["capabilities"].texts().chain(implied).collect();
            request["Capabilities"] = json!([capabilities]);
            push(&mut host["DeviceRequests"], request);
        }
    }
    body
}

/// `NAME=value`, or the name alone of a variable that is to be unset.
pub fn variables(environment: &Node) -> Vec<String> {
    let entry = |(name, value): (&str, &Node)| match value.is_given() {
        true => format!("{name}={}", value.text()),
        false => name.to_owned(),
    };
    environment.entries().map(entry).collect()
}

/// Reads a limit from the service itself, or from `path` under `deploy.resources`.
pub(crate) fn either<'a>(service: &'a Node, key: &str, path: &str) -> &'a Node {
    let deployed = path.split('.').fold(&service["deploy"]["resources"], |node, key| &node[key]);
    if deployed.is_given() { deployed } else { &service[key] }
}

pub(crate) fn nano_cpus(cpus: &Node) -> i64 {
    (cpus.float() * 1e9).round() as i64
}

/// The `ulimits` of a service or a build, in Docker's JSON.
#[must_use]
pub fn ulimits(service: &Node) -> Json {
    let one = |(name, limit): (&str, &Node)| {
        let [soft, hard] = ["soft", "hard"].map(|key| limit.get(key).unwrap_or(limit).int());
        json!({ "Name": name, "Soft": soft, "Hard": hard })
    };
    service["ulimits"].entries().map(one).collect()
}

/// The policy in `--restart` syntax, empty if there is none, and the number of attempts.
pub(crate) fn restart(service: &Node) -> Result<(&str, i64), Error> {
    let policy = &service["deploy"]["restart_policy"];
    let at = if policy["condition"].is_set() { &policy["condition"] } else { &service["restart"] };
    let wrong = || at.error("a restart policy is no, always, on-failure[:N] or unless-stopped");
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

pub(crate) fn by_priority(service: &Node) -> Vec<(&str, &Node)> {
    let mut all: Vec<_> = service["networks"].entries().collect();
    all.sort_by_key(|(_, settings)| std::cmp::Reverse(settings["priority"].int()));
    all
}

pub(crate) fn mounts(
    project: &Project,
    service: &Node,
    target: Target,
) -> Result<Vec<Json>, Error> {
    let one = |mount: &Node| {
        let mut body = copied_of(mount, &SERVICE, &["volumes"], target);
        let (bind, source) = (&mount["bind"], mount["source"].text());
        match mount["type"].text() {
            "bind" => {
                let options = &mut body["BindOptions"];
                let is_refused = matches!(bind["create_host_path"].value, Value::Flag(false));
                options["CreateMountpoint"] = json!(bind.is_given() && !is_refused);
                for (word, key) in [
                    ("disabled", "NonRecursive"),
                    ("writable", "ReadOnlyNonRecursive"),
                    ("readonly", "ReadOnlyForceRecursive"),
                ] {
                    options[key] = json!(bind["recursive"].text() == word);
                }
            }
            "volume" => body["Source"] = project.root["volumes"][source]["name"].to_json(),
            "tmpfs" | "image" => {}
            _ => return Err(mount["type"].error("write the type bind, volume, tmpfs or image")),
        }
        Ok(body)
    };
    service["volumes"].items().iter().map(one).collect()
}

/// `KEY=VALUE`, with the text of a seccomp profile in the place of its path.
pub(crate) fn security_options(
    project: &Project,
    service: &Node,
    read: ReadFile<'_>,
) -> Result<Vec<String>, Error> {
    let one = |option: &Node| match option.text().split_once(['=', ':']) {
        Some(("seccomp", file)) if !matches!(file, "unconfined" | "builtin") => {
            let bytes = read_file(&option.with(path::join(&project.dir, file)), read)?;
            let text =
                base::decode_text(&bytes).map_err(|why| option.error(format!("{file} {why}")))?;
            Ok(format!("seccomp={text}"))
        }
        Some((key, value)) => Ok(format!("{key}={value}")),
        None => Ok(option.text().to_owned()),
    };
    service["security_opt"].items().iter().map(one).collect()
}

fn read_file(path: &Node, read: ReadFile<'_>) -> Result<Vec<u8>, Error> {
    let bytes = read(path.text()).and_then(|bytes| bytes.ok_or_else(|| "no such file".to_owned()));
    bytes.map_err(|why| path.error(format!("cannot read {}: {why}", path.text())))
}

/// The bytes of a secret or config.
pub(crate) fn content(
    project: &Project,
    source: &Node,
    read: ReadFile<'_>,
) -> Result<Vec<u8>, Error> {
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

pub(crate) fn file_target(reference: &Node) -> &str {
    reference[if reference["target"].is_set() { "target" } else { "source" }].text()
}

pub(crate) fn file_mode(reference: &Node) -> u32 {
    if reference["mode"].is_given() { reference["mode"].int() as u32 } else { 0o444 }
}

/// The copied fields of a top-level resource, and the address pools of a network.
pub(crate) fn resource(node: &Node, kind: &str, target: Target) -> Json {
    let mut body = copied_of(node, &PROJECT, &[kind], target);
    for pool in node["ipam"]["config"].items() {
        let pool = copied_of(pool, &PROJECT, &[kind, "ipam", "config"], target);
        push(&mut body["IPAM"]["Config"], pool);
    }
    body
}
