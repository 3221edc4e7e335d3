//! Containers as listed, and the settings of a task's container that only its spec knows. Released
//! fields are never removed.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use types::TaskSpec;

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
pub fn add_settings(shown: &mut Value, spec: &TaskSpec) {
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
        for name in ["BindOptions", "VolumeOptions", "TmpfsOptions"] {
            if !own[name].is_null() {
                mount[name] = own[name].clone();
            }
        }
    }
    shown["HostConfig"]["Privileged"] = json!(spec.container.host.privileged);
    shown["HostConfig"]["LogConfig"] = json!({ "Type": kind, "Config": driver.options });
}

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
        add_settings(&mut shown, &spec);
        assert_eq!(
            shown["HostConfig"],
            json!({
                "Memory": 1, "CapAdd": ["CAP_SYS_CHROOT"], "Init": true, "Privileged": false,
                "LogConfig": { "Type": "json-file", "Config": {} },
            })
        );
        assert_eq!(shown["Config"], json!({ "Tty": false, "StopSignal": "SIGHUP" }));
    }
}
