//! Containers as listed, and the settings of a task's container that only its spec knows. Released
//! fields are never removed.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use types::{ContainerSpec, PortSpec, TaskSpec};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerSummary {
    pub id: String,
    pub names: Vec<String>,
    pub image: String,
    #[serde(rename = "ImageID")]
    pub image_id: String,
    pub command: String,
    /// Seconds since the epoch.
    pub created: u64,
    pub ports: Vec<Value>,
    pub labels: BTreeMap<String, String>,
    pub state: String,
    pub status: String,
    pub host_config: HostSummary,
    pub network_settings: Value,
    pub mounts: Vec<Value>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HostSummary {
    pub network_mode: String,
    #[serde(skip_serializing_if = "types::Labels::is_empty")]
    pub annotations: types::Labels,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerState {
    pub status: String,
    pub running: bool,
    pub paused: bool,
    pub restarting: bool,
    #[serde(rename = "OOMKilled")]
    pub oom_killed: bool,
    pub dead: bool,
    pub pid: u32,
    pub exit_code: i32,
    pub error: String,
    pub started_at: String,
    pub finished_at: String,
}

/// Adds a task's settings to its inspected container. The OCI config lacks some, such as the
/// requested capabilities and the stop signal.
pub fn add_settings(shown: &mut Value, spec: &TaskSpec, host_ports: &[PortSpec]) {
    let container = json!(spec.container);
    let driver = spec.log_driver.clone().unwrap_or_default();
    let kind = if driver.name.is_empty() { "json-file" } else { &driver.name };
    let dns = &container["DNSConfig"];
    let host = [
        ("CapAdd", &container["CapabilityAdd"]),
        ("CapDrop", &container["CapabilityDrop"]),
        ("Dns", &dns["Nameservers"]),
        ("DnsOptions", &dns["Options"]),
        ("DnsSearch", &dns["Search"]),
        ("GroupAdd", &container["Groups"]),
        ("Init", &container["Init"]),
        ("Ulimits", &container["Ulimits"]),
    ];
    let config = [
        ("Healthcheck", &container["Healthcheck"]),
        ("OpenStdin", &container["OpenStdin"]),
        ("StopSignal", &container["StopSignal"]),
        ("User", &container["User"]),
    ];
    for (part, fields) in [("HostConfig", &host[..]), ("Config", &config)] {
        for (name, value) in fields.iter().filter(|(_, value)| !value.is_null()) {
            shown[part][*name] = (*value).clone();
        }
    }
    let requested = container["Mounts"].as_array().map_or(&[][..], Vec::as_slice);
    let mounts = shown.pointer_mut("/HostConfig/Mounts").and_then(Value::as_array_mut);
    for mount in mounts.into_iter().flatten() {
        let Some(own) = requested.iter().find(|own| own["Target"] == mount["Target"]) else {
            continue;
        };
        // The request for an anonymous volume has no name.
        if let Some(fields) = mount.as_object_mut().filter(|_| own["Source"].is_null()) {
            fields.remove("Source");
        }
        for name in ["BindOptions", "VolumeOptions", "TmpfsOptions"] {
            if !own[name].is_null() {
                mount[name] = own[name].clone();
            }
        }
    }
    shown["HostConfig"]["Privileged"] = json!(spec.container.host.privileged);
    shown["HostConfig"]["LogConfig"] = json!({ "Type": kind, "Config": driver.options });

    add_host_options(&mut shown["HostConfig"], spec, host_ports);
    add_entrypoint(&mut shown["Config"], &spec.container);
    add_endpoint_settings(shown, spec);
}

fn add_host_options(shown: &mut Value, spec: &TaskSpec, host_ports: &[PortSpec]) {
    let host = &spec.container.host;
    let shm_size = if host.shm_size == 0 { SHM_BYTES_DEFAULT } else { host.shm_size };
    let ipc_mode = if host.ipc_mode.is_empty() { "private" } else { host.ipc_mode.as_str() };
    shown["ShmSize"] = json!(shm_size);
    shown["IpcMode"] = json!(ipc_mode);
    shown["NanoCpus"] = json!(spec.resources.limits.cpu_nanos);
    shown["ExtraHosts"] = json!(spec.container.hosts);

    let mut bindings = BTreeMap::<String, Vec<Value>>::new();
    for port in host_ports {
        // Clients accept only an address here, but a service may name an interface.
        let address = if port.host.parse::<IpAddr>().is_ok() { port.host.as_str() } else { "" };
        let binding = json!({ "HostIp": address, "HostPort": port.published.to_string() });
        let name = format!("{}/{}", port.target, port.protocol.name());
        bindings.entry(name).or_default().push(binding);
    }
    shown["PortBindings"] = json!(bindings);
}

/// The node reports the whole command line as `Cmd`. If the spec sets either half, the entrypoint
/// is everything before the spec's arguments.
fn add_entrypoint(config: &mut Value, container: &ContainerSpec) {
    if container.command.is_empty() && container.args.is_empty() {
        return;
    }

    let line: Vec<String> = serde_json::from_value(config["Cmd"].clone()).unwrap_or_default();
    let entrypoint = line.strip_suffix(container.args.as_slice()).unwrap_or_default();
    if !entrypoint.is_empty() {
        config["Entrypoint"] = json!(entrypoint);
        config["Cmd"] = json!(container.args);
    }
}

/// A worker may have written `shown`, so this doesn't rely on its shape.
fn add_endpoint_settings(shown: &mut Value, spec: &TaskSpec) {
    let hostname = shown["Config"]["Hostname"].clone();
    let networks = shown.pointer_mut("/NetworkSettings/Networks").and_then(Value::as_object_mut);
    for endpoint in networks.into_iter().flat_map(serde_json::Map::values_mut) {
        let requested = spec.networks.iter().find(|it| endpoint["NetworkID"] == it.target);
        if let Some(requested) = requested.filter(|it| !it.driver_options.is_empty()) {
            endpoint["DriverOpts"] = json!(requested.driver_options);
        }

        if let Some(aliases) = endpoint.get_mut("Aliases").and_then(Value::as_array_mut)
            && !spec.container.hostname.is_empty()
            && !aliases.contains(&hostname)
        {
            aliases.push(hostname.clone());
        }
    }
}

const SHM_BYTES_DEFAULT: u64 = 64 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_containers_settings_are_those_of_its_task() {
        let mut spec = TaskSpec::default();
        spec.container.cap_add = vec!["CAP_SYS_CHROOT".into()];
        spec.container.init = Some(true);
        spec.container.stop_signal = "SIGHUP".into();
        let mut shown = json!({ "HostConfig": { "Memory": 1 }, "Config": { "Tty": false } });
        add_settings(&mut shown, &spec, &[]);
        assert_eq!(
            shown["HostConfig"],
            json!({
                "Memory": 1, "CapAdd": ["CAP_SYS_CHROOT"], "Init": true, "Privileged": false,
                "LogConfig": { "Type": "json-file", "Config": {} },
                "ShmSize": 67_108_864, "IpcMode": "private", "NanoCpus": 0, "ExtraHosts": [],
                "PortBindings": {},
            })
        );
        assert_eq!(shown["Config"], json!({ "Tty": false, "StopSignal": "SIGHUP" }));
    }

    #[test]
    fn two_managers_add_the_entrypoint_and_alias_only_once() {
        let mut spec = TaskSpec::default();
        spec.container.args = vec!["date".into()];
        spec.container.hostname = "db-{{.Task.Slot}}".into();
        let mut shown = json!({
            "HostConfig": {},
            "Config": { "Cmd": ["sh", "-c", "date"], "Hostname": "db-1" },
            "NetworkSettings": { "Networks": { "back": { "Aliases": ["id"] }, "malformed": 1 } },
        });

        add_settings(&mut shown, &spec, &[]);
        add_settings(&mut shown, &spec, &[]);

        assert_eq!(shown["Config"]["Entrypoint"], json!(["sh", "-c"]));
        assert_eq!(shown["Config"]["Cmd"], json!(["date"]));
        assert_eq!(shown["NetworkSettings"]["Networks"]["back"]["Aliases"], json!(["id", "db-1"]));
    }
}
