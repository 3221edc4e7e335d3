//! The body of `POST /containers/create`: Docker's `Config` and `HostConfig`, including the loose
//! forms that clients send.
//!
//! Nodes store these types, so a field must keep its name and type.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Value, json};
use types::{DeviceMapping, Healthcheck, Labels, Mount, Ulimit};

use super::is_default;
use crate::{JsonError, decode_value};

/// A Go slice or map, for which `null` differs from empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Nullable<T> {
    value: T,
    is_given: bool,
}

impl<T> Nullable<T> {
    pub fn given(&self) -> Option<&T> {
        self.is_given.then_some(&self.value)
    }
}

impl<T> From<T> for Nullable<T> {
    fn from(value: T) -> Self {
        Self { value, is_given: true }
    }
}

impl<T> Deref for Nullable<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> DerefMut for Nullable<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.is_given = true;
        &mut self.value
    }
}

impl<T: Serialize> Serialize for Nullable<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.given().serialize(serializer)
    }
}

impl<'de, T: Deserialize<'de> + Default> Deserialize<'de> for Nullable<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Option::<T>::deserialize(deserializer)?.map(Self::from).unwrap_or_default())
    }
}

pub type Words = Nullable<Vec<String>>;

/// The value in a map that is a set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Present {}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct CreateRequest {
    pub config: ContainerCreateConfig,
    pub host: HostConfig,
    /// By the name or id of their network.
    pub endpoints: BTreeMap<String, EndpointSettings>,
}

impl CreateRequest {
    /// # Errors
    /// A value is not of its field's type.
    pub fn parse(mut body: Value) -> Result<Self, JsonError> {
        #[derive(Default, Deserialize)]
        #[serde(rename_all = "PascalCase", default)]
        struct Parts {
            host_config: HostConfig,
            networking_config: Networking,
        }
        #[derive(Default, Deserialize)]
        #[serde(rename_all = "PascalCase", default)]
        struct Networking {
            endpoints_config: BTreeMap<String, EndpointSettings>,
        }
        fill_nulls(&mut body, "/NetworkingConfig/EndpointsConfig", &json!({}));
        fill_nulls(&mut body, "/HostConfig/PortBindings", &json!([]));
        fill_nulls(&mut body, "/HostConfig/Tmpfs", &json!(""));
        for name in ["CapAdd", "CapDrop"] {
            wrap_in_list(body.get_mut("HostConfig").and_then(|host| host.get_mut(name)));
        }
        let Parts { host_config: host, networking_config } = decode_value(body.clone())?;
        let endpoints = networking_config.endpoints_config;
        Ok(Self { config: ContainerCreateConfig::parse(body)?, host, endpoints })
    }
}

/// Docker takes a single string for some lists.
fn wrap_in_list(value: Option<&mut Value>) {
    if let Some(word) = value.filter(|value| value.is_string()) {
        *word = json!([word.take()]);
    }
}

/// Go keeps a map's key whose value is `null`.
fn fill_nulls(body: &mut Value, path: &str, empty: &Value) {
    if let Some(Value::Object(map)) = body.pointer_mut(path) {
        map.values_mut().filter(|value| value.is_null()).for_each(|value| value.clone_from(empty));
    }
}

/// Settings that do not depend on the host; an image has the same ones.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerCreateConfig {
    pub hostname: String,
    pub domainname: String,
    pub user: String,
    pub attach_stdin: bool,
    pub attach_stdout: bool,
    pub attach_stderr: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub exposed_ports: BTreeMap<String, Present>,
    pub tty: bool,
    pub open_stdin: bool,
    pub stdin_once: bool,
    pub env: Words,
    pub cmd: Words,
    #[serde(skip_serializing_if = "is_default")]
    pub healthcheck: Option<Healthcheck>,
    #[serde(skip_serializing_if = "is_default")]
    pub args_escaped: bool,
    pub image: String,
    pub volumes: Nullable<BTreeMap<String, Present>>,
    pub working_dir: String,
    pub entrypoint: Words,
    #[serde(skip_serializing_if = "is_default")]
    pub network_disabled: bool,
    /// For the first network. Clients before API 1.44 send it here.
    #[serde(skip_serializing_if = "is_default")]
    pub mac_address: String,
    #[serde(skip_serializing_if = "is_default")]
    pub on_build: Vec<String>,
    pub labels: Labels,
    #[serde(skip_serializing_if = "is_default")]
    pub stop_signal: String,
    /// Seconds; a negative number: no limit.
    #[serde(skip_serializing_if = "is_default")]
    pub stop_timeout: Option<i64>,
    #[serde(skip_serializing_if = "is_default")]
    pub shell: Vec<String>,
}

impl ContainerCreateConfig {
    /// # Errors
    /// A value is not of its field's type.
    pub fn parse(mut body: Value) -> Result<Self, JsonError> {
        fill_nulls(&mut body, "/ExposedPorts", &json!({}));
        fill_nulls(&mut body, "/Volumes", &json!({}));
        fill_nulls(&mut body, "/Labels", &json!(""));
        for name in ["Cmd", "Entrypoint", "Shell"] {
            wrap_in_list(body.get_mut(name));
        }
        decode_value(body)
    }

    /// The command and its arguments.
    #[must_use]
    pub fn command(&self) -> Vec<String> {
        [self.entrypoint.as_slice(), &self.cmd].concat()
    }
}

/// Settings that depend on the host. The body of `update` has some of the same fields.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HostConfig {
    pub binds: Words,
    #[serde(rename = "ContainerIDFile")]
    pub container_id_file: String,
    pub log_config: LogConfig,
    pub network_mode: String,
    pub port_bindings: BTreeMap<String, Vec<HostBinding>>,
    pub restart_policy: RestartPolicy,
    pub auto_remove: bool,
    pub volume_driver: String,
    pub volumes_from: Words,
    pub console_size: (u16, u16),
    #[serde(skip_serializing_if = "is_default")]
    pub annotations: Labels,
    pub cap_add: Words,
    pub cap_drop: Words,
    pub cgroupns_mode: String,
    pub dns: Words,
    pub dns_options: Words,
    pub dns_search: Words,
    pub extra_hosts: Words,
    pub group_add: Words,
    pub ipc_mode: String,
    pub cgroup: String,
    pub links: Words,
    pub oom_score_adj: i64,
    pub pid_mode: String,
    pub privileged: bool,
    pub publish_all_ports: bool,
    pub readonly_rootfs: bool,
    pub security_opt: Words,
    #[serde(skip_serializing_if = "is_default")]
    pub storage_opt: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "is_default")]
    pub tmpfs: BTreeMap<String, String>,
    #[serde(rename = "UTSMode")]
    pub uts_mode: String,
    pub userns_mode: String,
    pub shm_size: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub sysctls: BTreeMap<String, String>,
    pub runtime: String,
    pub isolation: String,
    pub cpu_shares: i64,
    pub memory: i64,
    pub nano_cpus: i64,
    pub cgroup_parent: String,
    pub blkio_weight: u16,
    pub blkio_weight_device: Nullable<Vec<DeviceWeight>>,
    pub blkio_device_read_bps: Nullable<Vec<DeviceRate>>,
    pub blkio_device_write_bps: Nullable<Vec<DeviceRate>>,
    #[serde(rename = "BlkioDeviceReadIOps")]
    pub blkio_device_read_iops: Nullable<Vec<DeviceRate>>,
    #[serde(rename = "BlkioDeviceWriteIOps")]
    pub blkio_device_write_iops: Nullable<Vec<DeviceRate>>,
    pub cpu_period: i64,
    pub cpu_quota: i64,
    pub cpu_realtime_period: i64,
    pub cpu_realtime_runtime: i64,
    pub cpuset_cpus: String,
    pub cpuset_mems: String,
    pub devices: Nullable<Vec<DeviceMapping>>,
    pub device_cgroup_rules: Words,
    pub device_requests: Nullable<Vec<DeviceRequest>>,
    #[serde(skip_serializing_if = "is_default")]
    pub kernel_memory: i64,
    #[serde(rename = "KernelMemoryTCP", skip_serializing_if = "is_default")]
    pub kernel_memory_tcp: i64,
    pub memory_reservation: i64,
    pub memory_swap: i64,
    pub memory_swappiness: Option<i64>,
    pub oom_kill_disable: bool,
    pub pids_limit: Option<i64>,
    pub ulimits: Nullable<Vec<Ulimit>>,
    pub cpu_count: i64,
    pub cpu_percent: i64,
    #[serde(rename = "IOMaximumIOps")]
    pub io_maximum_iops: u64,
    #[serde(rename = "IOMaximumBandwidth")]
    pub io_maximum_bandwidth: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub mounts: Vec<Mount>,
    pub masked_paths: Words,
    pub readonly_paths: Words,
    #[serde(skip_serializing_if = "is_default")]
    pub init: Option<bool>,
    #[serde(skip_serializing_if = "is_default")]
    pub umask: Option<u32>,
}

impl HostConfig {
    /// Treats empty lists of block I/O limits as absent. In an update, they only remove limits
    /// since API 1.55, and earlier clients send them by default.
    pub fn forget_empty_device_limits(&mut self) {
        fn forget<T>(list: &mut Nullable<Vec<T>>) {
            list.is_given &= !list.value.is_empty();
        }
        forget(&mut self.blkio_weight_device);
        forget(&mut self.blkio_device_read_bps);
        forget(&mut self.blkio_device_write_bps);
        forget(&mut self.blkio_device_read_iops);
        forget(&mut self.blkio_device_write_iops);
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct LogConfig {
    #[serde(rename = "Type")]
    pub driver: String,
    pub config: BTreeMap<String, String>,
}

/// The host's side of a published port.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HostBinding {
    pub host_ip: String,
    /// A number, a range, or nothing for any port.
    pub host_port: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RestartPolicy {
    pub name: String,
    pub maximum_retry_count: i64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DeviceWeight {
    pub path: String,
    pub weight: u16,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DeviceRate {
    pub path: String,
    pub rate: u64,
}

/// As [`types::DeviceRequest`], with the empty fields that Docker shows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DeviceRequest {
    pub driver: String,
    pub count: i64,
    #[serde(rename = "DeviceIDs")]
    pub device_ids: Words,
    pub capabilities: Nullable<Vec<Vec<String>>>,
    pub options: Nullable<BTreeMap<String, String>>,
}

/// A container's settings on one network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EndpointSettings {
    #[serde(rename = "IPAMConfig")]
    pub addresses: Nullable<StaticAddresses>,
    pub links: Words,
    pub aliases: Words,
    pub driver_opts: Nullable<BTreeMap<String, String>>,
    pub gw_priority: i64,
    /// Empty until the container was on the network.
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    pub mac_address: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StaticAddresses {
    #[serde(rename = "IPv4Address", skip_serializing_if = "is_default")]
    pub v4: String,
    #[serde(rename = "IPv6Address", skip_serializing_if = "is_default")]
    pub v6: String,
    #[serde(rename = "LinkLocalIPs", skip_serializing_if = "is_default")]
    pub link_local: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loose_forms_are_read_as_go_reads_them() {
        let request = CreateRequest::parse(json!({
            "image": "a", "Cmd": "true", "Entrypoint": [], "ExposedPorts": { "80/tcp": null },
            "HostConfig": { "dns": [], "Binds": null, "CapAdd": "NET_ADMIN" },
            "NetworkingConfig": { "EndpointsConfig": { "back": null } },
        }));
        let CreateRequest { config, host, endpoints } = request.unwrap();
        assert_eq!((config.image.as_str(), config.command()), ("a", vec!["true".to_owned()]));
        assert!(config.exposed_ports.contains_key("80/tcp") && endpoints.contains_key("back"));
        assert_eq!(*host.cap_add, ["NET_ADMIN"]);
        let shown = json!(host);
        assert_eq!((&shown["Dns"], &shown["Binds"]), (&json!([]), &Value::Null));
        let wrong = CreateRequest::parse(json!({ "HostConfig": { "Memory": "1g" } }));
        assert_eq!(wrong.unwrap_err().path, "HostConfig.Memory");
    }
}
