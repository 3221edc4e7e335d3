//! Stores and removes named backup targets, and checks the services that begin to use one.

use std::collections::BTreeSet;
use std::sync::Arc;

use state::{Change, Snapshot};
use types::backup_target::{NamedBackupTarget, requested_by};
use types::volume_policy::BACKUP;
use types::{
    ErrorCode, Fault, Feature, Record, RecordKind, SecretOrConfigKind, ServiceSpec, labels,
};

use super::ClusterRequest;

impl ClusterRequest {
    /// Creates the target, or replaces the one with its name. Returns warnings.
    pub async fn set_backup_target(&self, target: NamedBackupTarget) -> Result<Vec<String>, Fault> {
        if !self.view.supports(Feature::TeamAccess) {
            let message = "named backup targets need all managers to be upgraded";
            let fault = Fault::new(ErrorCode::FailedPrecondition, message);
            return Err(fault.hint("run `shoal swarm upgrade` first"));
        }
        target.validate()?;
        if !target.secret.is_empty() {
            check_credentials(&self.view, &target.secret)?;
        }
        let warnings = replacement_warnings(&self.view, &target);
        self.write(vec![Change::SetRecord(Arc::new(Record::BackupTarget(target)))]).await?;
        Ok(warnings)
    }

    pub async fn remove_backup_target(&self, name: &str) -> Result<(), Fault> {
        if self.view.backup_target(name).is_none() {
            return Err(Fault::new(ErrorCode::NotFound, format!("backup target {name} not found")));
        }
        let mut services = self.view.services();
        if let Some(user) = services.find(|it| targets_of(&it.spec).any(|it| it == name)) {
            let message = format!("backup target {name} is in use by service {}", user.spec.name);
            let hint = format!("change its label {BACKUP} first");
            return Err(Fault::new(ErrorCode::FailedPrecondition, message).hint(hint));
        }
        self.write(vec![Change::RemoveRecord((RecordKind::BackupTarget, name.to_owned()))]).await
    }
}

fn replacement_warnings(view: &Snapshot, new: &NamedBackupTarget) -> Vec<String> {
    let Some(old) = view.backup_target(&new.name) else { return Vec::new() };
    let users = view.services().filter(|it| targets_of(&it.spec).any(|name| name == new.name));
    let stacks = BTreeSet::from_iter(users.map(|service| service.spec.stack()));

    let dropped = stacks.iter().filter(|stack| old.admits(**stack) && !new.admits(**stack));
    let mut warnings = Vec::from_iter(dropped.flatten().map(|stack| {
        format!("stack {stack} uses this target, so its team can no longer change those services")
    }));
    if old.location != new.location && !stacks.is_empty() {
        warnings.push(format!(
            "the backups in {} can only be restored if you copy them, or set that location again",
            old.location
        ));
    }
    warnings
}

fn check_credentials(view: &Snapshot, name: &str) -> Result<(), Fault> {
    let invalid = |problem: &str| Fault::invalid("--secret", format!("secret {name} {problem}"));
    let secret = view.secret_or_config_by_name(SecretOrConfigKind::Secret, name);
    let spec = &secret.ok_or_else(|| invalid("doesn't exist: use `shoal secret create`"))?.spec;
    if labels::is_usable_by_a_stack(&spec.labels) {
        return Err(invalid("is shared or belongs to a stack: create a separate one"));
    }
    spec.stored_content().map(drop).map_err(|problem| Fault::invalid("--secret", problem))
}

fn targets_of(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    spec.task.container.mounts.iter().filter_map(|mount| requested_by(mount.volume_labels()))
}

/// Refuses a target that the service doesn't use yet, unless it exists and lists the stack.
pub(super) fn check_new_uses(
    view: &Snapshot,
    spec: &ServiceSpec,
    stored: Option<&ServiceSpec>,
) -> Result<(), Fault> {
    let stored = stored.filter(|stored| stored.stack() == spec.stack());
    let is_new = |name: &&str| stored.is_none_or(|it| targets_of(it).all(|it| it != *name));
    for name in targets_of(spec).filter(is_new) {
        if view.backup_target(name).is_none_or(|target| !target.admits(spec.stack())) {
            let whom = spec.stack().map(|stack| format!(" for stack {stack}")).unwrap_or_default();
            let fault = Fault::invalid(BACKUP, format!("there is no backup target {name}{whom}"));
            let hint = "an administrator can define it with `shoal volume target set`, which needs \
                        --stack for every stack that uses it";
            return Err(fault.hint(hint));
        }
    }
    Ok(())
}
