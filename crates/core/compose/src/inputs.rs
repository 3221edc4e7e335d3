//! Lists what a project was loaded from, so that a later deploy can reuse it or tell what it lacks.

use std::collections::{BTreeMap, BTreeSet};

use crate::{ComposeError, Environment, Project, YamlNode, dotenv, interpolate};

#[derive(Clone, Debug, Default, PartialEq)]
pub struct ProjectInputs {
    /// The text of each Compose file by its path, including those of `include` and `extends`.
    pub documents: BTreeMap<String, String>,
    /// The paths of the services' env and label files, and whether they exist.
    pub env_files: BTreeMap<String, bool>,
    /// The text of each of those that exists, and of the env files of `include`.
    pub(crate) env_texts: BTreeMap<String, String>,
    /// The paths of the secrets' files, also of those that no service uses.
    pub(crate) secret_files: BTreeSet<String>,
    /// The variables that secrets take their content from, and their values.
    pub(crate) secret_variables: BTreeSet<String>,
    pub(crate) secret_values: BTreeSet<String>,
    /// The profiles that were asked for, separated by commas.
    pub(crate) profiles: String,
    /// The variables that the files refer to, and whether they are set wherever they are used.
    pub variables: BTreeMap<String, bool>,
    /// The variables that were replaced with nothing, because they have no value or default.
    pub unset: BTreeSet<String>,
    /// The places where that happened to a name that may be part of a password.
    pub unset_places: Vec<ComposeError>,
}

/// The variables and env files that load the same project again, apart from its secrets.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ReusableInputs {
    pub variables: Environment,
    /// The contents by path.
    pub files: BTreeMap<String, String>,
}

impl Project {
    /// The names of the variables that have given the files a value.
    #[must_use]
    pub fn used_variables(&self) -> BTreeSet<&str> {
        let referenced = self.inputs.variables.iter().filter(|(_, is_set)| **is_set);
        let mut names = BTreeSet::from_iter(referenced.map(|(name, _)| name.as_str()));
        for (name, value) in self.services().flat_map(|(_, it)| it["environment"].entries()) {
            if self.environment.get(name).is_some_and(|outer| outer == value.text()) {
                names.insert(name);
            }
        }
        names
    }

    /// Leaves out every variable and file that has a secret's content. `read_secret` returns the
    /// text of a secret's file.
    #[must_use]
    pub fn reusable_inputs(&self, read_secret: &dyn Fn(&str) -> Option<String>) -> ReusableInputs {
        let ProjectInputs { documents, env_texts, secret_files, profiles, .. } = &self.inputs;
        let contents = Vec::from_iter(secret_files.iter().filter_map(|path| read_secret(path)));
        let secrets = contents.iter().chain(&self.inputs.secret_values).map(|it| it.trim());
        let secrets = Vec::from_iter(secrets.filter(|it| !it.is_empty()));
        let has_secret = |text: &String| secrets.iter().any(|secret| text.contains(secret));

        // A variable that is only set for some files, or that only an env file uses, counts too.
        let mut names = self.used_variables();
        names.extend(self.inputs.variables.keys().map(String::as_str));
        let values = names.iter().filter_map(|name| self.environment.get(*name));
        if documents.values().chain(values).any(|text| text.contains('~')) {
            names.insert("HOME");
        }
        // Its value follows from the stack's name.
        names.remove(crate::NAME_VARIABLE);
        names.retain(|name| !self.inputs.secret_variables.contains(*name));

        let mut variables = self.environment.clone();
        variables.retain(|name, value| names.contains(name.as_str()) && !has_secret(value));
        if !profiles.is_empty() {
            variables.insert(crate::PROFILES_VARIABLE.to_owned(), profiles.clone());
        }

        let mut files = env_texts.clone();
        files.retain(|path, text| {
            // Quotes and escapes can keep a value from appearing literally in an env file.
            let defines_secret =
                defined_names(text).any(|name| self.inputs.secret_variables.contains(&name));
            !secret_files.contains(path) && !has_secret(text) && !defines_secret
        });
        ReusableInputs { variables, files }
    }
}

fn defined_names(env_file: &str) -> impl Iterator<Item = String> {
    // With a value for every outer variable, no line fails for the lack of one.
    dotenv::variables(env_file, &|name| Some(name.to_owned())).into_keys()
}

impl ProjectInputs {
    /// Adds a file that sets variables for the Compose files, and the outer ones that it uses.
    pub(crate) fn add_env_file(&mut self, path: &str, text: String, outer: &Environment) {
        let mut found = BTreeMap::new();
        interpolate::collect(&text, &mut found);
        for name in found.into_keys().filter(|name| outer.contains_key(name)) {
            self.variables.entry(name).or_insert(true);
        }
        self.env_texts.insert(path.to_owned(), text);
    }

    pub(crate) fn add_secrets(&mut self, secrets: &YamlNode, environment: &Environment) {
        for (_, secret) in secrets.entries() {
            self.secret_files.extend(secret["file"].scalar());
            let Some(name) = secret["environment"].scalar() else { continue };
            self.secret_values.extend(environment.get(&name).filter(|it| !it.is_empty()).cloned());
            self.secret_variables.insert(name);
        }
    }

    /// If a secret has the content of one of the project's own env files, so do its variables.
    pub(crate) fn add_secret_env_files(&mut self, own: &BTreeMap<String, String>) {
        for (_, text) in own.iter().filter(|(path, _)| self.secret_files.contains(*path)) {
            self.secret_variables.extend(defined_names(text));
        }
    }

    pub(crate) fn add_variables(&mut self, text: &str, environment: &Environment) {
        let mut found = BTreeMap::new();
        interpolate::collect(text, &mut found);
        for name in found.into_keys() {
            let is_set = environment.contains_key(&name);
            *self.variables.entry(name).or_insert(true) &= is_set;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::LoadOptions;

    fn reusable(files: &[(&str, &str)], outer: &[(&str, &str)]) -> ReusableInputs {
        let options = LoadOptions {
            files: vec!["/p/c.yml".into()],
            environment: outer.iter().map(|(name, it)| ((*name).into(), (*it).into())).collect(),
            is_stack: true,
            ..LoadOptions::default()
        };
        let find = |path: &str| files.iter().find(|(name, _)| path == format!("/p/{name}"));
        let read = |path: &str| Ok(find(path).map(|(_, text)| text.as_bytes().to_vec()));
        crate::load(&options, &read).unwrap().reusable_inputs(&|path| Some(find(path)?.1.into()))
    }

    #[test]
    fn the_inputs_are_the_variables_and_env_files_that_the_project_used() {
        let main = "
include: [sub/c.yml]
services:
  web: {image: 'web:${TAG}', environment: [KEY], env_file: a.env, volumes: ['~/data:/data']}";
        let files = [
            ("c.yml", main),
            (".env", "TAG=1\nUNUSED=1"),
            ("a.env", "A=${IN_FILE}"),
            ("sub/c.yml", "services: {db: {image: 'db:${VERSION}'}}"),
            ("sub/.env", "VERSION=${MAJOR}.0"),
        ];
        let outer = ["HOME", "IN_FILE", "KEY", "MAJOR", "OTHER"].map(|name| (name, "/x"));

        let ReusableInputs { variables, files } = reusable(&files, &outer);
        assert_eq!(Vec::from_iter(variables.keys()), ["HOME", "IN_FILE", "KEY", "MAJOR", "TAG"]);
        assert_eq!(Vec::from_iter(files.keys()), ["/p/a.env", "/p/sub/.env"]);
    }

    #[test]
    fn nothing_that_has_a_secrets_content_is_reusable() {
        let main = "
services:
  web:
    image: web
    command: '${KEY} ${URL} ${PLAIN}'
    env_file: [.env, secret.env, copy.env, plain.env]
secrets: {a: {environment: KEY}, b: {file: secret.env}}";
        let files = [
            ("c.yml", main),
            (".env", "export KEY=\"hun\\tter\"\nURL=db://${KEY}\nPLAIN=1"),
            ("secret.env", "B=1"),
            ("copy.env", "B=1"),
            ("plain.env", "C=1"),
        ];

        let ReusableInputs { variables, files } = reusable(&files, &[]);
        assert_eq!(Vec::from_iter(variables.keys()), ["PLAIN"]);
        assert_eq!(Vec::from_iter(files.keys()), ["/p/plain.env"]);
    }

    #[test]
    fn the_variables_of_an_env_file_that_is_a_secret_are_not_reusable() {
        let main = "
services: {web: {image: web, command: '${KEY} ${PLAIN}'}}
secrets: {a: {file: .env}}";

        let reusable = reusable(&[("c.yml", main), (".env", "KEY=hunter")], &[("PLAIN", "1")]);
        assert_eq!(Vec::from_iter(reusable.variables.keys()), ["PLAIN"]);
    }

    #[test]
    fn the_active_profiles_are_reusable() {
        let main = "services: {web: {image: web, profiles: [a], env_file: a.env}}";
        let files = [("c.yml", main), ("a.env", "A=1")];

        let reusable = reusable(&files, &[(crate::PROFILES_VARIABLE, "a, b")]);
        assert_eq!(reusable.variables[crate::PROFILES_VARIABLE], "a,b");
    }
}
