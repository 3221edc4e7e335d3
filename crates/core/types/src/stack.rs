//! What the cluster stores about a stack besides its objects: the files and inputs that it was
//! deployed from, its history, and when it expires.

mod history;
mod run;
mod variable_fields;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base::{Millis, Timestamp};
use serde::{Deserialize, Serialize};

pub use self::history::{
    DeployEntry, DeployResult, DeployedService, HISTORY_ENTRIES_MAX, Release, ServiceMark,
};
pub use self::run::{DeployOutcome, DeployRun, DeployState};
pub use self::variable_fields::{VariableField, hide_variable_fields};
use crate::{Fault, NodeId, RedactedString};

pub const RECORDS_MAX: usize = 10_000;
/// The limit for the source and the inputs of one deploy.
pub const SOURCE_BYTES_MAX: usize = 256 * 1024;
/// The limit for the latest deploys of all stacks together. Their earlier ones get as much again.
pub const ALL_SOURCES_BYTES_MAX: usize = 64 * 1024 * 1024;
const GRACE_MAX: Millis = Millis::from_secs(600);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StackRecord {
    pub name: String,
    /// The Raft index of the last change. A write names the version that it replaces, or 0.
    pub version: u64,
    /// A deploy that has begun, but has neither changed anything nor finished.
    pub pending: Option<StackDeploy>,
    pub current: Option<StackDeploy>,
    /// The deploy that a rollback returns to.
    pub previous: Option<StackDeploy>,
    /// The rest of the history, oldest first.
    pub earlier: Vec<StackDeploy>,
    /// Something other than the latest deploy has changed the stack since that began.
    pub is_modified: bool,
    pub expiry: Option<StackExpiry>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StackDeploy {
    /// The ID that its requests carry.
    pub id: String,
    /// Who has sent the source and the inputs.
    pub caller: String,
    pub source: Arc<StackSource>,
    /// `None` if they were too large, or if an older release has made the deploy.
    pub inputs: Option<Arc<StackInputs>>,
    /// It has succeeded, or was accepted with `--detach`.
    pub is_finished: bool,
    /// `None` if an older release has stored the deploy.
    pub entry: Option<Arc<DeployEntry>>,
}

/// The values that a deploy's files used, which let the dashboard deploy an edit of those files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackInputs {
    pub variables: BTreeMap<String, RedactedString>,
    /// The contents of env and label files, named like a [`SourceFile`].
    pub files: BTreeMap<String, RedactedString>,
    /// Where the variables have gone. `None` if an older release has made the deploy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fields: Option<Vec<VariableField>>,
}

/// A stack's Compose files as they were written, and the names of their other inputs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackSource {
    /// In the order of the command line. Empty if they were too large to store.
    pub files: Vec<SourceFile>,
    /// The project's directory on the client.
    pub directory: String,
    /// The names of the variables that got a value from the environment.
    pub variables: Vec<String>,
    /// The names of the services' env and label files that existed.
    pub env_files: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SourceFile {
    /// Relative to the project's directory if it is inside it. Any deployer can choose this name,
    /// so it isn't safe to write to.
    pub name: String,
    pub content: RedactedString,
    /// It was read through `include` or `extends`.
    pub is_included: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StackExpiry {
    pub at: Timestamp,
    pub lifetime: Millis,
    pub removes_volumes: bool,
    /// The cluster's epoch when the expiry was requested.
    pub epoch: u64,
    /// The stacks of the token that requested it, or none for an administrator. The expiry only
    /// removes what this token could have removed.
    pub token_stacks: BTreeSet<String>,
    /// Set in the change that removes the services.
    pub removal: Option<StackRemoval>,
    /// Volumes that were created before this time are kept.
    pub volumes_since: Timestamp,
    /// Set if the current deploy has replaced the expiry.
    pub before: Option<ExpiryTerms>,
}

/// The values of `--expires` and `--expire-volumes`. A lifetime of zero means never.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExpiryTerms {
    pub lifetime: Millis,
    pub removes_volumes: bool,
}

/// The volumes to delete and the nodes that may have them, which the services can no longer tell.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StackRemoval {
    pub volumes: BTreeSet<String>,
    pub nodes: BTreeSet<NodeId>,
}

/// The bounds on a token's stacks. The amounts are for all of them together, and zero means no
/// limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackQuota {
    pub tasks: u64,
    pub memory_bytes: u64,
    pub cpu_nanos: u64,
    /// Every service must give its containers user namespaces.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub requires_userns: bool,
}

impl StackQuota {
    /// `true` if it limits tasks, memory or CPU.
    #[must_use]
    pub fn has_caps(&self) -> bool {
        self.tasks > 0 || self.memory_bytes > 0 || self.cpu_nanos > 0
    }

    #[must_use]
    pub fn is_set(&self) -> bool {
        *self != Self::default()
    }
}

impl StackRecord {
    /// The deploys whose files `stack config` can print, the latest first.
    pub fn deploys(&self) -> impl Iterator<Item = &StackDeploy> {
        [&self.pending, &self.current, &self.previous].into_iter().flatten()
    }

    /// The deploys of the history, and the pending one.
    pub fn all_deploys(&self) -> impl Iterator<Item = &StackDeploy> {
        self.deploys().chain(&self.earlier)
    }

    /// The fields that any of these deploys has taken from a variable, the latest first.
    pub fn variable_fields(&self) -> impl Iterator<Item = &VariableField> {
        self.all_deploys().filter_map(|deploy| deploy.inputs.as_ref()?.fields.as_ref()).flatten()
    }

    #[must_use]
    pub fn is_latest(&self, deploy: &str) -> bool {
        self.deploys().next().is_some_and(|latest| latest.id == deploy)
    }

    /// Records that the pending deploy has changed something.
    pub fn apply_pending(&mut self) {
        let Some(pending) = self.pending.take() else { return };
        if let Some(expiry) = &mut self.expiry {
            expiry.before = None;
        }

        let Some(replaced) = self.current.replace(pending) else { return };
        // A rollback skips versions that have failed.
        let retired = match replaced.is_finished {
            true => self.previous.replace(replaced),
            false => Some(replaced),
        };
        self.retire(retired);
    }

    /// Records that the latest deploy has succeeded.
    pub fn finish(&mut self) {
        if let Some(mut pending) = self.pending.take() {
            let replaced = self.current.take();
            if let Some(current) = &replaced {
                // It changed nothing, so a rollback still undoes the deploy before it.
                pending.id.clone_from(&current.id);
                // A pipeline that deploys the same files again must not fill the history.
                if let Some(entry) = current.entry_confirmed_by(&pending) {
                    pending.entry = Some(Arc::new(entry));
                }
            }
            self.current = Some(pending);
            self.retire(replaced);
        }
        if let Some(current) = &mut self.current {
            current.is_finished = true;
        }
    }

    /// Starts the lifetime again, and applies the terms only as far as they remove less, or later.
    pub fn relax_expiry(&mut self, terms: Option<ExpiryTerms>, now: Timestamp) {
        self.expiry.take_if(|_| terms.is_some_and(|it| it.lifetime == Millis::ZERO));
        let Some(expiry) = &mut self.expiry else { return };
        if let Some(terms) = terms {
            expiry.lifetime = expiry.lifetime.max(terms.lifetime);
            expiry.removes_volumes &= terms.removes_volumes;
        }
        expiry.at = expiry.at.max(now + expiry.lifetime);
    }

    /// Sets the expiry of a successful deploy, and remembers the old terms for a rollback.
    pub fn replace_expiry(&mut self, mut new: StackExpiry) {
        let old = self.expiry.take().unwrap_or_default();
        // A token keeps the volumes of its own preview, but doesn't take over anyone else's.
        if old.token_stacks == new.token_stacks && old.volumes_since > Timestamp::ZERO {
            new.volumes_since = new.volumes_since.min(old.volumes_since);
        }

        let terms = ExpiryTerms { lifetime: old.lifetime, removes_volumes: old.removes_volumes };
        let mut before = old.before.unwrap_or(terms);
        before.removes_volumes &= old.volumes_since <= new.volumes_since;
        self.expiry = Some(StackExpiry { before: Some(before), ..new });
    }

    /// Returns to the terms before the current deploy, as far as they remove less, or later.
    pub fn roll_back_expiry(&mut self, now: Timestamp) {
        let Some(expiry) = self.expiry.as_mut().filter(|it| it.removal.is_none()) else { return };
        let before = expiry.before.take();
        self.relax_expiry(before, now);
    }

    /// Records a rollback, which has the source and inputs of the deploy that it returns to.
    pub fn roll_back(&mut self, rollback: StackDeploy) {
        self.pending = None;
        let undone = self.current.replace(StackDeploy { is_finished: true, ..rollback });
        let retired = std::mem::replace(&mut self.previous, undone);
        self.retire(retired);
    }
}

impl StackDeploy {
    /// Roughly the memory that its source and inputs take.
    #[must_use]
    pub fn size(&self) -> usize {
        self.source.size() + self.inputs.as_ref().map_or(0, |inputs| inputs.size())
    }
}

impl StackInputs {
    /// Roughly the memory that they take.
    #[must_use]
    pub fn size(&self) -> usize {
        let pairs = self.variables.iter().chain(&self.files);
        let pairs = pairs.map(|(name, value)| name.len() + value.0.len() + 2 * size_of::<String>());
        pairs.chain(self.fields.iter().flatten().map(VariableField::size)).sum()
    }
}

impl StackSource {
    /// Roughly the memory that it takes, so that empty entries count too.
    #[must_use]
    pub fn size(&self) -> usize {
        let files = self.files.iter().flat_map(|file| [&file.name, &file.content.0]);
        let texts = files.chain(&self.variables).chain(&self.env_files).chain([&self.directory]);
        texts.map(|text| text.len() + size_of::<String>()).sum()
    }
}

impl StackExpiry {
    /// The least time that the stack has left after it is changed, or after a change of leader.
    #[must_use]
    pub fn grace(&self) -> Millis {
        self.lifetime.min(GRACE_MAX)
    }
}

/// Returns `true` if one of these names or patterns, such as `pr-*`, covers the stack.
///
/// `*` never matches `_`, because the objects of a stack `pr-1_db` would look like those of `pr-1`.
#[must_use]
pub fn covers(patterns: &BTreeSet<String>, stack: &str) -> bool {
    let is_plain = |rest: &str| {
        !rest.is_empty() && rest.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    patterns.iter().any(|pattern| match pattern.strip_suffix('*') {
        Some(prefix) => stack.strip_prefix(prefix).is_some_and(is_plain),
        None => pattern == stack,
    })
}

/// Checks the name of a token or a backup target.
///
/// # Errors
/// States the rule.
pub fn check_name(field: &str, name: &str) -> Result<(), Fault> {
    let rule = "use at most 64 letters, digits and -_., starting with a letter or digit";
    if is_plain_name(name) { Ok(()) } else { Err(Fault::invalid(field, rule)) }
}

/// Checks a list for [`covers`].
///
/// # Errors
/// States the rule.
pub fn check_patterns(field: &str, patterns: &BTreeSet<String>) -> Result<(), Fault> {
    if !patterns.iter().all(|it| is_plain_name(it.strip_suffix('*').unwrap_or(it))) {
        let rule = "use a stack's name, or the start of a name and *, such as pr-*";
        return Err(Fault::invalid(field, rule));
    }
    // A caller's stacks travel with every forwarded request, in a header.
    match patterns.len() {
        0..=50 => Ok(()),
        _ => Err(Fault::invalid(field, "use at most 50 stacks")),
    }
}

fn is_plain_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.len() <= 64
        && name.bytes().all(is_allowed)
}

/// A stack that has had a service with named volumes removed. Those volumes remain on the nodes, so
/// their names stay reserved for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemovedStack {
    pub name: String,
    pub at: Timestamp,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_covers_no_name_that_could_be_part_of_another_stack() {
        let patterns = ["pr-*".to_owned(), "shop".to_owned()].into();
        for stack in ["pr-1", "pr-fix-2", "shop"] {
            assert!(covers(&patterns, stack), "{stack}");
        }
        for stack in ["pr-", "pr-*", "prod", "pr-1_db", "xpr-1", "shop2", ""] {
            assert!(!covers(&patterns, stack), "{stack}");
        }
    }

    #[test]
    fn a_rollback_skips_deploys_that_failed_or_changed_nothing() {
        let mut record = StackRecord::default();
        for name in ["good", "failed", "new", "unchanged"] {
            let deploy = StackDeploy { id: name.into(), caller: name.into(), ..Default::default() };
            record.pending = Some(deploy);
            if name != "unchanged" {
                record.apply_pending();
            }
            if name != "failed" {
                record.finish();
            }
        }
        assert!(record.is_latest("new"));

        record.roll_back(StackDeploy { id: "undo".into(), ..record.previous.clone().unwrap() });
        assert!(record.deploys().map(|it| it.caller.as_str()).eq(["good", "unchanged"]));
    }

    #[test]
    fn an_unfinished_deploy_or_a_rollback_never_removes_more() {
        let harsh = Some(ExpiryTerms { lifetime: Millis(1), removes_volumes: true });
        let long = StackExpiry { at: Timestamp(9), lifetime: Millis(9), ..Default::default() };
        let short =
            StackExpiry { lifetime: Millis(1), removes_volumes: true, ..Default::default() };
        for expiry in [None, Some(long.clone())] {
            let mut record = StackRecord { expiry: expiry.clone(), ..Default::default() };
            record.relax_expiry(harsh, Timestamp::ZERO);
            assert_eq!(record.expiry, expiry);

            record.replace_expiry(short.clone());
            record.roll_back_expiry(Timestamp::ZERO);
            assert_eq!(record.expiry, expiry);
        }

        let mut record = StackRecord { expiry: Some(short), ..Default::default() };
        record.replace_expiry(long.clone());
        record.roll_back_expiry(Timestamp::ZERO);
        assert_eq!(record.expiry, Some(long));
    }

    #[test]
    fn a_token_only_expires_volumes_since_its_own_first_expiry() {
        let mut record = StackRecord { expiry: Some(StackExpiry::default()), ..Default::default() };
        for (pattern, now, since) in [("pr-*", 5, 5), ("pr-*", 6, 5), ("p*", 7, 7)] {
            record.replace_expiry(StackExpiry {
                token_stacks: [pattern.to_owned()].into(),
                volumes_since: Timestamp(now),
                ..Default::default()
            });
            assert_eq!(record.expiry.as_ref().unwrap().volumes_since, Timestamp(since));
        }
    }
}
