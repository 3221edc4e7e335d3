//! The records of the audit trail, as managers store them and as the API returns them.

use base::{Millis, Timestamp};
use serde::{Deserialize, Serialize};

use crate::ClusterSpec;
use crate::labels::AUDIT_RETENTION;

pub const RETENTION_DEFAULT: Millis = Millis::from_secs(90 * 86_400);
/// Longer text from a request is cut.
const TEXT_BYTES_MAX: usize = 500;

/// Each class has its own share of the disk, so that none can push out another.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum AuditClass {
    /// A change of the cluster's state.
    #[default]
    Change,
    /// A request that changes no such state, as `exec` or a read of a stored value does.
    Access,
    Refusal,
}

/// It never has a secret, a variable's value or a command's arguments.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AuditRecord {
    /// All managers give one change the same ID and time.
    #[serde(rename = "ID")]
    pub id: String,
    pub time: Timestamp,
    pub class: AuditClass,
    pub caller: String,
    /// The address from which a token was used.
    pub client: String,
    pub action: String,
    /// The type of the object, such as `service`.
    pub r#type: String,
    pub object: String,
    pub stack: String,
    pub detail: String,
}

/// The records that a reader wants. An empty text matches all.
#[derive(Clone, Debug)]
pub struct AuditFilter {
    pub since: Timestamp,
    pub until: Timestamp,
    /// A part of the caller's name.
    pub caller: String,
    pub stack: String,
    pub object: String,
}

impl AuditClass {
    pub const ALL: [Self; 3] = [Self::Change, Self::Access, Self::Refusal];

    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Change => "change",
            Self::Access => "access",
            Self::Refusal => "refusal",
        }
    }
}

impl AuditRecord {
    #[must_use]
    pub fn bounded(mut self) -> Self {
        for text in [&mut self.action, &mut self.object, &mut self.stack, &mut self.detail] {
            text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
        }
        self
    }
}

impl AuditFilter {
    /// A service's name also matches its containers, such as `shop_web.1.ID`.
    #[must_use]
    pub fn matches(&self, record: &AuditRecord) -> bool {
        let rest = record.object.strip_prefix(&self.object);
        let is_container = |rest: &str| record.r#type == "container" && rest.starts_with('.');
        (self.since..=self.until).contains(&record.time)
            && record.caller.contains(&self.caller)
            && (self.stack.is_empty() || record.stack == self.stack)
            && (self.object.is_empty() || rest.is_some_and(|it| it.is_empty() || is_container(it)))
    }
}

impl ClusterSpec {
    #[must_use]
    pub fn audit_retention(&self) -> Millis {
        let stated = self.labels.get(AUDIT_RETENTION).and_then(|text| parse_retention(text).ok());
        stated.unwrap_or(RETENTION_DEFAULT)
    }
}

/// A typing error such as `9m` must not delete the trail.
///
/// # Errors
/// States the rule.
pub fn parse_retention(text: &str) -> Result<Millis, String> {
    let retention = crate::parse_duration(text)?;
    match retention >= Millis::from_secs(86_400) {
        true => Ok(retention),
        false => Err("use at least 1d".to_owned()),
    }
}
