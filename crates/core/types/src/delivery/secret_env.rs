//! Environment variables whose values come from secrets.
//!
//! They are container labels, so Docker's clients preserve them, nodes receive them with the task,
//! and a change replaces the tasks.

use crate::labels::SECRET_ENV_PREFIX;
use crate::{ContainerSpec, Fault, FileReference, ServiceSpec};

impl ContainerSpec {
    /// Returns each variable's name and its secret. Invalid labels are skipped.
    pub fn secret_env(&self) -> impl Iterator<Item = (&str, &FileReference)> {
        self.labels.iter().filter_map(|(label, secret)| {
            let name = label.strip_prefix(SECRET_ENV_PREFIX)?;
            Some((name, self.secret_for_variable(name, secret).ok()?))
        })
    }

    fn secret_for_variable(&self, name: &str, secret: &str) -> Result<&FileReference, String> {
        let is_name = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
            && name.bytes().next().is_some_and(|first| !first.is_ascii_digit());
        if !is_name {
            return Err(format!("`{name}`: use letters, digits and _, and no digit at the start"));
        }
        if self.env.iter().any(|entry| entry.split('=').next() == Some(name)) {
            return Err(format!("{name} is also set with --env: remove one of them"));
        }

        // A stack prefixes the names of its secrets, but not their targets.
        let by_name = self.secrets.iter().find(|file| file.name == secret);
        match by_name.or_else(|| self.secrets.iter().find(|file| file.target == secret)) {
            None => Err(format!("the service has no secret `{secret}`: add it with --secret")),
            Some(file) if file.in_place => Err(format!(
                "a variable cannot change in a running task: don't update `{secret}` in place"
            )),
            Some(file) => Ok(file),
        }
    }
}

impl ServiceSpec {
    pub(super) fn secret_env_faults(&self) -> Vec<Fault> {
        let misplaced = self.labels.keys().filter(|label| label.starts_with(SECRET_ENV_PREFIX));
        let advice = "is a container label: use --container-label, or `labels` outside `deploy`";
        let misplaced = misplaced.map(|label| Fault::invalid(label.as_str(), advice));

        let container = &self.task.container;
        let invalid = container.labels.iter().filter_map(|(label, secret)| {
            let variable = label.strip_prefix(SECRET_ENV_PREFIX)?;
            let message = container.secret_for_variable(variable, secret).err()?;
            Some(Fault::invalid(label.as_str(), message))
        });
        misplaced.chain(invalid).collect()
    }
}
