//! Restates the daemon's errors about a project's objects in the terms of its Compose files.

use compose::Project;
use types::{ErrorCode, Fault};

use crate::error::CliError;

impl CliError {
    /// For the check of a whole deploy. An error that names no object stays as it is.
    pub(crate) fn locate(mut self, project: &Project) -> Self {
        let Some(object) = self.object.take() else { return self };
        let fault = Fault::invalid(object.field, object.message);
        match key_of(project, &object.kind, &object.name) {
            Some(key) => self.restate(project, &object.kind, key, fault),
            None => self,
        }
    }

    /// For a request about one object, which has this key in the files.
    pub(crate) fn locate_by_key(self, project: &Project, kind: &str, key: &str) -> Self {
        // Anything else, such as a lost quorum, is no mistake in the files.
        let is_mistake = match self.code {
            Some(ErrorCode::Invalid) => true,
            Some(ErrorCode::Conflict | ErrorCode::Unimplemented | ErrorCode::NotFound) => {
                !self.field.is_empty()
            }
            _ => false,
        };
        if !is_mistake || project.root[kind].get(key).is_none() {
            return self;
        }

        let message = self.message.strip_prefix(&format!("{}: ", self.field));
        let field = self.object.as_ref().map_or(&self.field, |object| &object.field);
        let fault = Fault::invalid(field, message.unwrap_or(&self.message));
        self.restate(project, kind, key, fault)
    }

    fn restate(self, project: &Project, kind: &str, key: &str, fault: Fault) -> Self {
        let mut located = project.locate(kind, key, &fault.hint(&self.hint));
        let hint = std::mem::take(&mut located.hint);
        // The hint for a missing object suggests one that exists.
        let hint =
            if self.missing.is_some() && self.hint.is_empty() { String::new() } else { hint };
        Self { message: located.to_string(), hint, is_located: true, ..self }
    }
}

fn key_of<'a>(project: &'a Project, kind: &str, name: &str) -> Option<&'a str> {
    let has_name = |(key, node): &(&str, &compose::YamlNode)| match kind {
        "services" => name == format!("{}_{key}", project.name),
        _ => name == node["name"].text(),
    };
    project.root[kind].entries().find(has_name).map(|(key, _)| key)
}
