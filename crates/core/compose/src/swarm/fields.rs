//! The fields of a service that `docker stack deploy` ignores or rejects.

use super::syntax::split_words;
use crate::fields::SERVICE;
use crate::stack_compat::{child, ignore};
use crate::{ComposeError, YamlNode, YamlValue};

/// These take effect under Compose's rules, but not under Swarm's.
pub(super) const IGNORED: &[&str] = &[
    "container_name",
    "depends_on",
    "devices",
    "ipc",
    "links",
    "network_mode",
    "oom_score_adj",
    "pid",
    "privileged",
    "security_opt",
    "shm_size",
    "tmpfs",
];

/// The other fields of Docker's schema.
const ACCEPTED: &[&str] = &[
    "build",
    "cap_add",
    "cap_drop",
    "cgroup_parent",
    "command",
    "configs",
    "credential_spec",
    "deploy",
    "dns",
    "dns_search",
    "domainname",
    "entrypoint",
    "env_file",
    "environment",
    "expose",
    "external_links",
    "extra_hosts",
    "healthcheck",
    "hostname",
    "image",
    "init",
    "isolation",
    "labels",
    "logging",
    "mac_address",
    "networks",
    "ports",
    "read_only",
    "restart",
    "secrets",
    "stdin_open",
    "stop_grace_period",
    "stop_signal",
    "sysctls",
    "tty",
    "ulimits",
    "user",
    "userns_mode",
    "volumes",
    "working_dir",
];

/// Splits the command lines of a document that is not converted yet, and finds the fields that
/// Docker rejects.
pub(crate) fn prepare_document(document: &mut YamlNode, rejections: &mut Vec<ComposeError>) {
    let mut reject = |value: &YamlNode, what: &str| {
        let error = || value.error(format!("Swarm's rules don't allow {what}"));
        rejections.extend(value.is_present().then(error));
    };
    reject(&document["include"], "`include`");

    let Some(services) = child(document, "services") else { return };
    let YamlValue::Map(services) = &mut services.value else { return };
    for (name, service) in services {
        for (key, value) in service.entries().filter(|(key, _)| SERVICE.field(key).is_some()) {
            if !IGNORED.contains(&key) && !ACCEPTED.contains(&key) {
                reject(value, &format!("services.{name}.{key}"));
            }
        }
        if matches!(service["depends_on"].value, YamlValue::Map(_)) {
            reject(&service["depends_on"], &format!("conditions in services.{name}.depends_on"));
        }
        let devices = &service["deploy"]["resources"]["reservations"]["devices"];
        reject(devices, &format!("reserved devices in services.{name}.deploy"));

        for key in ["command", "entrypoint"] {
            if let Some(line) = child(service, key)
                && matches!(line.value, YamlValue::Text(_))
                && let Some(words) = split_words(line.text())
            {
                let words = words.into_iter().map(|word| line.with_value(word)).collect();
                line.value = YamlValue::List(words);
            }
        }
    }
}

/// Removes the settings that Docker doesn't send to the cluster, after the files are merged.
pub(crate) fn remove_ignored(root: &mut YamlNode, warnings: &mut Vec<ComposeError>) {
    let reason = "the stack uses Swarm's rules";
    for (name, service) in root.entry("services").map_mut() {
        let path = format!("services.{name}");
        for key in IGNORED {
            ignore(service, &path, key, reason, warnings);
        }
        if service["deploy"]["restart_policy"].is_present() || service["restart"].text() == "no" {
            ignore(service, &path, "restart", reason, warnings);
        }
        if !service["entrypoint"].is_set() {
            ignore(service, &path, "entrypoint", reason, warnings);
        }

        let Some(networks) = child(service, "networks") else { continue };
        for key in ["ipv4_address", "ipv6_address"] {
            for network in networks.children_mut().filter(|it| !it[key].text().is_empty()) {
                ignore(network, &format!("{path}.networks"), key, reason, warnings);
            }
        }
    }
}
