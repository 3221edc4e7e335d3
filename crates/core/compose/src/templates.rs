//! Remembers which values of a stack's files have variables in them, so that messages and previews
//! can show `${NAME}` instead of what the variable holds.
//!
//! A value's [`Location`] has its template. Everything that is derived from the value keeps that
//! location, and every error about it is created from there.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::Value as Json;
use types::public_spec::HIDDEN;

use crate::fields::RESOURCES;
use crate::swarm::syntax;
use crate::{
    Environment, NAME_VARIABLE, Project, ReadFile, YamlNode, YamlValue, interpolate, stack,
};

/// A shorter word of a value also occurs in line numbers and in the words of a message.
const WORD_BYTES_MIN: usize = 4;

/// What errors and warnings say for the value of a stack's variable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum QuotedValues {
    #[default]
    Shown,
    /// They say `${NAME}`.
    Hidden,
}

#[derive(PartialEq, Eq)]
pub(crate) struct Template {
    expanded: String,
    /// The same with `${NAME}` for each variable that has a value.
    masked: String,
    /// Each of those, as `${NAME}` and its value.
    values: Vec<(String, String)>,
    quoting: QuotedValues,
}

impl std::fmt::Debug for Template {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.masked.fmt(f)
    }
}

impl Template {
    /// Returns `None` unless a variable has gone into `expanded`.
    pub(crate) fn new(
        text: &str,
        expanded: &str,
        environment: &Environment,
        quoting: QuotedValues,
    ) -> Option<Arc<Self>> {
        let is_hidden = |name: &str, value: &str| name != NAME_VARIABLE && !value.is_empty();
        let placeholder = |name: &str| format!("${{{name}}}");

        let mut names = BTreeMap::new();
        interpolate::collect(text, &mut names);
        let used = names.keys().filter_map(|name| environment.get_key_value(name));
        let used = used.filter(|(name, value)| is_hidden(name, value));
        let mut values = Vec::from_iter(used.map(|(name, it)| (placeholder(name), it.clone())));
        if values.is_empty() {
            return None;
        }
        // One value may be part of another.
        values.sort_by_key(|(_, value)| std::cmp::Reverse(value.len()));

        let lookup = |name: &str| {
            let value = environment.get(name)?;
            Some(if is_hidden(name, value) { placeholder(name) } else { value.clone() })
        };
        let masked = interpolate::expand(text, &lookup, &mut BTreeSet::new()).ok();
        let masked = masked.or_else(|| syntax::expand(text, &lookup, &mut BTreeSet::new()).ok());
        let masked = masked.unwrap_or_else(|| HIDDEN.to_owned());
        Some(Arc::new(Self { expanded: expanded.to_owned(), masked, values, quoting }))
    }

    /// For a value from a label file, which is stored like a variable.
    pub(crate) fn of_file(value: &str, quoting: QuotedValues) -> Arc<Self> {
        let values = vec![(HIDDEN.to_owned(), value.to_owned())];
        Arc::new(Self { expanded: value.to_owned(), masked: HIDDEN.to_owned(), values, quoting })
    }

    /// `part` is the value or a part of it, such as one word of a command.
    fn mask(&self, part: &str) -> String {
        if part == self.expanded {
            return self.masked.clone();
        }
        let replace = |text: String, (name, value): &(String, String)| text.replace(value, name);
        let replaced = self.values.iter().fold(part.to_owned(), replace);
        // Quotes or spaces in a value may have changed it, or split it into several parts.
        let known = [part.to_owned(), replaced].into_iter().find(|it| self.masked.contains(it));
        known.unwrap_or_else(|| HIDDEN.to_owned())
    }

    /// A message about this value may quote any part of it, in any case.
    pub(crate) fn hide_in(&self, mut message: String) -> String {
        // The path of the field, as in `services.db.ports: `, consists of keys.
        let is_path = |text: &str| {
            text.split_once('.')
                .is_some_and(|(kind, _)| kind == "services" || RESOURCES.contains(&kind))
        };
        let path =
            message.split_once(": ").filter(|(path, _)| is_path(path) && !path.contains(' '));
        let mut text = message.split_off(path.map_or(0, |(path, _)| path.len()));
        for (name, value) in self.values.iter().filter(|_| self.quoting == QuotedValues::Hidden) {
            for value in [value.clone(), value.to_uppercase(), value.to_lowercase()] {
                let words = value.split(|it: char| !it.is_alphanumeric());
                let parts = [value.as_str()].into_iter().chain(words);
                for part in
                    parts.filter(|it| it.len() >= WORD_BYTES_MIN && !self.masked.contains(it))
                {
                    text = text.replace(part, name);
                }
            }
        }
        message + &text
    }
}

impl YamlNode {
    /// Hides the variables of this node, and of those below it, in a message about it.
    #[must_use]
    pub fn hide_in(&self, message: String) -> String {
        let mut templates = Vec::new();
        self.find_templates(&mut templates);
        templates.iter().fold(message, |message, template| template.hide_in(message))
    }

    /// Leaves out a service's environment, whose values no message or preview shows.
    fn find_templates(&self, all: &mut Vec<Arc<Template>>) {
        let own = self.location.template.as_ref();
        all.extend(
            own.filter(|own| all.last().is_none_or(|last| !Arc::ptr_eq(own, last))).cloned(),
        );

        let is_service = self.get("image").is_some();
        let is_environment = |key: &str, node: &Self| {
            is_service && key == "environment" && matches!(node.value, YamlValue::Map(_))
        };
        let fields = self.entries().filter(|(key, it)| !is_environment(key, it)).map(|(_, it)| it);
        self.items().iter().chain(fields).for_each(|child| child.find_templates(all));
    }

    /// Masks the texts that have come from this template.
    fn mask(&mut self, template: &Arc<Template>) {
        let is_its = self.location.template.as_ref().is_some_and(|it| Arc::ptr_eq(it, template));
        if is_its && !self.text().is_empty() {
            self.value = template.mask(self.text()).into();
        }
        self.children_mut().for_each(|child| child.mask(template));
    }
}

impl Project {
    /// Returns the request of each service that has variables, with `${NAME}` for their values.
    ///
    /// A value that has to be valid, such as a port or a mode, stays as it is.
    #[must_use]
    pub fn masked_requests(&self, read: ReadFile<'_>) -> BTreeMap<&str, Json> {
        let templates_in = |node: &YamlNode| {
            let mut all = Vec::new();
            node.find_templates(&mut all);
            all
        };
        let in_volumes = templates_in(&self.root["volumes"]);
        let mut services =
            Vec::from_iter(self.services().map(|(name, it)| (name, templates_in(it))));
        services.retain(|(_, own)| !own.is_empty() || !in_volumes.is_empty());
        if services.is_empty() {
            return BTreeMap::new();
        }

        let mut masked = self.clone();
        in_volumes.iter().for_each(|template| masked.root.entry("volumes").mask(template));
        let mut requests = BTreeMap::new();
        for (name, templates) in services {
            for template in &templates {
                let service = masked.root.entry("services").entry(name);
                let before = service.clone();
                service.mask(template);
                if stack::service_request(&masked, name, read).is_err() {
                    *masked.root.entry("services").entry(name) = before;
                }
            }
            requests.insert(name, stack::service_request(&masked, name, read).unwrap_or_default());
        }
        requests
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{ComposeError, LoadOptions};

    const VARIABLES: [(&str, &str); 5] = [
        ("KEY", "hunter2"),
        ("PHRASE", "open 'se same'"),
        ("NAME", "postgres"),
        ("MODE", "global"),
        ("DEBUG", "true"),
    ];

    fn load(files: &[(&str, &str)]) -> Result<Project, ComposeError> {
        let options = LoadOptions {
            files: files
                .iter()
                .map(|(name, _)| format!("/p/{name}"))
                .filter(|it| it.ends_with(".yml"))
                .collect(),
            environment: VARIABLES.map(|(name, value)| (name.into(), value.into())).into(),
            is_stack: true,
            quoted_values: QuotedValues::Hidden,
            ..LoadOptions::default()
        };
        let find = |path: &str| files.iter().find(|(name, _)| path == format!("/p/{name}"));
        crate::load(&options, &|path| Ok(find(path).map(|(_, text)| text.as_bytes().to_vec())))
    }

    #[test]
    fn only_the_fields_that_have_a_variable_are_masked() {
        let main = "
x-base: &base {healthcheck: {test: 'check ${KEY}'}}
services:
  postgres:
    <<: *base
    image: postgres
    command: 'run --key=${KEY} ${PHRASE} ${UNSET:-plain} $$1'
    entrypoint: [postgres, 'true']
    labels: ['a=${KEY}', 'b=true', 'c=plain', 'environment=${KEY}']
    label_file: more.labels
    logging: {options: {token: plain}}
    volumes: ['data:/data']
    deploy: {mode: '${MODE}', labels: {debug: '${DEBUG}'}}
volumes: {data: {driver_opts: {o: 'user=${NAME},password=${KEY}'}}}";
        let over =
            "services: {postgres: {labels: {c: '${KEY}'}, logging: {options: {token: $KEY}}}}";
        let project =
            load(&[("a.yml", main), ("b.yml", over), ("more.labels", "d=hunter2")]).unwrap();

        let request = &project.masked_requests(&|_| Ok(None))["postgres"];
        assert!(!request.to_string().contains("hunter2"), "{request}");
        let container = &request["TaskTemplate"]["ContainerSpec"];
        assert_eq!(
            container["Args"],
            json!(["run", "--key=${KEY}", HIDDEN, HIDDEN, "plain", "$1"])
        );
        assert_eq!(container["Command"], json!(["postgres", "true"]));
        assert_eq!(container["Healthcheck"]["Test"], json!(["CMD-SHELL", "check ${KEY}"]));
        let labels = ["a", "b", "c", "d"].map(|key| &container["Labels"][key]);
        assert_eq!(labels, ["${KEY}", "true", "${KEY}", HIDDEN]);
        assert_eq!(request["Labels"]["debug"], "${DEBUG}");
        assert_eq!(request["Mode"], json!({"Global": {}}));
    }

    #[test]
    fn an_error_hides_only_the_variables_of_its_own_value() {
        let error = |field: &str| {
            let text = format!("services:\n  postgres:\n    user: $NAME\n    {field}");
            load(&[("a.yml", &text)]).unwrap_err().to_string()
        };
        for field in ["ports: ['80:${KEY}']", "ports: ['${NAME}']", "mem_limit: ${KEY}"] {
            let error = error(field);
            assert!(error.contains("services.postgres.") && error.contains("${"), "{error}");
            assert!(
                !error.contains("hunter2") && error.matches("postgres").count() == 1,
                "{error}"
            );
        }
        assert!(!error("ports: [postgres]").contains("${"));
    }
}
