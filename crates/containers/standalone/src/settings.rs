//! The stored settings of a standalone container.
//!
//! This is a stored format: fields may only be added, and each needs a default.

use base::Millis;
use docker_api::object::create::{ContainerCreateConfig, EndpointSettings, HostConfig};
use lifecycle::standalone::{ContainerGoal, ExitPolicy, RunRecord};
use serde::{Deserialize, Serialize};
use types::{Mount, MountKind, limits};

/// The user's request with all defaults filled in, and the container's progress.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerSettings {
    pub name: String,
    pub image_id: String,
    pub config: ContainerCreateConfig,
    pub host: HostConfig,
    /// By the name of their network, in the order of the interfaces. A network that is made anew
    /// under its name is found again.
    pub endpoints: Vec<(String, EndpointSettings)>,
    /// All but those of `--tmpfs`.
    pub mounts: Vec<MountPoint>,
    /// Links on the network `bridge`.
    pub links: Vec<ContainerLink>,
    /// A connect, disconnect or rename is under way: the namespace may differ from these settings.
    pub network_in_flux: bool,
    pub record: RunRecord,
}

/// A mount whose volume has its name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MountPoint {
    pub mount: Mount,
    /// Options of `-v`, as `inspect` shows them.
    pub mode: String,
    /// Its volume goes with `rm -v` and `--rm`.
    pub anonymous: bool,
}

/// Another container under a name that only this one sees.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerLink {
    /// The runtime's id.
    pub container: String,
    pub alias: String,
}

impl ContainerSettings {
    /// Stands in for a file that is damaged. The container goes on, and its user can still copy
    /// its files out and remove it.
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
        runtime::signal_number(&self.config.stop_signal).unwrap_or(nix::libc::SIGTERM)
    }

    pub(crate) fn stop_grace(&self) -> Millis {
        self.config
            .stop_timeout
            .map_or(limits::STOP_GRACE_DEFAULT, crate::request::stop_grace_period)
    }

    pub(crate) fn volumes(&self) -> impl Iterator<Item = &MountPoint> {
        self.mounts.iter().filter(|point| point.mount.kind == MountKind::Volume)
    }

    /// The container whose network this one shares.
    #[must_use]
    pub fn network_of(&self) -> Option<&str> {
        container_in(&self.host.network_mode)
    }
}

/// The `X` of a namespace mode `container:X`.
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
