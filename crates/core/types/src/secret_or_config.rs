//! Secrets and configs: small files that the cluster stores for its services.
//!
//! They differ only in their size limit and in who may read them. The content is never logged, and
//! the API never returns a secret's content.

use std::fmt::{Debug, Formatter};

use crate::{Labels, ObjectMeta, SecretOrConfigId};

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
