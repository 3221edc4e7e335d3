//! Resolves the variables and env files of a stack, by Compose's rules or by Swarm's.
//!
//! A `$` may be part of a password, so messages give a position instead of the text after it.

use std::collections::BTreeSet;

use super::Loader;
use crate::error::ErrorKind;
use crate::interpolate::{expand, leading_name};
use crate::swarm::syntax;
use crate::{ComposeError, Environment, Location, YamlNode, dotenv};

impl Loader<'_> {
    pub(super) fn expand_for_stack(
        &mut self,
        node: &YamlNode,
        environment: &Environment,
    ) -> Result<String, ComposeError> {
        let text = node.text();
        let lookup = |name: &str| environment.get(name).cloned();
        let mut unset = BTreeSet::new();
        let by_swarm = self.uses_swarm_rules.then(|| syntax::expand(text, &lookup, &mut unset));
        if let Some(Err(reason)) = &by_swarm {
            self.swarm_rejections.push(node.error(format!("under Swarm's rules, {reason}")));
        }

        let expanded = match by_swarm {
            Some(Ok(expanded)) => expanded,
            _ => expand(text, &lookup, &mut unset).map_err(|error| {
                match error.at(&node.location) {
                    error if error.kind == ErrorKind::MalformedVariable => {
                        node.error(syntax::INVALID_VARIABLE)
                    }
                    error => error,
                }
            })?,
        };

        let intended = intended_variables(text);
        if unset.iter().any(|name| !intended.contains(name.as_str())) {
            self.inputs.unset_places.push(node.error("the variable after the $"));
            self.warnings.push(node.error(
                "the text after a $ is left out, because no such variable is set: write $$ for a \
                 literal $",
            ));
        }
        self.unset.extend(unset.into_iter().filter(|name| intended.contains(name.as_str())));
        Ok(expanded)
    }

    /// Swarm adds a service's env files before it merges the files, and takes values literally.
    pub(super) fn add_swarm_variables(
        &mut self,
        service: &mut YamlNode,
        outer: &Environment,
    ) -> Result<(), ComposeError> {
        let files = service.remove("env_file");
        let mut variables = Environment::new();
        for file in files.items() {
            let path = file["path"].text();
            let text = self.env_file_text(path, file, outer)?;
            self.swarm_rejections.extend(invalid_name(path, &text));
            dotenv::parse_raw(&text, &|name| outer.get(name).cloned(), &mut variables);
        }

        let environment = service.entry("environment").map_mut();
        for (name, value) in variables {
            environment.entry(name).or_insert_with(|| files.with_value(value));
        }
        for (name, item) in environment {
            // Unlike in Compose, an empty value is taken from the caller too.
            if let Some(value) = outer.get(name).filter(|_| !item.is_set()) {
                item.value = value.as_str().into();
            }
            self.budget.spend(item.size_estimate(), &item.location)?;
        }
        Ok(())
    }
}

/// The names that are clearly meant as variables: those in braces, and those in capitals at the
/// start of a word.
fn intended_variables(text: &str) -> BTreeSet<&str> {
    let mut names = BTreeSet::new();
    for (at, _) in text.match_indices('$') {
        let after = &text[at + 1..];
        let braced = after.strip_prefix('{');
        let name = leading_name(braced.unwrap_or(after));
        let starts_word = at == 0 || text[..at].ends_with([' ', '=', ':', '/', '"']);
        if braced.is_some() || (starts_word && !name.contains(char::is_lowercase)) {
            names.insert(name);
        }
    }
    names
}

fn invalid_name(path: &str, text: &str) -> Option<ComposeError> {
    let index = text.lines().map(str::trim_start).position(|line| {
        let name = line.split('=').next().unwrap_or_default();
        line.starts_with('=') || (!line.starts_with('#') && name.contains([' ', '\t']))
    })?;
    let place = Location { line: index + 1, column: 1, ..Location::of_file(path) };
    Some(place.error("under Swarm's rules, a line must be NAME=value, with no space in the name"))
}
