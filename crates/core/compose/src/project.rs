//! A resolved Compose project, with service selection and start order.
//!
//! Every reference of an enabled service resolves, and dependencies have no cycles.

use std::collections::{BTreeMap, BTreeSet};

use types::labels::{self, LabelObject, PREFIX};
use types::web::{HTTP_AUTH, HTTP_CERT, HTTP_CLIENTS};

use crate::error::suggestion;
use crate::fields::{self, FieldEffect, PROJECT, RESOURCES};
use crate::{ComposeError, Environment, LoadOptions, Location, Variable, YamlNode, render};

#[derive(Clone, Debug, Default)]
pub struct Project {
    pub name: String,
    pub dir: String,
    pub files: Vec<String>,
    /// The caller's variables, and those of env files.
    pub environment: Environment,
    /// `services`, `networks` and so on, in their long forms.
    pub root: YamlNode,
    /// Services that a profile or a selection leaves out.
    pub disabled: YamlNode,
    pub warnings: Vec<String>,
    /// See [`LoadOptions::has_v1_names`].
    pub has_v1_names: bool,
    /// See [`LoadOptions::uses_swarm_rules`].
    pub uses_swarm_rules: bool,
    /// The parts of the files that Swarm's rules don't allow, if the project uses these rules.
    pub swarm_rejections: Vec<ComposeError>,
    /// The variables that the files refer to. It is `Some` only if they were left in place.
    pub variables: Option<BTreeMap<String, Variable>>,
    pub inputs: crate::ProjectInputs,
    pub quoted_values: crate::QuotedValues,
}

/// What a project is deployed as.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeployTarget {
    Containers,
    Stack,
}

impl Project {
    pub fn services(&self) -> impl Iterator<Item = (&str, &YamlNode)> {
        self.root["services"].entries()
    }

    /// # Errors
    /// There is no such service among the enabled ones.
    pub fn service(&self, name: &str) -> Result<&YamlNode, ComposeError> {
        self.root["services"].get(name).ok_or_else(|| {
            let hint = suggestion(name, self.root["services"].keys());
            Location::default().error(format!("no such service: {name}{hint}"))
        })
    }

    /// The image of a service, or the name that a build gives it.
    #[must_use]
    pub fn image(&self, name: &str) -> String {
        let image = self.any_service(name)["image"].scalar();
        image.unwrap_or_else(|| self.scoped_name(&[name]))
    }

    /// Joins the project's name and these parts into the name of a container or an image.
    #[must_use]
    pub fn scoped_name(&self, parts: &[&str]) -> String {
        [&[self.name.as_str()], parts].concat().join(separator(self.has_v1_names))
    }

    /// `None` if the files don't specify a number.
    #[must_use]
    pub fn replicas(&self, name: &str) -> Option<u64> {
        let service = &self.root["services"][name];
        let mut counts = [&service["scale"], &service["deploy"]["replicas"]].into_iter();
        counts.find(|count| count.is_present()).map(|count| count.int().unsigned_abs())
    }

    /// `true` if another service waits for this one to complete.
    #[must_use]
    pub fn is_awaited(&self, name: &str) -> bool {
        let mut conditions =
            self.services().map(|(_, item)| &item["depends_on"][name]["condition"]);
        conditions.any(|condition| condition.text() == "service_completed_successfully")
    }

    /// The model as `docker compose config --format json` has it, before it doubles each `$`.
    #[must_use]
    pub fn to_json(&self) -> serde_json::Value {
        let mut shown = render::project(&self.root);
        // If variables are left in place, these files have not been read.
        for (name, service) in self.services().filter(|_| self.variables.is_some()) {
            if service["env_file"].is_set() {
                shown["services"][name]["env_file"] = service["env_file"].to_json();
            }
        }
        shown
    }

    pub(crate) fn apply_profiles(&mut self, options: &LoadOptions) {
        let variable =
            self.environment.get(crate::PROFILES_VARIABLE).filter(|_| options.profiles.is_empty());
        let named = options.services.iter().map(|name| &self.root["services"][name]["profiles"]);
        let listed = variable.into_iter().flat_map(|list| list.split(',')).map(str::trim);
        let chosen = Vec::from_iter(options.profiles.iter().map(String::as_str).chain(listed));
        self.inputs.profiles = chosen.join(",");

        let active = BTreeSet::from_iter(chosen.into_iter().chain(named.flat_map(YamlNode::texts)));
        let is_enabled = |profiles: &YamlNode| {
            !profiles.is_set() || profiles.texts().chain(["*"]).any(|name| active.contains(name))
        };
        let enabled = self.services().filter(|(_, service)| is_enabled(&service["profiles"]));
        self.disable_others(&enabled.map(|(name, _)| name.to_owned()).collect());
    }

    fn disable_others(&mut self, names: &BTreeSet<String>) {
        let services = self.root.entry("services").map_mut();
        self.disabled.map_mut().extend(services.extract_if(.., |name, _| !names.contains(name)));
    }

    /// These services, and all that they depend on.
    ///
    /// # Errors
    /// A name is no service's.
    pub fn with_dependencies(&self, names: &[String]) -> Result<BTreeSet<String>, ComposeError> {
        let mut all = BTreeSet::new();
        let mut open = names.to_vec();
        while let Some(name) = open.pop() {
            let service = self.service(&name)?;
            if all.insert(name) {
                open.extend(self.dependencies(service).map(str::to_owned));
            }
        }
        Ok(all)
    }

    /// Disables all other services, and forgets dependencies on them.
    pub fn select(&mut self, names: &BTreeSet<String>) {
        self.disable_others(names);
        for service in self.root.entry("services").children_mut() {
            service.entry("depends_on").map_mut().retain(|name, _| names.contains(name));
        }
    }

    /// Removes networks, volumes, secrets and configs that no enabled service uses.
    pub fn drop_unused(&mut self) {
        let used = self.services().flat_map(|(_, service)| references(service));
        let mut used: BTreeSet<_> = used.map(|(kind, name, _)| (kind, name.to_owned())).collect();
        // The proxy reads these secrets, so no container has to mount them.
        for (_, service) in self.services() {
            for label in [HTTP_AUTH, HTTP_CERT, HTTP_CLIENTS] {
                let wanted = service["deploy"]["labels"][label].text().trim();
                let secrets = self.root["secrets"].entries().filter(|_| !wanted.is_empty());
                let named = secrets.filter(|(key, it)| [key, it["name"].text()].contains(&wanted));
                used.extend(named.map(|(key, _)| ("secrets", key.to_owned())));
            }
        }
        // A mount can name a cluster volume by its group, and such a volume can have secrets.
        let mounts = || self.services().flat_map(|(_, service)| service["volumes"].items());
        for (key, volume) in self.root["volumes"].entries() {
            if mounts().any(|mount| crate::csi::is_in_group(volume, mount["source"].text())) {
                used.insert(("volumes", key.to_owned()));
            }
            let secrets = volume[crate::csi::SPEC]["secrets"].items().iter();
            used.extend(secrets.map(|item| ("secrets", item["secret"].text().to_owned())));
        }
        for kind in RESOURCES {
            self.root.entry(kind).map_mut().retain(|name, _| used.contains(&(kind, name.clone())));
        }
    }

    /// The enabled services that this one depends on.
    pub fn dependencies<'a>(&'a self, service: &'a YamlNode) -> impl Iterator<Item = &'a str> {
        service["depends_on"].keys().filter(|name| self.root["services"][name].is_present())
    }

    /// The services, each after those that it depends on.
    ///
    /// # Errors
    /// Dependencies form a cycle. A project that was loaded has none.
    pub fn start_order(&self) -> Result<Vec<&str>, ComposeError> {
        let services = &self.root["services"];
        let mut order = Vec::new();
        let mut is_done = BTreeMap::new();
        // A walk in depth with a stack of its own: a chain may be as long as the file.
        let mut open: Vec<(&str, bool)> = services.keys().map(|name| (name, false)).collect();
        open.reverse();
        while let Some((name, returns)) = open.pop() {
            match is_done.get(name) {
                Some(true) => {}
                Some(false) if returns => {
                    is_done.insert(name, true);
                    order.push(name);
                }
                Some(false) => {
                    let path = open.iter().filter(|(_, returns)| *returns).map(|(name, _)| *name);
                    let cycle: Vec<&str> = path.skip_while(|other| *other != name).collect();
                    let text =
                        format!("dependency cycle detected: {} -> {name}", cycle.join(" -> "));
                    return Err(services[name]["depends_on"].error(text));
                }
                None => {
                    is_done.insert(name, false);
                    open.push((name, true));
                    open.extend(self.dependencies(&services[name]).map(|other| (other, false)));
                }
            }
        }
        Ok(order)
    }

    /// Lists the fields that the target doesn't support, each with its position and a workaround.
    #[must_use]
    pub fn unsupported_fields(&self, target: DeployTarget) -> Vec<ComposeError> {
        let mut all = self.swarm_rejections.clone();
        fields::visit(&self.root, &PROJECT, "", &mut |path, field, parent| {
            if let FieldEffect::Unsupported(advice) = field.effect(target)
                && parent[field.name].is_set()
                && (field.name != "pre_start"
                    || crate::pre_start::pre_deploy_label(parent).is_none())
            {
                all.push(parent[field.name].error(format!("{path}: {advice}")));
            }
        });
        all
    }

    /// Lists the fields that have no effect on the target, or not the usual one.
    #[must_use]
    pub fn field_warnings(&self, target: DeployTarget) -> Vec<ComposeError> {
        let mut all = Vec::new();
        fields::visit(&self.root, &PROJECT, "", &mut |path, field, parent| {
            let value = &parent[field.name];
            let text = match field.effect(target) {
                FieldEffect::Ignored(advice) => format!("{path} is ignored: {advice}"),
                _ if field.name == "container_name" && target == DeployTarget::Stack => {
                    format!("{path} becomes a network alias, because tasks are named automatically")
                }
                _ => return,
            };
            all.extend(value.is_set().then(|| value.error(text)));
        });
        all.extend(crate::csi::unused_specs(self));
        if target == DeployTarget::Containers {
            all.extend(self.ignored_labels());
        }
        all
    }

    /// Shoal's labels that only act in a stack. The daemon warns of those that are unknown to it,
    /// or that belong on another kind of object.
    fn ignored_labels(&self) -> Vec<ComposeError> {
        let mut all = Vec::new();
        fields::visit(&self.root, &PROJECT, "", &mut |path, field, parent| {
            if field.name != "labels" {
                return;
            }
            let (kind, rest) = path.split_once('.').unwrap_or_default();
            let key = self.root[kind].keys().filter(|key| rest.starts_with(&format!("{key}.")));
            let key = key.max_by_key(|key| key.len()).unwrap_or_default();
            let place = &rest[key.len()..];

            for (label, value) in parent["labels"].entries() {
                let Some(advice) = label_advice(kind, place, parent, label) else { continue };
                let owner = format!("{} {key}", kind.trim_end_matches('s'));
                all.push(value.error(format!("the label {label} of {owner} is ignored: {advice}")));
            }
        });
        all
    }
}

/// Says what a label needs if `compose up` ignores it. `place` is its map's path in the object.
fn label_advice(kind: &str, place: &str, parent: &YamlNode, label: &str) -> Option<&'static str> {
    const NEEDS_STACK: &str = "it needs `shoal stack deploy`";

    label.strip_prefix(PREFIX)?;
    let is_for = |object| labels::find(label).is_some_and(|it| it.objects.contains(&object));
    match (kind, place) {
        ("services", ".labels") => None,
        ("services", ".build.labels") => Some("it has no effect on an image"),
        _ if parent["external"].is_set() => Some("an external object keeps its own labels"),
        // The cluster backs up any of its nodes' volumes, but only moves those of services.
        ("volumes", _) if label.starts_with(labels::BACKUP) || label == labels::TIME_ZONE => None,
        ("volumes", _) => is_for(LabelObject::Volume).then_some(NEEDS_STACK),
        ("networks", _) if parent["driver"].text() == "overlay" => None,
        ("networks", _) => is_for(LabelObject::Network).then_some(NEEDS_STACK),
        _ => Some(NEEDS_STACK),
    }
}

pub(crate) const fn separator(has_v1_names: bool) -> &'static str {
    if has_v1_names { "_" } else { "-" }
}

/// Kind, name and place of each top-level resource that a service names.
pub(crate) fn references(
    service: &YamlNode,
) -> impl Iterator<Item = (&'static str, &str, &YamlNode)> {
    let volumes = service["volumes"].items().iter();
    let volumes = volumes.filter(|item| match item["type"].text() {
        "volume" => item["source"].is_set(),
        "cluster" => !item["source"].text().starts_with("group:"),
        _ => false,
    });
    let secrets = service["secrets"].items().iter().chain(service["build"]["secrets"].items());
    let mounted = (volumes.map(|item| ("volumes", item)))
        .chain(secrets.map(|item| ("secrets", item)))
        .chain(service["configs"].items().iter().map(|item| ("configs", item)));
    let named = |kind| service[kind].entries().map(move |(name, at)| (kind, name, at));
    let named = ["networks", "models"].into_iter().flat_map(named);
    named.chain(mounted.map(|(kind, item)| (kind, item["source"].text(), item)))
}
