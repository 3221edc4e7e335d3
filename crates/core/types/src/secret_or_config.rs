//! Secrets and configs: small files that the cluster stores for its services.
//!
//! They differ only in their size limit and in who may read them. The content is never logged, and
//! the API never returns a secret's content. A secret with a driver has no stored content at all.

use std::fmt::{Debug, Formatter};

use base::Id;

use crate::{Fault, Labels, ObjectMeta, SecretOrConfigId, TaskId};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SecretOrConfigKind {
    Secret = 1,
    Config = 2,
}

impl SecretOrConfigKind {
    /// Docker's name for it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Secret => "secret",
            Self::Config => "config",
        }
    }
}

/// A secret or a config.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SecretOrConfig {
    pub id: SecretOrConfigId,
    pub kind: SecretOrConfigKind,
    pub meta: ObjectMeta,
    pub spec: SecretOrConfigSpec,
    /// Raft index of the last change of its content; zero: not known, from managers below level 3.
    pub content_version: u64,
    /// How often its content has changed since the cluster began to keep version histories.
    pub content_changes: u64,
}

impl SecretOrConfig {
    /// The number of its content, counted from 1.
    #[must_use]
    pub const fn revision(&self) -> u64 {
        self.content_changes + 1
    }

    #[must_use]
    pub fn has_same_content(&self, other: &Self) -> bool {
        self.spec.content == other.spec.content && self.spec.template == other.spec.template
    }

    /// The content has not changed since this Raft index.
    #[must_use]
    pub fn content_since(&self) -> u64 {
        match self.content_version {
            0 => self.meta.spec_version,
            version => version,
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SecretOrConfigSpec {
    pub name: String,
    pub labels: Labels,
    pub content: SensitiveBytes,
    /// `golang`: the content is a template, filled in for each task. Empty: it is taken as it is.
    pub template: String,
    /// If set, `content` is empty, and the leader fetches a value for each task.
    pub driver: Option<SecretDriver>,
}

impl SecretOrConfigSpec {
    #[must_use]
    pub fn driver_name(&self) -> Option<&str> {
        self.driver.as_ref().map(|driver| driver.name.as_str())
    }

    /// Returns the content for a reader other than a task, such as the proxy or a backup.
    ///
    /// # Errors
    /// Fails for a secret with a driver. The message starts with the secret's name.
    pub fn stored_content(&self) -> Result<&[u8], String> {
        let Some(driver) = self.driver_name() else { return Ok(&self.content.0) };
        Err(format!(
            "secret {} comes from the driver {driver}, so only tasks can use it: use a secret \
             without a driver",
            self.name
        ))
    }

    /// Rejects an update that adds, replaces or removes the driver.
    pub fn check_same_driver(&self, new: &Self) -> Result<(), Fault> {
        if self.driver_name() == new.driver_name() {
            return Ok(());
        }

        let message = format!("cannot add, change or remove the driver of {}", self.name);
        Err(Fault::invalid("--driver", message).hint("create a secret with another name"))
    }
}

/// The plugin that provides a secret's values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SecretDriver {
    pub name: String,
    /// As in Swarm, these are stored and shown, but the protocol doesn't pass them to the plugin.
    pub options: Labels,
}

impl SecretOrConfigId {
    /// Returns the ID under which a node receives this secret's value for one task. The leader and
    /// the node both derive it, so the formula is part of their protocol.
    #[must_use]
    pub fn for_task(self, task: TaskId) -> Self {
        // The multiplication spreads similar task IDs apart, so that no two pairs share a result.
        let spread = task.0.as_u128().wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835);
        Id::from_u128(self.0.as_u128() ^ spread).map_or(Self::MAX, Self)
    }
}

/// Bytes that are never printed, and are zeroed when dropped.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct SensitiveBytes(pub Vec<u8>);

impl Debug for SensitiveBytes {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

impl Drop for SensitiveBytes {
    fn drop(&mut self) {
        self.0.fill(0);
        // Keeps the compiler from optimizing away the zeroing.
        std::hint::black_box(&self.0);
    }
}
