//! Decides which volumes a stack's team can see, back up and restore.
//!
//! A backup writes to a host's disk or to a bucket. So the deploy role only gets the backups that
//! go to its stack's repository in a named target, for as long as the target lists that stack.

use std::collections::BTreeSet;
use std::sync::Arc;

use state::Snapshot;
use types::backup_target::requested_by;
use types::stack::covers;
use types::volume_policy::{BACKUP_BEFORE, VERIFY_COMMAND};
use types::{Caller, Fault, Mount, Permission, Service, ServiceSpec, Volume, VolumeAction};

use crate::changes::{Checked, Deployer};
use crate::{allows, denied};

/// `true` if the caller may view a service that has the volume, or the stack that has its backups.
#[must_use]
pub fn sees_volume(view: &Snapshot, caller: &Caller, volume: &Volume) -> bool {
    let services = users(view, volume);
    let of_backups = volume.backup_origin().map(|(_, stack)| stack);
    let mut stacks = services.map(|service| service.spec.stack()).chain(of_backups).chain([None]);
    stacks.any(|stack| allows(caller, Permission::View, stack))
}

/// Checks that the caller may list, take and restore the backups of each volume with this name.
///
/// # Errors
/// The same, whether or not another stack has such a volume.
pub fn authorize_backups(view: &Snapshot, caller: &Caller, name: &str) -> Result<(), Fault> {
    if caller.is_admin() {
        return Ok(());
    }
    let deployer = Deployer::new(view, caller)?;
    let mut volumes = view.volumes_named(name).filter(|it| it.policy().backup.is_some()).peekable();
    let checked = match volumes.peek() {
        Some(_) => volumes.try_for_each(|volume| deployer.check_backups(volume)),
        None => Err(not_its_own(name)),
    };
    checked.map_err(|reason| denied(caller, &reason))
}

fn users<'a>(view: &'a Snapshot, volume: &'a Volume) -> impl Iterator<Item = &'a Arc<Service>> {
    volume.services.iter().chain(&volume.unrelated_services).filter_map(|id| view.service(*id))
}

/// These commands run in whichever service has the volume by then, which may be a privileged one.
/// So only an administrator sets them, and the deploy role may keep them.
pub(crate) fn check_commands(old: Option<&ServiceSpec>, spec: &ServiceSpec) -> Checked {
    for label in [BACKUP_BEFORE, VERIFY_COMMAND] {
        let commands = |spec: &ServiceSpec| {
            let mounts = spec.task.container.mounts.iter();
            let command =
                |it: &Mount| Some((it.source.clone(), it.volume_labels().get(label)?.clone()));
            BTreeSet::from_iter(mounts.filter_map(command))
        };
        if !commands(spec).is_subset(&old.map(commands).unwrap_or_default()) {
            return Err(format!("cannot add or change {label}: ask an administrator"));
        }
    }
    Ok(())
}

fn not_its_own(name: &str) -> String {
    format!("has no volume {name} whose backups go to a named target of its stacks")
}

impl Deployer<'_> {
    /// The volume commands store their request in the volume's record.
    pub(crate) fn check_volume_job(&self, new: &Volume) -> Checked {
        let old = self.view.volume(&new.key()).ok_or("cannot create this volume")?;
        self.check_backups(old)?;
        if (&old.labels, old.primary, old.target) != (&new.labels, new.primary, new.target) {
            return Err("cannot make this change".to_owned());
        }

        let Some(job) = &new.job else { return Ok(()) };
        match job.action {
            _ if job.source.is_some() => Err("cannot use --from".to_owned()),
            // A share that isn't mounted would fill the host's own disk.
            _ if job.accepts_repository => Err("cannot use --new-repository".to_owned()),
            VolumeAction::Backup | VolumeAction::Verify => Ok(()),
            VolumeAction::Restore { name: None, .. } => Ok(()),
            VolumeAction::Restore { .. } => Err("cannot use --as".to_owned()),
            VolumeAction::Use { .. } | VolumeAction::Prune => {
                Err("cannot make this change".to_owned())
            }
        }
    }

    fn check_backups(&self, volume: &Volume) -> Checked {
        let origin =
            volume.backup_origin().filter(|(_, it)| it.is_some_and(|it| covers(self.stacks, it)));
        let (target, stack) = origin.ok_or_else(|| not_its_own(&volume.name))?;
        self.check_target(target, stack)?;
        users(self.view, volume).try_for_each(|service| self.check_service(service.id))?;
        self.check_volume_users(&volume.name)
    }

    pub(crate) fn check_targets(&self, spec: &ServiceSpec) -> Checked {
        let mounts = spec.task.container.mounts.iter();
        let mut names = mounts.filter_map(|mount| requested_by(mount.volume_labels()));
        names.try_for_each(|name| self.check_target(name, spec.stack()))
    }

    fn check_target(&self, name: &str, stack: Option<&str>) -> Checked {
        match self.view.backup_target(name).is_some_and(|target| target.admits(stack)) {
            true => Ok(()),
            false => Err(format!(
                "cannot use backup target {name} for stack {}: ask an administrator to run `shoal \
                 volume target set`",
                stack.unwrap_or_default()
            )),
        }
    }
}
