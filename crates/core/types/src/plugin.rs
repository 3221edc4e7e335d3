//! Plugins as the cluster sees them: their names, their kinds, and the record of a plugin that is
//! installed on every matching node.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{Constraint, Fault, ImageName, Node, RedactedString, TaskSpec, limits};

/// What a plugin provides. One plugin may be of several kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PluginKind {
    Volume = 1,
    Log = 2,
    Network = 3,
    Ipam = 4,
    SecretProvider = 5,
    CsiController = 6,
    CsiNode = 7,
}

impl PluginKind {
    pub const ALL: [Self; 7] = [
        Self::Volume,
        Self::Log,
        Self::Network,
        Self::Ipam,
        Self::SecretProvider,
        Self::CsiController,
        Self::CsiNode,
    ];

    /// The name of the kind in messages.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Volume => "volume",
            Self::Log => "log",
            Self::Network => "network",
            Self::Ipam => "IPAM",
            Self::SecretProvider => "secret provider",
            Self::CsiController => "CSI controller",
            Self::CsiNode => "CSI node",
        }
    }

    /// The name of its interface in Docker's plugin protocol.
    #[must_use]
    pub const fn interface(self) -> &'static str {
        match self {
            Self::Volume => "VolumeDriver",
            Self::Log => "LogDriver",
            Self::Network => "NetworkDriver",
            Self::Ipam => "IpamDriver",
            Self::SecretProvider => "secretprovider",
            Self::CsiController => "csicontroller",
            Self::CsiNode => "csinode",
        }
    }

    #[must_use]
    pub fn from_interface(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.interface().eq_ignore_ascii_case(name))
    }

    #[must_use]
    pub fn from_number(number: u32) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| *kind as u32 == number)
    }
}

/// A plugin that a node has, or that a task needs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PluginRef {
    pub kind: PluginKind,
    pub name: String,
}

impl PluginRef {
    #[must_use]
    pub fn is_among(&self, plugins: &[Self]) -> bool {
        plugins
            .iter()
            .any(|other| other.kind == self.kind && is_same_plugin(&other.name, &self.name))
    }
}

/// Removes the parts of a plugin's name that are implied: Docker Hub, and the tag `latest`.
#[must_use]
pub fn short_plugin_name(name: &str) -> &str {
    let name = match name.strip_prefix("docker.io/") {
        Some(path) => path.strip_prefix("library/").unwrap_or(path),
        None => name,
    };
    name.strip_suffix(":latest").unwrap_or(name)
}

#[must_use]
pub fn is_same_plugin(first: &str, second: &str) -> bool {
    short_plugin_name(first) == short_plugin_name(second)
}

/// Rejects text that can be neither the name of a socket file nor that of a managed plugin.
pub fn validate_plugin_name(field: &str, name: &str) -> Result<(), Fault> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-/:@".contains(&byte);
    if name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.len() <= limits::PLUGIN_NAME_BYTES_MAX
        && name.bytes().all(is_allowed)
    {
        return Ok(());
    }
    let shown: String = name.chars().take(80).collect();
    Err(Fault::invalid(field, format!("{shown:?} is not a valid plugin name"))
        .hint("list the installed plugins with `shoal plugin ls`"))
}

/// Returns the plugin that a volume driver's name stands for, or `None` for the `local` driver.
#[must_use]
pub fn volume_plugin(driver: &str) -> Option<&str> {
    Some(driver).filter(|name| !matches!(*name, "" | "local"))
}

impl TaskSpec {
    /// Returns the volume and log plugins that a node needs to run this task.
    #[must_use]
    pub fn required_plugins(&self) -> BTreeSet<PluginRef> {
        let volumes = self.container.mounts.iter().filter_map(|mount| mount.plugin());
        let log = self.log_driver.as_ref().and_then(|driver| driver.plugin());
        let volumes = volumes.map(|name| (PluginKind::Volume, name));
        let all = volumes.chain(log.map(|name| (PluginKind::Log, name)));
        all.map(|(kind, name)| PluginRef { kind, name: name.to_owned() }).collect()
    }
}

/// Access to the host that a managed plugin asks for, in Docker's JSON form.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PluginPrivilege {
    pub name: String,
    pub description: String,
    pub value: Vec<String>,
}

/// A managed plugin that every matching node installs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterPlugin {
    /// Its name on the nodes, with a tag.
    pub name: String,
    /// Where the nodes pull it from, with a digest.
    pub reference: String,
    /// Changes with every update, so that a node can tell whether it is current.
    pub revision: String,
    pub privileges: Vec<PluginPrivilege>,
    /// Each is `KEY=VALUE`. They often hold passwords.
    pub settings: Vec<RedactedString>,
    pub constraints: Vec<String>,
    /// The registry credentials as Docker's clients encode them, or empty.
    pub login: RedactedString,
}

impl ClusterPlugin {
    pub fn validate(&self) -> Result<(), Fault> {
        validate_plugin_name("--alias", &self.name)?;
        if ImageName::parse(&self.reference)?.digest.is_none() {
            let message = "must include a digest, so that all nodes run the same plugin";
            return Err(Fault::invalid("Reference", message));
        }
        for text in &self.constraints {
            let constraint = Constraint::parse(text)?;
            if constraint.soft || constraint.refers_to_services() {
                let message = format!("`{text}`: a plugin's constraints can only select nodes");
                return Err(Fault::invalid("--constraint", message));
            }
        }
        let privileges = self.privileges.iter().flat_map(|privilege| {
            privilege.value.iter().chain([&privilege.name, &privilege.description])
        });
        let secrets = self.settings.iter().chain([&self.login]).map(|text| &text.0);
        let texts = privileges.chain(secrets).chain(&self.constraints);
        if texts.map(|text| text.len() + 1).sum::<usize>() > limits::CLUSTER_PLUGIN_BYTES_MAX {
            let message = format!("must be at most {} bytes", limits::CLUSTER_PLUGIN_BYTES_MAX);
            return Err(Fault::invalid("Settings", message));
        }
        Ok(())
    }

    /// Returns `true` if the node should have the plugin.
    #[must_use]
    pub fn matches(&self, node: &Node) -> bool {
        let is_met = |text: &String| Constraint::parse(text).is_ok_and(|rule| rule.matches(node));
        self.constraints.iter().all(is_met)
    }
}

/// The plugins that a network uses in place of Shoal's own drivers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkPlugins {
    /// The name of the plugin, if the driver is [`crate::NetworkDriver::Plugin`].
    pub driver: String,
    /// The IPAM driver. It is empty for the default one.
    pub ipam: String,
    pub ipam_options: BTreeMap<String, String>,
}

impl NetworkPlugins {
    /// Docker's IPAM driver that assigns no addresses, and leaves that to the network's driver.
    pub const NULL_IPAM: &str = "null";

    /// Returns `true` if anything but Shoal creates links or assigns addresses.
    #[must_use]
    pub fn is_used(&self) -> bool {
        !self.driver.is_empty() || !self.ipam.is_empty()
    }

    #[must_use]
    pub fn driver_plugin(&self) -> Option<&str> {
        Some(self.driver.as_str()).filter(|name| !name.is_empty())
    }

    #[must_use]
    pub fn ipam_plugin(&self) -> Option<&str> {
        Some(self.ipam.as_str()).filter(|name| !name.is_empty() && *name != Self::NULL_IPAM)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn implied_parts_of_a_name_do_not_count() {
        assert!(is_same_plugin("rclone", "rclone:latest"));
        assert!(is_same_plugin("docker.io/vieux/sshfs", "vieux/sshfs:latest"));
        assert!(is_same_plugin("docker.io/library/loki:latest", "loki"));
        assert!(!is_same_plugin("rclone", "rclone:amd64"));
    }

    #[test]
    fn a_cluster_plugin_is_pinned_and_bounded() {
        let reference = format!("rclone/plugin@sha256:{}", "0".repeat(64));
        let plugin = ClusterPlugin { name: "rclone".into(), reference, ..ClusterPlugin::default() };
        assert_eq!(plugin.validate(), Ok(()));
        let huge = RedactedString("x".repeat(limits::CLUSTER_PLUGIN_BYTES_MAX));
        for (wrong, field) in [
            (ClusterPlugin { name: "../x".into(), ..plugin.clone() }, "--alias"),
            (ClusterPlugin { reference: "rclone/plugin".into(), ..plugin.clone() }, "Reference"),
            (ClusterPlugin { settings: vec![huge], ..plugin.clone() }, "Settings"),
        ] {
            assert_eq!(wrong.validate().unwrap_err().field, field);
        }
    }
}
