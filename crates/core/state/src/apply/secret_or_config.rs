//! Applies changes to secrets and configs.
//!
//! Every secret or config that a service refers to exists, under the name that the service uses.

use std::sync::Arc;

use types::{
    DataFile, DataId, DataKind, DataSpec, ErrorCode, Fault, FileReference, Service, ServiceId,
    ServiceSpec, limits,
};

use crate::apply::{Stamp, born, check_version, touch};
use crate::{Change, Event, Refusal, Snapshot};

impl Snapshot {
    pub(crate) fn apply_data_change(
        &mut self,
        stamp: Stamp,
        change: &Change,
        events: &mut Vec<Event>,
    ) -> Result<(), Refusal> {
        match change {
            Change::CreateData { id, kind, spec } => {
                self.create_data(stamp, *id, *kind, spec, events)
            }
            Change::UpdateData { id, expect, spec } => {
                self.update_data(stamp, *id, *expect, spec, events)
            }
            Change::RemoveData(id) => self.remove_data(*id, events),
            _ => Ok(()),
        }
    }

    fn create_data(
        &mut self,
        stamp: Stamp,
        id: DataId,
        kind: DataKind,
        spec: &Arc<DataSpec>,
        events: &mut Vec<Event>,
    ) -> Result<(), Refusal> {
        types::check_data(kind, spec, self.format_level()).map_err(Refusal::Invalid)?;
        self.check_room(spec.content.0.len())?;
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
        let (meta, spec) = (born(stamp), (**spec).clone());
        let object = DataFile { id, kind, meta, spec, content_version };
        self.data.insert(id, Arc::new(object));
        events.push(Event::Data(id));
        Ok(())
    }

    fn check_room(&self, bytes: usize) -> Result<(), Refusal> {
        if self.data.len() >= limits::DATA_OBJECTS_MAX {
            let (what, max) = ("secrets and configs", limits::DATA_OBJECTS_MAX);
            return Err(Refusal::Full { what, max });
        }
        let all: usize = self.data.values().map(|object| object.spec.content.0.len()).sum();
        if all + bytes > limits::DATA_BYTES_MAX {
            let (what, max) = ("bytes of secrets and configs", limits::DATA_BYTES_MAX);
            return Err(Refusal::Full { what, max });
        }
        Ok(())
    }

    /// New labels affect no service. New content reaches every service that uses it.
    fn update_data(
        &mut self,
        stamp: Stamp,
        id: DataId,
        expect: u64,
        spec: &Arc<DataSpec>,
        events: &mut Vec<Event>,
    ) -> Result<(), Refusal> {
        let old = Arc::clone(self.data.get(&id).ok_or_else(|| missing(id))?);
        let word = old.kind.name();
        types::check_data(old.kind, spec, self.format_level()).map_err(Refusal::Invalid)?;
        let what = format!("{word} {}", old.spec.name);
        check_version(&what, Some(old.meta.spec_version), expect)?;
        if old.spec.name != spec.name {
            let message = format!("renaming a {word} is not supported");
            return Err(Refusal::Invalid(Fault::invalid("Name", message)));
        }
        self.check_room(spec.content.0.len())?;
        let is_new = (&old.spec.content, &old.spec.template) != (&spec.content, &spec.template);
        let content_version = match self.format_level() {
            ..3 => 0,
            _ if is_new => stamp.index,
            _ => old.content_since(),
        };
        let mut object = DataFile { spec: (**spec).clone(), content_version, ..(*old).clone() };
        touch(&mut object.meta, stamp);
        object.meta.spec_version = stamp.index;
        self.data.insert(id, Arc::new(object));
        events.push(Event::Data(id));
        if is_new {
            self.replace_users(stamp, id, events)?;
        }
        Ok(())
    }

    /// Replaces the tasks that can't receive new content in place.
    fn replace_users(
        &mut self,
        stamp: Stamp,
        id: DataId,
        events: &mut Vec<Event>,
    ) -> Result<(), Refusal> {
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

    fn remove_data(&mut self, id: DataId, events: &mut Vec<Event>) -> Result<(), Refusal> {
        let object = Arc::clone(self.data.get(&id).ok_or_else(|| missing(id))?);
        let (word, name) = (object.kind.name(), &object.spec.name);
        let users: Vec<&str> =
            self.users_of_data(id).map(|service| service.spec.name.as_str()).collect();
        if !users.is_empty() {
            let plural = if users.len() == 1 { "service" } else { "services" };
            let users = users.join(", ");
            let message = format!("{word} '{name}' is in use by the following {plural}: {users}");
            return Err(Refusal::Invalid(Fault::new(ErrorCode::Invalid, message)));
        }
        self.data.remove(&id);
        self.data_names.remove(&(object.kind, name.as_str().into()));
        events.push(Event::Data(id));
        Ok(())
    }

    fn users_of_data(&self, id: DataId) -> impl Iterator<Item = &Arc<Service>> {
        self.services
            .values()
            .filter(move |service| service.spec.task.container.files().any(|file| file.id == id))
    }

    /// Rejects a service that refers to a missing secret or config.
    pub(crate) fn check_files(&self, spec: &ServiceSpec) -> Result<(), Refusal> {
        let container = &spec.task.container;
        let secrets = container.secrets.iter().map(|file| (DataKind::Secret, file));
        let configs = container.configs.iter().map(|file| (DataKind::Config, file));
        for (kind, file) in secrets.chain(configs) {
            let found = self.data.get(&file.id).filter(|object| object.kind == kind);
            if found.is_none_or(|object| object.spec.name != file.name) {
                let message = format!("{} not found: {}", kind.name(), file.name);
                return Err(Refusal::Invalid(Fault::new(ErrorCode::Invalid, message)));
            }
        }
        Ok(())
    }
}

fn missing(id: DataId) -> Refusal {
    Refusal::Missing { what: format!("secret or config {id}") }
}

fn conflict(field: &str, message: String) -> Refusal {
    let fault = Fault { field: field.into(), ..Fault::new(ErrorCode::Conflict, message) };
    Refusal::Invalid(fault)
}
