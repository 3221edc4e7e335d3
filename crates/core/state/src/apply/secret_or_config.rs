//! Applies changes to secrets and configs.
//!
//! Every secret or config that a service refers to exists, under the name that the service uses.

use std::sync::Arc;

use types::{
    ErrorCode, Fault, FileReference, SecretOrConfig, SecretOrConfigId, SecretOrConfigKind,
    SecretOrConfigSpec, Service, ServiceId, ServiceSpec, limits,
};

use crate::apply::{EntryStamp, check_version, new_meta, touch};
use crate::{ApplyError, Change, Snapshot, StateEvent};

impl Snapshot {
    pub(crate) fn apply_secret_or_config_change(
        &mut self,
        stamp: EntryStamp,
        change: &Change,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        match change {
            Change::CreateSecretOrConfig { id, kind, spec } => {
                self.create_secret_or_config(stamp, *id, *kind, spec, events)
            }
            Change::UpdateSecretOrConfig { id, expect, spec } => {
                self.update_secret_or_config(stamp, *id, *expect, spec, events)
            }
            Change::RemoveSecretOrConfig(id) => self.remove_secret_or_config(*id, events),
            _ => Ok(()),
        }
    }

    fn create_secret_or_config(
        &mut self,
        stamp: EntryStamp,
        id: SecretOrConfigId,
        kind: SecretOrConfigKind,
        spec: &Arc<SecretOrConfigSpec>,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        types::validate_secret_or_config(kind, spec, self.format_level())
            .map_err(ApplyError::Invalid)?;
        self.check_total_size(spec.content.0.len())?;
        let name: Arc<str> = spec.name.as_str().into();
        if self.data.contains_key(&id) || self.data_names.contains_key(&(kind, Arc::clone(&name))) {
            let word = kind.name();
            let message = format!(
                "name conflicts with an existing object: {word} {} already exists",
                spec.name
            );
            return Err(conflict("Name", message));
        }
        self.data_names.insert((kind, name), id);
        let content_version = if self.format_level() < 3 { 0 } else { stamp.index };
        let meta = new_meta(stamp);
        let spec = (**spec).clone();
        let object = SecretOrConfig { id, kind, meta, spec, content_version };
        self.data.insert(id, Arc::new(object));
        events.push(StateEvent::SecretOrConfig(id));
        Ok(())
    }

    fn check_total_size(&self, bytes: usize) -> Result<(), ApplyError> {
        if self.data.len() >= limits::SECRETS_AND_CONFIGS_MAX {
            let what = "secrets and configs";
            let max = limits::SECRETS_AND_CONFIGS_MAX;
            return Err(ApplyError::Full { what, max });
        }
        let all: usize = self.data.values().map(|object| object.spec.content.0.len()).sum();
        if all + bytes > limits::SECRET_AND_CONFIG_BYTES_MAX {
            let what = "bytes of secrets and configs";
            let max = limits::SECRET_AND_CONFIG_BYTES_MAX;
            return Err(ApplyError::Full { what, max });
        }
        Ok(())
    }

    /// New labels affect no service. New content reaches every service that uses it.
    fn update_secret_or_config(
        &mut self,
        stamp: EntryStamp,
        id: SecretOrConfigId,
        expect: u64,
        spec: &Arc<SecretOrConfigSpec>,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let old = Arc::clone(self.data.get(&id).ok_or_else(|| missing(id))?);
        let word = old.kind.name();
        types::validate_secret_or_config(old.kind, spec, self.format_level())
            .map_err(ApplyError::Invalid)?;
        let what = format!("{word} {}", old.spec.name);
        check_version(&what, Some(old.meta.spec_version), expect)?;
        if old.spec.name != spec.name {
            let message = format!("renaming a {word} is not supported");
            return Err(ApplyError::Invalid(Fault::invalid("Name", message)));
        }
        self.check_total_size(spec.content.0.len())?;
        let is_new = (&old.spec.content, &old.spec.template) != (&spec.content, &spec.template);
        let content_version = match self.format_level() {
            ..3 => 0,
            _ if is_new => stamp.index,
            _ => old.content_since(),
        };
        let mut object =
            SecretOrConfig { spec: (**spec).clone(), content_version, ..(*old).clone() };
        touch(&mut object.meta, stamp);
        object.meta.spec_version = stamp.index;
        self.data.insert(id, Arc::new(object));
        events.push(StateEvent::SecretOrConfig(id));
        if is_new {
            self.restart_dependent_services(stamp, id, events)?;
        }
        Ok(())
    }

    /// Replaces the tasks that can't receive new content in place.
    fn restart_dependent_services(
        &mut self,
        stamp: EntryStamp,
        id: SecretOrConfigId,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let restarts = |file: &&FileReference| file.id == id && !file.in_place;
        let users: Vec<(ServiceId, u64, Arc<ServiceSpec>)> = self
            .services
            .values()
            .filter(|service| service.spec.task.container.files().any(|file| restarts(&file)))
            .map(|service| (service.id, service.revision, Arc::clone(&service.spec)))
            .collect();
        for (service, revision, spec) in users {
            self.add_revision(service, stamp.index, &spec);
            self.with_service(stamp, service, events, |service| {
                service.revision = stamp.index;
                service.update = None;
            })?;
            self.release_revision((service, revision));
        }
        Ok(())
    }

    fn remove_secret_or_config(
        &mut self,
        id: SecretOrConfigId,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let object = Arc::clone(self.data.get(&id).ok_or_else(|| missing(id))?);
        let word = object.kind.name();
        let name = &object.spec.name;
        let users: Vec<&str> =
            self.services_using(id).map(|service| service.spec.name.as_str()).collect();
        if !users.is_empty() {
            let plural = if users.len() == 1 { "service" } else { "services" };
            let users = users.join(", ");
            let message = format!("{word} '{name}' is in use by the following {plural}: {users}");
            return Err(ApplyError::Invalid(Fault::new(ErrorCode::Invalid, message)));
        }
        self.data.remove(&id);
        self.data_names.remove(&(object.kind, name.as_str().into()));
        events.push(StateEvent::SecretOrConfig(id));
        Ok(())
    }

    fn services_using(&self, id: SecretOrConfigId) -> impl Iterator<Item = &Arc<Service>> {
        self.services
            .values()
            .filter(move |service| service.spec.task.container.files().any(|file| file.id == id))
    }

    /// Rejects a service that refers to a missing secret or config.
    pub(crate) fn check_file_references(&self, spec: &ServiceSpec) -> Result<(), ApplyError> {
        let container = &spec.task.container;
        let secrets = container.secrets.iter().map(|file| (SecretOrConfigKind::Secret, file));
        let configs = container.configs.iter().map(|file| (SecretOrConfigKind::Config, file));
        for (kind, file) in secrets.chain(configs) {
            let found = self.data.get(&file.id).filter(|object| object.kind == kind);
            if found.is_none_or(|object| object.spec.name != file.name) {
                let message = format!("{} not found: {}", kind.name(), file.name);
                return Err(ApplyError::Invalid(Fault::new(ErrorCode::Invalid, message)));
            }
        }
        Ok(())
    }
}

fn missing(id: SecretOrConfigId) -> ApplyError {
    ApplyError::Missing { what: format!("secret or config {id}") }
}

fn conflict(field: &str, message: String) -> ApplyError {
    let fault = Fault { field: field.into(), ..Fault::new(ErrorCode::Conflict, message) };
    ApplyError::Invalid(fault)
}
