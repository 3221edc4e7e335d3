//! Conversions of a node's plugins, and of those that the cluster installs.

use types::{ClusterPlugin, PluginKind, PluginPrivilege, PluginRef, RedactedString};

use crate::v1;

impl From<&PluginRef> for v1::PluginRef {
    fn from(plugin: &PluginRef) -> Self {
        Self { kind: plugin.kind as u32, name: plugin.name.clone() }
    }
}

/// Returns `None` for a kind that only a later release knows.
pub(super) fn known_plugin(plugin: v1::PluginRef) -> Option<PluginRef> {
    Some(PluginRef { kind: PluginKind::from_number(plugin.kind)?, name: plugin.name })
}

impl From<&ClusterPlugin> for v1::ClusterPlugin {
    fn from(plugin: &ClusterPlugin) -> Self {
        let privilege = |privilege: &PluginPrivilege| {
            let PluginPrivilege { name, description, value } = privilege.clone();
            v1::PluginPrivilege { name, description, value }
        };
        Self {
            name: plugin.name.clone(),
            reference: plugin.reference.clone(),
            revision: plugin.revision.clone(),
            privileges: plugin.privileges.iter().map(privilege).collect(),
            settings: plugin.settings.iter().map(|setting| setting.0.clone()).collect(),
            constraints: plugin.constraints.clone(),
            login: plugin.login.0.clone(),
        }
    }
}

impl From<v1::ClusterPlugin> for ClusterPlugin {
    fn from(plugin: v1::ClusterPlugin) -> Self {
        let privilege = |v1::PluginPrivilege { name, description, value }| PluginPrivilege {
            name,
            description,
            value,
        };
        Self {
            name: plugin.name,
            reference: plugin.reference,
            revision: plugin.revision,
            privileges: plugin.privileges.into_iter().map(privilege).collect(),
            settings: plugin.settings.into_iter().map(RedactedString).collect(),
            constraints: plugin.constraints,
            login: RedactedString(plugin.login),
        }
    }
}
