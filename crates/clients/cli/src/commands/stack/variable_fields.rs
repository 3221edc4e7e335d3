//! Finds the texts in a stack's specs that have come from a variable, for the stack's record and
//! for `--hide-values`.
//!
//! A text that the view role may see counts as public, whatever it has come from.

use std::collections::BTreeSet;

use compose::{Project, QuotedValues};
use docker_api::object::StoredInputs;
use serde_json::Value as Json;
use types::ServiceSpec;
use types::delivery::PRE_DEPLOY;
use types::public_spec::{self, HIDDEN};
use types::stack::{VariableField, hide_variable_fields};

use super::plan::as_json;
use super::record;
use crate::client::Daemon;
use crate::compose_files::read_file;
use crate::error::CliError;

const ENV_PATH: &str = ".TaskTemplate.ContainerSpec.Env";

#[derive(Default)]
pub(super) struct VariableFields {
    /// The fields of the files that are being deployed.
    pub(super) new: Vec<VariableField>,
    /// The specs of those files, if messages about them must hide anything.
    specs: Vec<ServiceSpec>,
    hiding: Hiding,
}

/// What the output hides of the specs that are running.
#[derive(Default)]
enum Hiding {
    #[default]
    Nothing,
    These(Vec<VariableField>),
    /// No deploy has recorded its fields, so any text that isn't public may have a password.
    AllPrivate,
}

impl VariableFields {
    pub(super) async fn find(
        daemon: &mut Daemon,
        project: &Project,
        specs: &[(&str, ServiceSpec)],
    ) -> Result<Self, CliError> {
        let new = fields_of(project, specs);
        if project.quoted_values == QuotedValues::Shown {
            return Ok(Self { new, ..Self::default() });
        }

        let stored = daemon.get::<StoredInputs>(&record::path(&project.name, "/inputs")).await;
        let deployed = record::readable(stored)?.and_then(|stored| stored.deployed_fields);
        let specs = specs.iter().map(|(_, spec)| spec);
        let specs =
            specs.filter(|spec| new.iter().any(|it| it.service == spec.name)).cloned().collect();
        Ok(Self { new, specs, hiding: deployed.map_or(Hiding::AllPrivate, Hiding::These) })
    }

    /// Returns both specs as the output may show them, or `None` if it hides nothing.
    pub(super) fn hide(&self, old: &ServiceSpec, new: &ServiceSpec) -> Option<[Json; 2]> {
        let old = match &self.hiding {
            Hiding::Nothing => return None,
            Hiding::These(deployed) => with_templates(old, deployed),
            Hiding::AllPrivate => map_private(old, &mut |_, _, public| public.to_owned()),
        };
        Some([old, with_templates(new, &self.new)])
    }

    /// Hides the values that a message from the managers quotes.
    pub(super) fn hide_in(&self, message: &str) -> String {
        self.specs.iter().fold(message.to_owned(), |message, spec| {
            let fields = Vec::from_iter(self.new.iter().filter(|it| it.service == spec.name));
            hide_variable_fields(&message, spec, &fields)
        })
    }

    pub(super) fn hide_in_error(&self, error: CliError) -> CliError {
        CliError { message: self.hide_in(&error.message), hint: self.hide_in(&error.hint), ..error }
    }
}

fn fields_of(project: &Project, specs: &[(&str, ServiceSpec)]) -> Vec<VariableField> {
    let masked = project.masked_requests(&read_file);
    let mut fields = BTreeSet::new();
    for (masked, spec) in specs.iter().filter_map(|(name, spec)| Some((masked.get(name)?, spec))) {
        let mut add = |path: &str, text: &str, template: &str| {
            if text != template && path != ENV_PATH {
                fields.insert(VariableField {
                    service: spec.name.clone(),
                    path: path.to_owned(),
                    digest: VariableField::digest_of(text),
                    template: template.to_owned(),
                });
            }
        };
        map_private(spec, &mut |place, text, _| {
            let template = masked.pointer(&place.pointer).and_then(Json::as_str);
            add(&place.path, text, template.unwrap_or(HIDDEN));
            String::new()
        });

        // The task that runs this label's command has each word as a text of its own.
        let label = masked["Labels"][PRE_DEPLOY].as_str().unwrap_or_default().to_owned();
        let labels = [(PRE_DEPLOY.to_owned(), label)].into();
        let shown = ServiceSpec { labels, ..spec.clone() }.pre_deploy().unwrap_or_default();
        let words = spec.pre_deploy().unwrap_or_default();
        for word in words.iter().filter(|word| !shown.contains(word)) {
            add(PRE_DEPLOY, word, HIDDEN);
        }
    }
    fields.into_iter().collect()
}

/// Env files and the caller's own environment also fill the environment, so all of it is hidden.
fn with_templates(spec: &ServiceSpec, fields: &[VariableField]) -> Json {
    map_private(spec, &mut |Place { path, .. }, text, public| {
        let digest = VariableField::digest_of(text);
        let is_it = |it: &&VariableField| {
            (&it.service, &it.path, &it.digest) == (&spec.name, path, &digest)
        };
        let otherwise = if path == ENV_PATH { public } else { text };
        fields.iter().find(is_it).map_or(otherwise, |field| &field.template).to_owned()
    })
}

#[derive(Default)]
struct Place {
    /// See [`VariableField::path`].
    path: String,
    /// With the positions in lists too, as in RFC 6901.
    pointer: String,
}

/// Gets a text's place, the text, and what the view role sees instead.
type Replace<'a> = &'a mut dyn FnMut(&Place, &str, &str) -> String;

/// Returns the spec with each text replaced that the view role can't see.
fn map_private(spec: &ServiceSpec, replace: Replace<'_>) -> Json {
    let mut json = as_json(spec);
    let public = as_json(&public_spec::service_spec(spec));
    replace_private(&mut json, &public, &Place::default(), replace);
    json
}

fn replace_private(value: &mut Json, public: &Json, place: &Place, replace: Replace<'_>) {
    match value {
        _ if value == public => {}
        Json::String(text) => *text = replace(place, text, public.as_str().unwrap_or(HIDDEN)),
        Json::Array(items) => {
            for (at, item) in items.iter_mut().enumerate() {
                let pointer = format!("{}/{at}", place.pointer);
                let place = Place { path: place.path.clone(), pointer };
                replace_private(item, &public[at], &place, replace);
            }
        }
        Json::Object(map) => {
            for (key, item) in map {
                let escaped = key.replace('~', "~0").replace('/', "~1");
                let path = format!("{}.{key}", place.path);
                let place = Place { path, pointer: format!("{}/{escaped}", place.pointer) };
                replace_private(item, &public[key], &place, replace);
            }
        }
        Json::Null | Json::Bool(_) | Json::Number(_) => {}
    }
}
