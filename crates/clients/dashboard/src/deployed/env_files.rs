//! Rebuilds a stack's env files from the variables that its services have, but its Compose files
//! don't list.
//!
//! A rebuilt file is only used if it gives every service the environment that it was deployed with.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value as Json;
use types::limits::CONFINED_DIR;

use super::template::Values;
use super::{DeployedService, LastDeploy, entries, items, text, uses_swarm_rules};
use crate::commands::SuppliedInputs;

pub(super) struct KeptFiles<'a> {
    contents: BTreeMap<&'a str, String>,
    /// The lists of the services that use several files. A spec doesn't say which of them a
    /// variable came from, so these files are only right in the same combination.
    combinations: BTreeSet<Vec<&'a str>>,
    /// The files that some service reads alone, which shows what is in them.
    exact: BTreeSet<&'a str>,
}

/// A deployed service that has env files.
struct Reader<'a> {
    written: &'a Json,
    files: Vec<&'a str>,
    /// Its variables, except those in `environment`, which override the files.
    values: Values<'a>,
}

impl<'a> KeptFiles<'a> {
    pub(super) fn recover(
        services: &[DeployedService<'a>],
        last: &LastDeploy,
        inputs: &SuppliedInputs,
    ) -> Self {
        let readers: Vec<Reader<'a>> = services.iter().filter_map(Reader::new).collect();
        let alone = readers.iter().filter(|it| it.files.len() == 1);
        let exact = alone.map(|it| it.files[0]).collect();
        let mut kept = Self { contents: BTreeMap::new(), combinations: BTreeSet::new(), exact };
        if readers.iter().map(|it| it.files.len()).sum::<usize>() > USES_MAX
            || readers.iter().map(Reader::copied_bytes).sum::<usize>() > COPIED_BYTES_MAX
        {
            return kept;
        }

        let mut files = BTreeMap::new();
        for name in readers.iter().flat_map(|it| &it.files) {
            if last.env_files.contains(*name) {
                files.entry(*name).or_insert_with(|| common_values(name, &readers));
            }
        }
        let is_literal = uses_swarm_rules(services);
        for (name, values) in &files {
            // After a failed deploy, the services may never have got this file.
            let is_certain = last.is_finished || !values.is_empty();
            if is_certain && !inputs.files.contains_key(*name) {
                let content = write(name, values, &readers, is_literal);
                kept.contents.extend(content.map(|content| (*name, content)));
            }
        }

        for reader in &readers {
            let existing = reader.files.iter().copied().filter(|name| files.contains_key(name));
            let existing: Vec<&str> = existing.collect();
            let is_combined = existing.len() > 1;
            if !reader.is_explained_by(&files) || (is_combined && !last.is_finished) {
                kept.contents.retain(|name, _| !existing.contains(name));
            }
            kept.combinations.extend(is_combined.then(|| reader.files.clone()));
        }
        for name in files.keys().filter(|name| inputs.files.contains_key(**name)) {
            kept.drop_partners(name);
        }
        kept
    }

    /// Drops the combined files that the edited model, if it is valid, uses in a new way.
    pub(super) fn check_edit(&mut self, model: Option<&Json>) {
        let mut combined: BTreeSet<&str> = self.combinations.iter().flatten().copied().collect();
        combined.retain(|name| !self.exact.contains(name));
        let Some(model) = model else {
            return self.contents.retain(|name, _| !combined.contains(name));
        };

        for (_, service) in entries(&model["services"]) {
            // The preview would show these values as labels.
            let labels = Vec::from_iter(items(&service["label_file"]).map(file_name));
            self.contents.retain(|name, _| !labels.contains(name));

            let files = file_names(service);
            if !self.combinations.iter().any(|known| *known == files) {
                self.contents.retain(|name, _| !files.contains(name) || !combined.contains(name));
            }
        }
    }

    pub(super) fn into_contents(self) -> impl Iterator<Item = (String, String)> {
        self.contents.into_iter().map(|(name, content)| (name.to_owned(), content))
    }

    /// The partners of a replaced file may hold its old variables, and would bring them back.
    fn drop_partners(&mut self, name: &str) {
        for files in self.combinations.iter().filter(|files| files.contains(&name)) {
            self.contents.retain(|kept, _| !files.contains(kept) || self.exact.contains(kept));
        }
    }
}

impl<'a> Reader<'a> {
    fn new(service: &DeployedService<'a>) -> Option<Self> {
        let written = service.written;
        let mut values = service.environment();
        values.retain(|name, _| written["environment"].get(name).is_none());
        let files = file_names(written);
        (!files.is_empty()).then_some(Self { written, files, values })
    }

    /// Each of its files may get all of its variables.
    fn copied_bytes(&self) -> usize {
        self.files.len() * self.values.iter().map(|it| it.0.len() + it.1.len()).sum::<usize>()
    }

    fn overrides(&self, name: &str) -> bool {
        self.written["environment"].get(name).is_some()
    }

    fn is_explained_by(&self, files: &BTreeMap<&str, Values<'_>>) -> bool {
        let all = self.files.iter().filter_map(|name| files.get(name)).flatten();
        let mut merged: Values<'_> = all.map(|(name, value)| (*name, *value)).collect();
        merged.retain(|name, _| !self.overrides(name));
        merged == self.values
    }
}

fn file_names(service: &Json) -> Vec<&str> {
    items(&service["env_file"]).map(file_name).collect()
}

fn file_name(entry: &Json) -> &str {
    let path = text(entry.get("path").unwrap_or(entry));
    path.strip_prefix(CONFINED_DIR).and_then(|rest| rest.strip_prefix('/')).unwrap_or(path)
}

/// The variables that the file can have without contradicting any service that reads it.
fn common_values<'a>(file: &str, readers: &[Reader<'a>]) -> Values<'a> {
    let mut readers: Vec<_> = readers.iter().filter(|it| it.files.contains(&file)).collect();
    // If the file is a service's last one, nothing has overridden its values there.
    readers.sort_by_key(|it| it.files.last() == Some(&file));

    let mut values: Values<'a> = readers.iter().flat_map(|it| it.values.clone()).collect();
    values.retain(|name, value| {
        readers.iter().all(|reader| match reader.values.get(name) {
            Some(own) => own == value || reader.files.last() != Some(&file),
            None => reader.overrides(name),
        })
    });
    values
}

/// Returns `None` if no text gives these values to all readers of the file.
fn write(
    file: &str,
    values: &Values<'_>,
    readers: &[Reader<'_>],
    is_literal: bool,
) -> Option<String> {
    let uses = readers.iter().flat_map(|it| items(&it.written["env_file"]));
    let mut formats =
        uses.filter(|it| file_name(it) == file).map(|it| is_literal || it["format"] == "raw");
    let is_raw = formats.next()?;
    if formats.any(|other| other != is_raw) {
        return None;
    }

    let line = |(name, value): (&&str, &&str)| {
        if is_raw {
            return (!value.contains(['\n', '\r'])).then(|| format!("{name}={value}\n"));
        }
        let escapes = [("\\", r"\\"), ("\"", r#"\""#), ("$", "$$"), ("\n", r"\n"), ("\r", r"\r")];
        let quoted = escapes.iter().fold(value.to_string(), |it, (from, to)| it.replace(from, to));
        let is_valid = name.chars().all(|c| c.is_alphanumeric() || "_.-[]".contains(c));
        // Needless quotes would cause a warning that Swarm reads the file differently.
        let needs_quotes = value.contains(|c: char| c.is_whitespace() || "\"'$\\".contains(c));
        let quote = if needs_quotes { "\"" } else { "" };
        is_valid.then(|| format!("{name}={quote}{quoted}{quote}\n"))
    };
    values.iter().map(line).collect()
}

/// The work grows with the square of the `env_file` entries in a stack.
const USES_MAX: usize = 256;
const COPIED_BYTES_MAX: usize = 2 << 20;
