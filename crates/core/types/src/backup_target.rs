//! Backup targets that an administrator defines, and that stacks use by name.
//!
//! Each stack gets a repository of its own below the target, so it never sees another's backups.

use std::collections::BTreeSet;

use crate::volume_policy::{BACKUP, BACKUP_SECRET, is_bucket};
use crate::{Fault, Labels, Volume};

/// How `shoal.backup` names a target, as in `target://offsite`.
pub const SCHEME: &str = "target://";
/// In a volume's record, the target and the stack that `shoal.backup` was resolved from, as in
/// `offsite/shop`. It is never copied from a mount or from a node.
const ORIGIN: &str = "shoal.backup-origin";
/// The directory for services outside any stack. No stack's name starts like this.
const NO_STACK: &str = "_services";

/// A location for backups, and the stacks that may use it. It is stored from format level 8 on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NamedBackupTarget {
    pub name: String,
    /// An absolute path, or `s3://bucket/prefix`.
    pub location: String,
    /// The name of the secret with the S3 credentials, or empty.
    pub secret: String,
    /// The names and patterns of the stacks that may use it.
    pub stacks: BTreeSet<String>,
}

/// Returns the name of the target that a volume's labels ask for, if they use a named one.
#[must_use]
pub fn requested_by(labels: &Labels) -> Option<&str> {
    labels.get(BACKUP)?.strip_prefix(SCHEME)
}

impl NamedBackupTarget {
    /// # Errors
    /// Names the option that is wrong.
    pub fn validate(&self) -> Result<(), Fault> {
        crate::stack::check_name("NAME", &self.name)?;
        crate::stack::check_patterns("--stack", &self.stacks)?;
        match (is_bucket("LOCATION", &self.location)?, self.secret.is_empty()) {
            (true, true) => {
                Err(Fault::invalid("--secret", "specify the secret with the S3 credentials"))
            }
            (false, false) => Err(Fault::invalid("--secret", "only applies to s3://BUCKET/PREFIX")),
            _ => Ok(()),
        }
    }

    /// Services outside any stack are an administrator's, and may use every target.
    #[must_use]
    pub fn admits(&self, stack: Option<&str>) -> bool {
        stack.is_none_or(|stack| crate::stack::covers(&self.stacks, stack))
    }

    /// Replaces the target's name in the labels for a volume's record with the stack's repository.
    pub fn resolve(&self, stack: Option<&str>, labels: &mut Labels) {
        let stack = stack.unwrap_or(NO_STACK);
        labels.insert(BACKUP.into(), format!("{}/{stack}", self.location.trim_end_matches('/')));
        labels.insert(ORIGIN.into(), format!("{}/{stack}", self.name));
        if !self.secret.is_empty() {
            labels.insert(BACKUP_SECRET.into(), self.secret.clone());
        }
    }
}

impl Volume {
    /// The named target that its backups go to, and the stack that they belong to.
    #[must_use]
    pub fn backup_origin(&self) -> Option<(&str, Option<&str>)> {
        let (target, stack) = self.labels.get(ORIGIN)?.split_once('/')?;
        Some((target, Some(stack).filter(|stack| *stack != NO_STACK)))
    }
}
