//! A service's version history: the last specs that it ran, each with the revisions of its secrets
//! and configs.
//!
//! Scaling, restarting, stopping and new registry credentials don't create a version, so they can't
//! push the last good one out of the history.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::Timestamp;

use crate::{ImageName, SecretOrConfigId, ServiceMode, ServiceSpec, labels};

/// The revision of each secret and config that a service uses. Files that are updated in place are
/// not listed, because they always have the newest content.
pub type FileRevisions = BTreeMap<SecretOrConfigId, u64>;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct ServiceHistory {
    /// Oldest first. The last one is current.
    pub versions: Vec<Arc<ServiceVersion>>,
    /// The files that belong to [`crate::Service::previous`].
    pub previous_files: FileRevisions,
    /// The last deploy that scaled this service or removed another one of its stack. Such a deploy
    /// has no version, and a stack's rollback must not mistake an older one for the last.
    pub unversioned_deploy: Option<DeployMark>,
    /// By version. Needs format level 8.
    pub crashes: BTreeMap<u64, crate::Crashes>,
}

/// The ID and the time of a `stack deploy`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeployMark {
    pub id: String,
    pub time: Timestamp,
}

#[derive(Clone, Debug, PartialEq)]
pub struct ServiceVersion {
    /// Counts from 1. A rollback creates a new version.
    pub number: u64,
    /// Zero if the version is older than the history.
    pub created: Timestamp,
    /// Empty for an automatic rollback, or if unknown.
    pub caller: String,
    /// Shared by all changes of one `stack deploy`. Empty if the client sent none.
    pub deploy: String,
    pub cause: VersionCause,
    pub spec: Arc<ServiceSpec>,
    pub files: FileRevisions,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VersionCause {
    Create = 1,
    Update = 2,
    Rollback = 3,
    AutomaticRollback = 4,
}

/// The caller of a version that has followed its image's tag.
pub const FOLLOW_TAG_CALLER: &str = "follow-tag";

impl VersionCause {
    pub const ALL: [Self; 4] =
        [Self::Create, Self::Update, Self::Rollback, Self::AutomaticRollback];

    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Create => "create",
            Self::Update => "update",
            Self::Rollback => "rollback",
            Self::AutomaticRollback => "automatic rollback",
        }
    }
}

impl ServiceVersion {
    /// `true` if the cluster has made this version without a request, or its caller is unknown.
    #[must_use]
    pub fn is_automatic(&self) -> bool {
        ["", FOLLOW_TAG_CALLER].contains(&self.caller.as_str())
    }
}

impl ServiceHistory {
    #[must_use]
    pub fn current(&self) -> Option<&Arc<ServiceVersion>> {
        self.versions.last()
    }

    #[must_use]
    pub fn version(&self, number: u64) -> Option<&Arc<ServiceVersion>> {
        self.versions.iter().find(|version| version.number == number)
    }

    /// The newest version before `number`.
    #[must_use]
    pub fn before(&self, number: u64) -> Option<&Arc<ServiceVersion>> {
        self.versions.iter().rfind(|version| version.number < number)
    }

    /// The files of the current version.
    #[must_use]
    pub fn files(&self) -> FileRevisions {
        self.current().map(|version| version.files.clone()).unwrap_or_default()
    }

    /// Every revision of a secret or config that a rollback could need.
    pub fn file_revisions(&self) -> impl Iterator<Item = (SecretOrConfigId, u64)> {
        let kept = self.versions.iter().flat_map(|version| &version.files);
        kept.chain(&self.previous_files).map(|(id, revision)| (*id, *revision))
    }
}

impl ServiceVersion {
    /// `true` if a service with this spec and these files is at this version.
    #[must_use]
    pub fn matches(&self, spec: &ServiceSpec, files: &FileRevisions) -> bool {
        self.files == *files && self.spec.is_same_version(spec)
    }
}

impl ServiceSpec {
    /// Returns this spec for a rollback from `current`, which keeps its scale, its restart counter
    /// and whether it is stopped.
    #[must_use]
    pub fn restored_over(&self, current: &Self) -> Self {
        let mut spec = self.clone();
        if matches!(current.mode, ServiceMode::Replicated(_)) {
            spec.mode = current.mode;
        }
        spec.task.force_update = current.task.force_update;
        match current.labels.get(labels::STOPPED) {
            Some(value) => spec.labels.insert(labels::STOPPED.to_owned(), value.clone()),
            None => spec.labels.remove(labels::STOPPED),
        };
        // Old credentials may have expired, but new ones must not go to another registry.
        let registry = |spec: &Self| {
            ImageName::parse(&spec.task.container.image).ok().map(|name| name.registry)
        };
        if registry(self) == registry(current) {
            spec.task.container.registry_auth.clone_from(&current.task.container.registry_auth);
        }
        spec
    }

    /// `true` if the specs differ at most in settings that don't create a version.
    #[must_use]
    pub fn is_same_version(&self, other: &Self) -> bool {
        let mut same = self.restored_over(other);
        same.task.absent = other.task.absent;
        same == *other
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RedactedString;

    fn spec(image: &str, login: &str) -> ServiceSpec {
        let mut spec = ServiceSpec::default();
        spec.task.container.image = image.into();
        spec.task.container.registry_auth = RedactedString(login.into());
        spec
    }

    #[test]
    fn scaling_restarting_stopping_and_a_new_login_keep_the_version() {
        let old = spec("web:1", "expired");
        let mut new = spec("web:1", "fresh");
        new.mode = ServiceMode::Replicated(7);
        new.task.force_update = 3;
        new.labels.insert(labels::STOPPED.into(), "true".into());
        assert!(old.is_same_version(&new) && new.is_same_version(&old));
        new.labels.insert("tier".into(), "front".into());
        assert!(!old.is_same_version(&new));
    }

    #[test]
    fn a_rollback_sends_no_credentials_to_another_registry() {
        let login = |old: &str| {
            let restored = spec(old, "old").restored_over(&spec("a.example/web:2", "new"));
            restored.task.container.registry_auth.0
        };
        assert_eq!(login("a.example/web:1"), "new");
        assert_eq!(login("b.example/web:1"), "old");
    }
}
