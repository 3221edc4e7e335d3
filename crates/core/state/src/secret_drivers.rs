//! Finds the secrets whose values come from a driver, and rejects the uses that they don't support.

use std::sync::Arc;

use types::volume_policy::BACKUP_SECRET;
use types::{Fault, FileReference, SecretOrConfig, ServiceSpec, TaskSpec};

use crate::Snapshot;

impl Snapshot {
    /// Returns the task's secrets that have a driver.
    pub fn driver_secrets<'a>(
        &'a self,
        spec: &'a TaskSpec,
    ) -> impl Iterator<Item = (&'a FileReference, &'a Arc<SecretOrConfig>)> {
        let secrets = spec.container.secrets.iter();
        let found = secrets.filter_map(|file| Some((file, self.content(file.id)?)));
        found.filter(|(_, secret)| secret.spec.driver.is_some())
    }

    #[must_use]
    pub fn uses_secret_drivers(&self, spec: &TaskSpec) -> bool {
        self.driver_secrets(spec).next().is_some()
    }

    pub(crate) fn check_driver_secrets(&self, spec: &ServiceSpec) -> Result<(), Fault> {
        let container = &spec.task.container;
        let mounts = container.mounts.iter();
        let of_backups = mounts.filter_map(|mount| mount.volume_labels().get(BACKUP_SECRET));
        for secret in of_backups.filter_map(|name| self.secret_for(spec, name)) {
            secret.spec.stored_content().map_err(|it| Fault::invalid(BACKUP_SECRET, it))?;
        }

        if !self.uses_secret_drivers(&spec.task) {
            return Ok(());
        }
        for file in container.files().filter(|file| file.in_place) {
            let Some(object) = self.content(file.id) else { continue };
            let reason = match (&object.spec.driver, object.spec.template.is_empty()) {
                (Some(_), _) => "its driver is only called when a task starts",
                // A node doesn't keep the values, so it could not expand the template again.
                (None, false) => "it is a template, and the service has a secret with a driver",
                (None, true) => continue,
            };

            let kind = object.kind.name();
            let message = format!("{kind} {} cannot be updated in place: {reason}", file.name);
            return Err(Fault::invalid(format!("--{kind}"), message).hint("remove `in-place`"));
        }
        Ok(())
    }
}
