//! Applies changes to secrets and configs.
//!
//! Every secret or config that a service refers to exists, under the name that the service uses.

use std::sync::Arc;

use types::replay::Gate;
use types::{
    ErrorCode, Fault, FileReference, SecretOrConfig, SecretOrConfigId, SecretOrConfigKind,
    SecretOrConfigSpec, Service, ServiceHistory, ServiceSpec, VersionCause, limits,
};

use crate::apply::{ChangeOrigin, EntryStamp, check_version, new_meta, touch};
use crate::history::NewVersion;
use crate::{ApplyError, Snapshot, StateEvent};

impl Snapshot {
    pub(super) fn create_secret_or_config(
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
        let content_version = if !self.follows(Gate::ContentVersions) { 0 } else { stamp.index };
        let meta = new_meta(stamp);
        let spec = (**spec).clone();
        let object = SecretOrConfig { id, kind, meta, spec, content_version, content_changes: 0 };
        self.store_secret_or_config(object);
        events.push(StateEvent::SecretOrConfig(id));
        Ok(())
    }

    pub(crate) fn store_secret_or_config(&mut self, object: SecretOrConfig) {
        let is_import = object.kind == SecretOrConfigKind::Config
            && types::labels::import_progress(&object.spec.labels).is_some();
        match is_import {
            true => self.imports.insert(object.id),
            false => self.imports.remove(&object.id),
        };
        self.data.insert(object.id, Arc::new(object));
    }

    fn check_total_size(&self, bytes: usize) -> Result<(), ApplyError> {
        if self.data.len() >= limits::SECRETS_AND_CONFIGS_MAX {
            let what = "secrets and configs";
            let max = limits::SECRETS_AND_CONFIGS_MAX;
            return Err(ApplyError::Full { what, max });
        }
        let objects = self.data.values().chain(self.old_contents());
        let all: usize = objects.map(|object| object.spec.content.0.len()).sum();
        if all + bytes > limits::SECRET_AND_CONFIG_BYTES_MAX {
            let what = "bytes of secrets and configs";
            let max = limits::SECRET_AND_CONFIG_BYTES_MAX;
            return Err(ApplyError::Full { what, max });
        }
        Ok(())
    }

    /// New labels affect no service. New content reaches every service that uses it, and so does
    /// the same content when it is sent again to a service that was rolled back to an older one.
    pub(super) fn update_secret_or_config(
        &mut self,
        (stamp, origin): (EntryStamp, ChangeOrigin<'_>),
        id: SecretOrConfigId,
        expect: u64,
        spec: &Arc<SecretOrConfigSpec>,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let old = Arc::clone(self.data.get(&id).ok_or_else(|| missing(id))?);
        let word = old.kind.name();
        old.spec.check_same_driver(spec).map_err(ApplyError::Invalid)?;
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
        let content_version = match is_new {
            _ if !self.follows(Gate::ContentVersions) => 0,
            true => stamp.index,
            false => old.content_since(),
        };
        let is_versioned = is_new && self.follows(Gate::History);
        let content_changes = old.content_changes + u64::from(is_versioned);
        // Read the histories first, because a service that has none yet uses the newest content.
        let users = self.versioned_users(id);
        let mut object = SecretOrConfig::clone(&old);
        touch(&mut object.meta, stamp);
        if is_versioned {
            let content_version = old.content_since();
            self.history.keep(SecretOrConfig { content_version, ..object.clone() });
        }
        object.meta.spec_version = stamp.index;
        let object =
            SecretOrConfig { spec: (**spec).clone(), content_version, content_changes, ..object };
        let revision = object.revision();
        self.store_secret_or_config(object);
        self.check_readers(&old, spec).map_err(ApplyError::Invalid)?;
        events.push(StateEvent::SecretOrConfig(id));
        let is_resent = old.spec == **spec;
        for (service, history) in users {
            let mut files = history.files();
            let is_behind = files.insert(id, revision) != Some(revision);
            if is_new || is_resent && is_behind {
                let spec = Arc::clone(&service.spec);
                let new = NewVersion { spec, files, cause: VersionCause::Update, origin };
                self.roll_out_content(stamp, &service, &history, &new, events)?;
            }
        }
        self.history.release([(id, old.revision())].into_iter());
        Ok(())
    }

    /// Checks that the users of `old` can use it now that it has been replaced with `new`.
    fn check_readers(&self, old: &SecretOrConfig, new: &SecretOrConfigSpec) -> Result<(), Fault> {
        if old.kind == SecretOrConfigKind::Secret {
            self.check_csi_secret(&new.name)?;
        }
        if new.template.is_empty() || !old.spec.template.is_empty() {
            return Ok(());
        }

        let is_in_place = |file: &FileReference| file.id == old.id && file.in_place;
        let mut users =
            self.services().filter(|it| it.spec.task.container.files().any(is_in_place));
        users.try_for_each(|service| self.check_driver_secrets(&service.spec))
    }

    /// The services whose tasks can't receive new content in place. One-off commands are left to
    /// finish, because they can't be restarted.
    fn versioned_users(&self, id: SecretOrConfigId) -> Vec<(Arc<Service>, Arc<ServiceHistory>)> {
        let restarts = |file: &FileReference| file.id == id && !file.in_place;
        let users = self.services().filter(|user| {
            user.spec.task.container.files().any(restarts) && !self.treats_as_one_off(&user.spec)
        });
        users.map(|user| (Arc::clone(user), self.history(user))).collect()
    }

    /// Starts an update that replaces the service's tasks, with the same spec.
    fn roll_out_content(
        &mut self,
        stamp: EntryStamp,
        old: &Service,
        history: &ServiceHistory,
        new: &NewVersion<'_>,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let is_continued = self.record_version(stamp, old.id, history, new);
        let can_be_undone = self.follows(Gate::History);
        self.add_revision(old.id, stamp.index, &old.spec);
        self.with_service(stamp, old.id, events, |service| {
            service.revision = stamp.index;
            service.update = None;
            if can_be_undone && !is_continued {
                service.previous = Some(Arc::clone(&old.spec));
            }
        })?;
        self.finish_change(stamp, old, history, new, events)
    }

    pub(super) fn remove_secret_or_config(
        &mut self,
        id: SecretOrConfigId,
        events: &mut Vec<StateEvent>,
    ) -> Result<(), ApplyError> {
        let object = Arc::clone(self.data.get(&id).ok_or_else(|| missing(id))?);
        let name = &object.spec.name;
        self.check_unused_by_csi(id)?;
        let users =
            Vec::from_iter(self.services().filter(|it| self.needed_files(it).contains(&id)));
        if !users.is_empty() {
            return Err(ApplyError::Invalid(in_use(&object, &users)));
        }
        self.data.remove(&id);
        self.imports.remove(&id);
        self.history.forget_all(id);
        self.data_names.remove(&(object.kind, name.as_str().into()));
        events.push(StateEvent::SecretOrConfig(id));
        Ok(())
    }

    /// Rejects a service that refers to a missing secret or config, or to one that it can't use.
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

        self.check_driver_secrets(spec).map_err(ApplyError::Invalid)
    }
}

fn in_use(object: &SecretOrConfig, users: &[&Arc<Service>]) -> Fault {
    let word = object.kind.name();
    let plural = if users.len() == 1 { "service" } else { "services" };
    let names = Vec::from_iter(users.iter().map(|service| service.spec.name.as_str())).join(", ");
    let name = &object.spec.name;
    let message = format!("{word} '{name}' is in use by the following {plural}: {names}");

    let mut files = users.iter().flat_map(|service| service.spec.task.container.files());
    let option = format!("--{word}-rm");
    let hint = match files.any(|file| file.id == object.id) {
        true => format!(
            "to remove it from a service, use `shoal service update {option}`; to change its \
             content, use `shoal {word} update`"
        ),
        false => {
            "an earlier version still needs it: try again once the unfinished update has replaced \
                  all of its tasks"
                .to_owned()
        }
    };
    Fault::new(ErrorCode::Invalid, message).hint(hint)
}

fn missing(id: SecretOrConfigId) -> ApplyError {
    ApplyError::Missing { what: format!("secret or config {id}") }
}

fn conflict(field: &str, message: String) -> ApplyError {
    let fault = Fault { field: field.into(), ..Fault::new(ErrorCode::Conflict, message) };
    ApplyError::Invalid(fault)
}
