//! Loads a project: reads its files through the caller, resolves `include` and `extends`, merges
//! them and picks the project name.

mod stack_values;

use std::collections::{BTreeMap, BTreeSet};

use crate::canonical::BaseDirs;
use crate::error::{ErrorKind, suggestion};
use crate::fields::{MergeRule, PROJECT, SERVICE};
use crate::interpolate::{self, Lookup, Variable, expand};
use crate::merge::{merge, strip_tags};
use crate::node::{MemoryBudget, Origin};
use crate::project::separator;
use crate::templates::{QuotedValues, Template};
use crate::{
    ComposeError, Environment, Location, Project, ProjectInputs, YamlNode, YamlValue, defaults,
    dotenv, path, stack_compat, swarm, validate, yaml,
};

/// Reads the file at an absolute path; `None` if there is none.
pub type ReadFile<'a> = &'a dyn Fn(&str) -> Result<Option<Vec<u8>>, String>;

/// What to load. All paths are absolute.
#[derive(Clone, Debug, Default)]
pub struct LoadOptions {
    /// Later ones override earlier ones.
    pub files: Vec<String>,
    /// The project's directory. If empty, that of the first file.
    pub dir: String,
    /// If empty, it comes from `COMPOSE_PROJECT_NAME`, the files or the directory.
    pub name: String,
    pub environment: Environment,
    /// If empty, `.env` in the project's directory is used if it exists.
    pub env_files: Vec<String>,
    /// Empty: those of `COMPOSE_PROFILES`. `*` is all of them.
    pub profiles: Vec<String>,
    /// Services that a command names: their profiles are active too.
    pub services: Vec<String>,
    /// The project is for a stack, so anything that `docker stack deploy` takes is accepted.
    pub is_stack: bool,
    /// The stack's files are read as `docker stack deploy` reads them.
    pub uses_swarm_rules: bool,
    /// Containers and images are named with `_` instead of `-`, as in Compose 1.
    pub has_v1_names: bool,
    /// Variables are left in place and listed. Such a project can only be printed.
    pub keeps_variables: bool,
    pub quoted_values: QuotedValues,
}

/// Reads a project.
///
/// # Errors
/// The first fault in its files, with its place.
pub fn load(options: &LoadOptions, read: ReadFile<'_>) -> Result<Project, ComposeError> {
    let nowhere = Location::default();
    let dir = project_dir(options)?;
    let mut loader = Loader::with_options(options, read);
    let mut environment = loader.environment(&options.environment, &options.env_files, &dir)?;
    // Of the project's own env files, only the variables that it uses count as inputs.
    let own_env_files = std::mem::take(&mut loader.inputs).env_texts;
    let name = loader.name(options, &environment, &dir)?;
    if !options.uses_swarm_rules {
        environment.insert(NAME_VARIABLE.to_owned(), name.clone());
    }
    let keeps_variables = options.keeps_variables;
    let scope = Scope { dir: &dir, environment: &environment, keeps_variables };
    let mut root = loader.files(&options.files, scope, &nowhere)?;
    if !root.entries().any(|(_, part)| part.is_present()) {
        let first = Location::of_file(&options.files[0]);
        return Err(first.error("the file is empty: start it with `services:`"));
    }
    validate::validate_shape(&root)?;
    if options.uses_swarm_rules {
        swarm::fields::remove_ignored(&mut root, &mut loader.warnings);
    }
    if options.is_stack && !keeps_variables {
        stack_compat::adapt_services(&mut root, &mut loader.warnings);
        defaults::clear_default_volume_names(&mut root, &name);
    }
    let has_v1_names = options.has_v1_names
        || environment.get("COMPOSE_COMPATIBILITY").is_some_and(|it| it == "true" || it == "1");
    defaults::fill_project(&mut root, &name, separator(has_v1_names), &mut loader.budget)?;
    let mut project = Project {
        name,
        dir,
        files: options.files.clone(),
        environment,
        root,
        disabled: YamlNode::default(),
        warnings: loader.unset.iter().map(|name| unset_warning(name)).collect(),
        has_v1_names,
        uses_swarm_rules: options.uses_swarm_rules,
        swarm_rejections: std::mem::take(&mut loader.swarm_rejections),
        variables: None,
        quoted_values: options.quoted_values,
        inputs: ProjectInputs::default(),
    };
    if keeps_variables {
        return Ok(Project { variables: Some(loader.variables), ..project });
    }
    project.apply_profiles(options);
    if options.is_stack {
        stack_compat::relax_dependencies(&mut project);
    }
    for service in project.root.entry("services").children_mut() {
        loader.add_variables(service, &project.environment)?;
    }
    project.warnings.extend(loader.warnings.iter().map(ToString::to_string));
    loader.inputs.add_secrets(&project.root["secrets"], &project.environment);
    loader.inputs.add_secret_env_files(&own_env_files);
    let profiles = project.inputs.profiles;
    project.inputs = ProjectInputs { unset: loader.unset, profiles, ..loader.inputs };
    validate::validate_project(&project)?;
    if !options.is_stack {
        validate::validate_container_names(&project)?;
    }
    Ok(project)
}

/// Scripts look for Compose's two sentences.
fn unset_warning(name: &str) -> String {
    format!(
        "The \"{name}\" variable is not set. Defaulting to a blank string. Set it, write \
         ${{{name}:-VALUE}} for a default, or write $$ for a literal $."
    )
}

/// The name that [`load`] would give the project.
///
/// # Errors
/// A file is missing or wrong, or the name is invalid.
pub fn project_name(options: &LoadOptions, read: ReadFile<'_>) -> Result<String, ComposeError> {
    let dir = project_dir(options)?;
    let mut loader = Loader::with_options(options, read);
    let environment = loader.environment(&options.environment, &options.env_files, &dir)?;
    loader.name(options, &environment, &dir)
}

fn project_dir(options: &LoadOptions) -> Result<String, ComposeError> {
    let first = options.files.first();
    let first = first.ok_or_else(|| Location::default().error("specify a Compose file"))?;
    Ok(if options.dir.is_empty() { path::parent(first) } else { options.dir.clone() })
}

/// The variables of env files, or of `.env` in `dir` if none is named, below those of `outer`.
///
/// # Errors
/// A file is missing or wrong.
pub fn environment(
    outer: &Environment,
    files: &[String],
    dir: &str,
    read: ReadFile<'_>,
) -> Result<Environment, ComposeError> {
    Loader::new(read).environment(outer, files, dir)
}

impl Project {
    /// Puts fields over a service as a later file in `dir` would, without replacing variables.
    ///
    /// # Errors
    /// A value is wrong.
    pub fn override_service(
        &mut self,
        name: &str,
        fields: &serde_json::Value,
        dir: &str,
    ) -> Result<(), ComposeError> {
        let scope = Scope { dir, environment: &self.environment, keeps_variables: false };
        let mut budget = MemoryBudget::new();
        let mut over = yaml::parse("", &fields.to_string(), &mut budget)?.remove(0);
        let converted = scope.base_dirs().convert(&mut over, &SERVICE, "", &mut budget);
        converted.map_err(|error| Location::default().error(error.message))?;
        defaults::fill_from_scope(&mut over, dir, Some(scope.environment), &mut budget)?;
        // A volume that the files do not have is taken by its own name.
        for (kind, volume, _) in crate::project::references(&over) {
            self.root.entry(kind).entry(volume).set_default("name", volume);
        }
        merge(self.root.entry("services").entry(name), over, &SERVICE, MergeRule::Deep);
        Ok(())
    }
}

/// The directory and variables that a file is read with.
#[derive(Clone, Copy)]
struct Scope<'a> {
    dir: &'a str,
    environment: &'a Environment,
    keeps_variables: bool,
}

impl<'a> Scope<'a> {
    fn base_dirs(self) -> BaseDirs<'a> {
        let home = self.environment.get("HOME").map_or("", String::as_str);
        BaseDirs { dir: self.dir, home, keeps_variables: self.keeps_variables }
    }
}

struct Loader<'a> {
    read: ReadFile<'a>,
    budget: MemoryBudget,
    unset: BTreeSet<String>,
    /// By their file, which is read once: it may be a pipe.
    documents: BTreeMap<String, Vec<YamlNode>>,
    /// Files and services that are being resolved, to find cycles.
    chain: Vec<String>,
    /// The variables that were left in place.
    variables: BTreeMap<String, Variable>,
    is_stack: bool,
    uses_swarm_rules: bool,
    quoted_values: QuotedValues,
    warnings: Vec<ComposeError>,
    swarm_rejections: Vec<ComposeError>,
    inputs: ProjectInputs,
}

impl<'a> Loader<'a> {
    fn new(read: ReadFile<'a>) -> Self {
        let (unset, documents, chain, variables, warnings) = Default::default();
        let budget = MemoryBudget::new();
        Self {
            read,
            budget,
            unset,
            documents,
            chain,
            variables,
            is_stack: false,
            uses_swarm_rules: false,
            quoted_values: QuotedValues::Shown,
            warnings,
            swarm_rejections: Vec::new(),
            inputs: ProjectInputs::default(),
        }
    }

    fn with_options(options: &LoadOptions, read: ReadFile<'a>) -> Self {
        let LoadOptions { is_stack, uses_swarm_rules, quoted_values, .. } = *options;
        Self { is_stack, uses_swarm_rules, quoted_values, ..Self::new(read) }
    }

    fn text(&mut self, path: &str, at: &Location) -> Result<Option<String>, ComposeError> {
        let bytes = (self.read)(path)
            .map_err(|reason| at.error(format!("cannot read {path}: {reason}")))?;
        let (Some(bytes), file) = (bytes, Location::of_file(path)) else { return Ok(None) };
        self.budget.spend(bytes.len(), &file)?;
        base::decode_document(&bytes)
            .map(Some)
            .map_err(|reason| file.error(format!("the file {reason}")))
    }

    fn required_text(&mut self, path: &str, at: &Location) -> Result<String, ComposeError> {
        self.text(path, at)?.ok_or_else(|| at.error(format!("no such file: {path}")))
    }

    fn env_file_text(
        &mut self,
        path: &str,
        entry: &YamlNode,
        outer: &Environment,
    ) -> Result<String, ComposeError> {
        let text = match entry["required"].value {
            YamlValue::Bool(false) => self.text(path, &entry.location)?,
            _ => Some(self.required_text(path, &entry.location)?),
        };
        self.inputs.env_files.insert(path.to_owned(), text.is_some());
        self.inputs.env_texts.extend(text.clone().map(|text| (path.to_owned(), text)));

        let text = dotenv::normalize_file(path, &text.unwrap_or_default())?;
        for line in text.lines().map(str::trim).filter(|line| !line.starts_with('#')) {
            // A name without a value takes it from the environment.
            let mark = if line.contains('=') { "" } else { "$" };
            self.inputs.add_variables(&format!("{mark}{line}"), outer);
        }
        Ok(text)
    }

    fn documents(&mut self, path: &str, at: &Location) -> Result<&[YamlNode], ComposeError> {
        if !self.documents.contains_key(path) {
            let text = self.required_text(path, at)?;
            self.documents.insert(path.to_owned(), yaml::parse(path, &text, &mut self.budget)?);
            self.inputs.documents.insert(path.to_owned(), text);
        }
        Ok(&self.documents[path])
    }

    fn environment(
        &mut self,
        outer: &Environment,
        files: &[String],
        dir: &str,
    ) -> Result<Environment, ComposeError> {
        let mut all = Environment::new();
        let nowhere = Location::default();
        let default = path::join(dir, ".env");
        let lookup = |name: &str| outer.get(name).cloned();
        if files.is_empty()
            && !self.uses_swarm_rules
            && let Some(text) = self.text(&default, &nowhere)?
        {
            dotenv::parse(&default, &text, &lookup, &mut all)?;
            self.inputs.add_env_file(&default, text, outer);
        }
        for file in files {
            let text = self.required_text(file, &nowhere)?;
            dotenv::parse(file, &text, &lookup, &mut all)?;
            self.inputs.add_env_file(file, text, outer);
        }
        all.extend(outer.clone());
        self.budget.spend(all.values().map(|value| value.len() + 1).sum(), &nowhere)?;
        Ok(all)
    }

    fn name(
        &mut self,
        options: &LoadOptions,
        all: &Environment,
        dir: &str,
    ) -> Result<String, ComposeError> {
        let nowhere = Location::default();
        let mut of_files = YamlNode::default();
        for file in &options.files {
            let names = self.documents(file, &nowhere)?.iter().map(|document| &document["name"]);
            of_files = names.rev().find(|name| name.is_set()).cloned().unwrap_or(of_files);
        }
        self.interpolate(&mut of_files, all)?;
        let names = [
            options.name.clone(),
            all.get(NAME_VARIABLE).cloned().unwrap_or_default(),
            normalize_name(of_files.text()),
            normalize_name(dir.rsplit('/').next().unwrap_or_default()),
        ];
        // Docker allows capital letters in the name of a stack.
        let folded = |name: &str| if self.is_stack { name.to_lowercase() } else { name.to_owned() };
        match names.into_iter().find(|name| !name.is_empty()).unwrap_or_default() {
            name if !name.is_empty() && folded(&name) == normalize_name(&name) => Ok(name),
            name => Err(nowhere.error(format!(
                "invalid project name \"{name}\": use lowercase letters, digits, - and _, and \
                 begin with a letter or digit"
            ))),
        }
    }

    fn interpolate(
        &mut self,
        node: &mut YamlNode,
        environment: &Environment,
    ) -> Result<(), ComposeError> {
        if node.text().contains('$') && self.is_stack {
            self.inputs.add_variables(node.text(), environment);
            if node.text().contains(NAME_VARIABLE) && !self.uses_swarm_rules {
                node.origin = Origin::NameVariable;
            }
            let expanded = self.expand_for_stack(node, environment)?;
            node.location.template =
                Template::new(node.text(), &expanded, environment, self.quoted_values);
            node.value = expanded.into();
        } else if node.text().contains('$') {
            let text = expand(node.text(), &|name| environment.get(name).cloned(), &mut self.unset);
            node.value = text.map_err(|error| node.error(error.message))?.into();
        }
        self.budget.spend(node.text().len(), &node.location)?;
        node.children_mut().try_for_each(|child| self.interpolate(child, environment))
    }

    fn collect_variables(&mut self, node: &mut YamlNode) {
        interpolate::collect(node.text(), &mut self.variables);
        node.children_mut().for_each(|child| self.collect_variables(child));
    }

    /// Replaces or lists the variables of a service, or of a whole document.
    fn resolve(&mut self, node: &mut YamlNode, scope: Scope<'_>) -> Result<(), ComposeError> {
        if !scope.keeps_variables {
            return self.interpolate(node, scope.environment);
        }
        self.collect_variables(node);
        let YamlValue::Map(fields) = &mut node.value else { return Ok(()) };
        for (key, field) in fields {
            match key.as_str() {
                // Other files can only be found by their real paths.
                "include" | "extends" => self.interpolate(field, scope.environment)?,
                "services" => field.children_mut().try_for_each(|it| self.resolve(it, scope))?,
                _ => {}
            }
        }
        Ok(())
    }

    fn enter(&mut self, step: String, at: &Location) -> Result<(), ComposeError> {
        if let Some(first) = self.chain.iter().position(|known| *known == step) {
            let cycle = self.chain[first..].join(" -> ");
            return Err(at.error(format!("cycle detected: {cycle} -> {step}")));
        }
        if self.chain.len() == CHAIN_MAX {
            return Err(
                at.error(format!("`include` and `extends` can be nested at most {CHAIN_MAX} deep"))
            );
        }
        self.chain.push(step);
        Ok(())
    }

    /// The files of the project, or of one entry of `include`, merged.
    fn files(
        &mut self,
        files: &[String],
        scope: Scope<'_>,
        at: &Location,
    ) -> Result<YamlNode, ComposeError> {
        let mut root = YamlNode::default();
        for file in files {
            self.enter(file.clone(), at)?;
            for document in self.documents(file, at)?.to_vec() {
                let document = self.document(file, document, scope)?;
                if self.uses_swarm_rules {
                    // Docker reads only the first document of a file.
                    swarm::merge::merge_document(&mut root, document);
                    break;
                }
                merge(&mut root, document, &PROJECT, MergeRule::Deep);
                strip_tags(&mut root);
            }
            self.chain.pop();
        }
        for service in root.entry("services").children_mut().filter(|item| item.is_present()) {
            let environment = (!scope.keeps_variables).then_some(scope.environment);
            defaults::fill_from_scope(service, scope.dir, environment, &mut self.budget)?;
        }
        Ok(root)
    }

    fn document(
        &mut self,
        file: &str,
        mut own: YamlNode,
        scope: Scope<'_>,
    ) -> Result<YamlNode, ComposeError> {
        if !matches!(own.value, YamlValue::Map(_) | YamlValue::Null) {
            return Err(own.error("a Compose file must be a mapping: start it with `services:`"));
        }
        self.resolve(&mut own, scope)?;
        if self.uses_swarm_rules && !scope.keeps_variables {
            swarm::fields::prepare_document(&mut own, &mut self.swarm_rejections);
        }
        if self.is_stack {
            stack_compat::remove_swarm_fields(&mut own, &mut self.warnings);
        }
        // A copy of the budget stops the conversion early. The result is paid for as a whole.
        scope.base_dirs().convert(&mut own, &PROJECT, "", &mut self.budget.clone())?;
        self.budget.spend(own.size_estimate(), &own.location)?;
        let mut whole = YamlNode::default();
        for entry in own.remove("include").items() {
            merge(&mut whole, self.include(entry, scope)?, &PROJECT, MergeRule::Deep);
        }
        merge(&mut whole, own, &PROJECT, MergeRule::Deep);
        let siblings = whole["services"].clone();
        for service in whole.entry("services").children_mut() {
            self.extend(service, (file, &siblings), scope)?;
            if self.uses_swarm_rules && !scope.keeps_variables && service.is_present() {
                self.add_swarm_variables(service, scope.environment)?;
            }
        }
        Ok(whole)
    }

    fn include(&mut self, entry: &YamlNode, scope: Scope<'_>) -> Result<YamlNode, ComposeError> {
        let paths = |key: &str| entry[key].texts().map(str::to_owned).collect::<Vec<_>>();
        let files = paths("path");
        let first = files.first().ok_or_else(|| entry.error("include: `path` is missing"))?;
        let dir = entry["project_directory"].scalar().unwrap_or_else(|| path::parent(first));
        let environment = self.environment(scope.environment, &paths("env_file"), &dir)?;
        let scope = Scope { dir: &dir, environment: &environment, ..scope };
        let mut included = self.files(&files, scope, &entry.location)?;
        included.map_mut().retain(|key, _| !key.starts_with("x-"));
        Ok(included)
    }

    /// Puts a service over its base. `siblings` are those services of `file` that are converted.
    fn extend(
        &mut self,
        service: &mut YamlNode,
        (file, siblings): (&str, &YamlNode),
        scope: Scope<'_>,
    ) -> Result<(), ComposeError> {
        let extends = service.remove("extends");
        let none = YamlNode::default();
        if !extends.is_present() {
            return Ok(());
        }
        let name = extends["service"].text();
        let dir = path::parent(extends["file"].text());
        let (file, siblings, scope) = match extends["file"].text() {
            "" => (file, siblings, scope),
            other => (other, &none, Scope { dir: &dir, ..scope }),
        };
        self.enter(format!("{name} of {file}"), &extends.location)?;
        let mut base = match siblings.get(name) {
            Some(base) => base.clone(),
            None => self.service_of(file, &extends["service"], scope)?,
        };
        self.budget.spend(base.size_estimate(), &extends.location)?;
        self.extend(&mut base, (file, siblings), scope)?;
        self.chain.pop();
        strip_tags(&mut base);
        let own = std::mem::take(&mut service.value);
        merge(&mut base, service.with_value(own), &SERVICE, MergeRule::Deep);
        service.value = base.value;
        Ok(())
    }

    /// Loads one service from a file. Errors in its other services are ignored.
    fn service_of(
        &mut self,
        file: &str,
        at: &YamlNode,
        scope: Scope<'_>,
    ) -> Result<YamlNode, ComposeError> {
        let name = at.text();
        let all = self.documents(file, &at.location)?.iter().map(|document| &document["services"]);
        let Some(mut base) = all.clone().rev().find_map(|services| services.get(name)).cloned()
        else {
            let hint = suggestion(name, all.flat_map(YamlNode::keys));
            return Err(at.error(format!("extends: {file} has no service `{name}`{hint}")));
        };
        self.resolve(&mut base, scope)?;
        let path = format!("services.{name}");
        scope.base_dirs().convert(&mut base, &SERVICE, &path, &mut self.budget.clone())?;
        Ok(base)
    }

    /// Swarm takes every value literally, so a stack's file may have text that Compose rejects.
    fn parse_env_file(
        &mut self,
        path: &str,
        text: &str,
        lookup: Lookup<'_>,
        variables: &mut Environment,
    ) -> Result<(), ComposeError> {
        let Err(error) = dotenv::parse(path, text, lookup, variables) else { return Ok(()) };
        // `${NAME:?}` is a check that the author wants to fail.
        if !self.is_stack || error.kind == ErrorKind::RequiredVariable {
            return Err(error);
        }
        // The error's own message may quote part of a password.
        let message = "Compose's rules reject this line, so this file's values are taken literally";
        self.warnings.push(error.location.error(message));
        dotenv::parse_raw(text, lookup, variables);
        Ok(())
    }

    /// Adds `env_file` to a service's environment, and `label_file` to its labels.
    fn add_variables(
        &mut self,
        service: &mut YamlNode,
        outer: &Environment,
    ) -> Result<(), ComposeError> {
        for (files, field) in [("env_file", "environment"), ("label_file", "labels")] {
            let mut variables = Environment::new();
            let lookup = |name: &str| outer.get(name).cloned().or(service[field][name].scalar());
            for file in service[files].items() {
                let path = file.get("path").unwrap_or(file).text();
                let text = self.env_file_text(path, file, outer)?;
                match file["format"].text() {
                    "raw" => dotenv::parse_raw(&text, &lookup, &mut variables),
                    _ => self.parse_env_file(path, &text, &lookup, &mut variables)?,
                }
            }
            for (name, value) in variables {
                let template = Template::of_file(&value, self.quoted_values);
                let mut value = service[files].with_value(value);
                value.location.template = Some(template);
                self.budget.spend(value.size_estimate(), &value.location)?;
                service.entry(field).map_mut().entry(name).or_insert(value);
            }
        }
        Ok(())
    }
}

fn normalize_name(text: &str) -> String {
    let mut name = text.to_lowercase();
    name.retain(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_'));
    name.trim_start_matches(['-', '_']).to_owned()
}

/// Sets the project's name, and has that name in its files.
pub const NAME_VARIABLE: &str = "COMPOSE_PROJECT_NAME";
/// The variable that lists the active profiles, unless the command names any.
pub const PROFILES_VARIABLE: &str = "COMPOSE_PROFILES";
const CHAIN_MAX: usize = 64;
