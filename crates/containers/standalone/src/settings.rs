//! The stored settings of a standalone container.
//!
//! This is a stored format: fields may only be added, and each needs a default.

use std::collections::BTreeSet;

use base::Millis;
use docker_api::object::create::{ContainerCreateConfig, EndpointSettings, HostConfig};
use lifecycle::standalone::{ContainerGoal, ExitPolicy, RunRecord};
use serde::{Deserialize, Serialize};
use types::port_access::PortKey;
use types::{Mount, MountKind, limits};

/// The user's request with all defaults filled in, and the container's progress.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerSettings {
    pub name: String,
    pub image_id: String,
    pub config: ContainerCreateConfig,
    pub host: HostConfig,
    /// Endpoints in interface order. They refer to networks by name, so a recreated network is
    /// found again.
    pub endpoints: Vec<(String, EndpointSettings)>,
    /// All mounts except those from `--tmpfs`.
    pub mounts: Vec<MountPoint>,
    /// Links on the `bridge` network.
    pub links: Vec<ContainerLink>,
    /// A connect, disconnect or rename is in progress, so the namespace may not match the settings.
    pub network_in_flux: bool,
    pub record: RunRecord,
    /// The ports that ignore the host's firewall. A container from before 0.6 has `None`, for all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exempt_ports: Option<BTreeSet<PortKey>>,
}

/// A resolved mount. Anonymous volumes have been given a name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MountPoint {
    pub mount: Mount,
    /// Options of `-v`, as `inspect` shows them.
    pub mode: String,
    /// The volume is removed by `rm -v` and `--rm`.
    pub anonymous: bool,
}

/// An alias for another container, visible only to this one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerLink {
    /// Runtime ID of the linked container.
    pub container: String,
    pub alias: String,
}

impl ContainerSettings {
    /// Returns placeholder settings for a damaged file. The container keeps running, and the user
    /// can still copy files out and remove it.
    pub(crate) fn salvaged(facts: &runtime::ContainerInfo) -> Self {
        let record =
            RunRecord { goal: ContainerGoal::LastRun, run: facts.run, ..RunRecord::default() };
        Self { name: facts.name.clone(), record, ..Self::default() }
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("all keys of maps are strings")
    }

    pub(crate) fn policy(&self) -> ExitPolicy {
        let policy = &self.host.restart_policy;
        match policy.name.as_str() {
            "always" => ExitPolicy::Always,
            "unless-stopped" => ExitPolicy::UnlessStopped,
            "on-failure" => ExitPolicy::OnFailure(policy.maximum_retry_count.unsigned_abs()),
            _ if self.host.auto_remove => ExitPolicy::Remove,
            _ => ExitPolicy::No,
        }
    }

    pub(crate) fn stop_signal(&self) -> i32 {
        types::signal_number(&self.config.stop_signal).unwrap_or(nix::libc::SIGTERM)
    }

    pub(crate) fn stop_grace(&self) -> Millis {
        self.config
            .stop_timeout
            .map_or(limits::STOP_GRACE_DEFAULT, crate::request::stop_grace_period)
    }

    pub(crate) fn volumes(&self) -> impl Iterator<Item = &MountPoint> {
        self.mounts.iter().filter(|point| point.mount.kind == MountKind::Volume)
    }

    /// Returns the container whose network this one shares.
    #[must_use]
    pub fn network_of(&self) -> Option<&str> {
        container_in(&self.host.network_mode)
    }
}

/// Returns `X` for the namespace mode `container:X`.
pub(crate) fn container_in(mode: &str) -> Option<&str> {
    mode.strip_prefix("container:")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Never change the sample; add new ones.
    #[test]
    fn recorded_settings_are_read_whole() {
        let text = include_str!("../tests/recorded/settings-1.json");
        let settings: ContainerSettings = serde_json::from_str(text).unwrap();
        assert_eq!((settings.policy(), settings.record.exit.code), (ExitPolicy::OnFailure(2), 3));
        assert_eq!(String::from_utf8(settings.to_bytes()).unwrap(), text.trim_end());
    }
}
