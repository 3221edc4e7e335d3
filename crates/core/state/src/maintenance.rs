//! Finds the config in which a rolling upgrade or reboot keeps its lock and its progress.
//!
//! It is a config so that managers of every release can store it, at any format level.

use types::{SecretOrConfig, SecretOrConfigKind, labels};

use crate::Snapshot;

impl Snapshot {
    /// Returns the kind of the unfinished run, and its config. A config in a stack never counts,
    /// because a deploy token could have written it.
    #[must_use]
    pub fn maintenance(&self) -> Option<(&str, &SecretOrConfig)> {
        let config: &SecretOrConfig =
            self.secret_or_config_by_name(SecretOrConfigKind::Config, labels::MAINTENANCE_CONFIG)?;
        let kind = config.spec.labels.get(labels::MAINTENANCE)?;
        (!config.spec.labels.contains_key(labels::STACK)).then_some((kind.as_str(), config))
    }

    #[must_use]
    pub fn has_unfinished_upgrade(&self) -> bool {
        self.maintenance().is_some_and(|(kind, _)| kind == labels::MAINTENANCE_UPGRADE)
    }
}
