//! The JSON of managed plugins: Docker's `/plugins` objects, and Shoal's cluster-wide ones.
//!
//! A plugin's `config.json` has the fields of [`PluginConfig`], in any case.

use serde::{Deserialize, Serialize};
use types::PluginPrivilege;

/// A managed plugin, as `docker plugin inspect` shows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ManagedPlugin {
    pub id: String,
    pub name: String,
    pub enabled: bool,
    pub settings: PluginSettings,
    /// Where it was pulled from. It is empty for a plugin that was created locally.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub plugin_reference: String,
    pub config: PluginConfig,
}

/// The values that a plugin runs with, which `plugin set` changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PluginSettings {
    pub mounts: Vec<PluginMount>,
    pub env: Vec<String>,
    pub args: Vec<String>,
    pub devices: Vec<PluginDevice>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PluginConfig {
    pub description: String,
    pub documentation: String,
    pub interface: PluginInterface,
    pub entrypoint: Vec<String>,
    pub work_dir: String,
    pub user: PluginUser,
    pub network: PluginNetwork,
    pub linux: PluginLinux,
    /// The directory in which the plugin's mounts become visible to the host.
    pub propagated_mount: String,
    pub ipc_host: bool,
    pub pid_host: bool,
    pub mounts: Vec<PluginMount>,
    pub env: Vec<PluginSetting<Option<String>>>,
    pub args: PluginSetting<Vec<String>>,
    #[serde(rename = "rootfs", skip_serializing_if = "Option::is_none")]
    pub rootfs: Option<PluginRootfs>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PluginInterface {
    /// Each looks like `docker.volumedriver/1.0`.
    pub types: Vec<String>,
    /// The name of its socket in `/run/docker/plugins`.
    pub socket: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub protocol_scheme: String,
}

/// Docker shows it, but always runs a plugin as root.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE", default)]
pub struct PluginUser {
    pub uid: u32,
    pub gid: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PluginNetwork {
    pub r#type: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PluginLinux {
    pub capabilities: Vec<String>,
    pub allow_all_devices: bool,
    pub devices: Vec<PluginDevice>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PluginMount {
    pub name: String,
    pub description: String,
    pub settable: Vec<String>,
    pub source: Option<String>,
    pub destination: String,
    pub r#type: String,
    pub options: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PluginDevice {
    pub name: String,
    pub description: String,
    pub settable: Vec<String>,
    pub path: Option<String>,
}

/// An environment variable or the arguments, with the default value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PluginSetting<T: Default> {
    pub name: String,
    pub description: String,
    pub settable: Vec<String>,
    pub value: T,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PluginRootfs {
    pub r#type: String,
    pub diff_ids: Vec<String>,
}

/// The body of `POST /shoal/plugins/resolve`, `/shoal/plugins/create` and
/// `/shoal/plugins/{name}/update`. In an update, a missing field keeps its value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ClusterPluginRequest {
    pub name: String,
    pub reference: String,
    pub privileges: Option<Vec<PluginPrivilege>>,
    /// Each is `KEY=VALUE`, and replaces an earlier setting with that key.
    pub settings: Vec<String>,
    pub constraints: Option<Vec<String>>,
}

/// The response of `POST /shoal/plugins/resolve`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ResolvedPlugin {
    /// With a digest.
    pub reference: String,
    pub privileges: Vec<PluginPrivilege>,
}

/// The state of a cluster plugin on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ClusterPluginStatus {
    pub name: String,
    /// Empty if no node matches the plugin's constraints.
    pub node: String,
    pub reference: String,
    /// The revision of the cluster's record that the state refers to.
    pub revision: String,
    pub state: ClusterPluginState,
    pub message: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ClusterPluginState {
    /// The node has not acted on the latest change yet, or is doing so now.
    #[default]
    Pending,
    Ready,
    /// The plugin is in use, so it cannot be upgraded or removed yet.
    Waiting,
    /// The node keeps trying.
    Failed,
    /// The node is down, or cannot be asked.
    Unknown,
}
