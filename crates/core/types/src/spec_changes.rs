//! Describes the difference between two service specs in a few words, for the version history.
//!
//! Environment variables are named, but their values are never shown.

use std::collections::BTreeSet;

use crate::{FileRevisions, ServiceMode, ServiceSpec, labels};

/// A spec with the revisions of its secrets and configs.
pub type SpecWithFiles<'a> = (&'a ServiceSpec, &'a FileRevisions);

/// More variables than this are counted instead of named.
const VARIABLES_NAMED_MAX: usize = 3;

/// Lists what changed from `old` to `new`, apart from the settings that don't create a version.
#[must_use]
pub fn describe_version_changes(old: SpecWithFiles<'_>, new: SpecWithFiles<'_>) -> Vec<String> {
    let mut changes = Vec::new();
    let mut rest = old.0.restored_over(new.0);
    let container = &new.0.task.container;
    if rest.task.container.image != container.image {
        changes.push("image".to_owned());
    }
    changes.extend(changed_variables(&rest.task.container.env, &container.env));
    changes.extend(changed_files(old, new));
    // Copy what has been described, so that the comparisons below only see the remainder.
    rest.task.container.image.clone_from(&container.image);
    rest.task.container.env.clone_from(&container.env);
    rest.task.container.registry_auth.clone_from(&container.registry_auth);
    let was = &mut rest.task.container;
    let named = [
        (take_over(&mut was.command, &container.command), "entrypoint"),
        (take_over(&mut was.args, &container.args), "command"),
        (take_over(&mut was.healthcheck, &container.healthcheck), "health check"),
        (take_over(&mut was.mounts, &container.mounts), "mounts"),
        (take_over(&mut was.secrets, &container.secrets), "mounted secrets"),
        (take_over(&mut was.configs, &container.configs), "mounted configs"),
    ];
    let wanted = new.0;
    let parts = [
        (rest.task.container != *container, "container settings"),
        (rest.task.resources != wanted.task.resources, "resources"),
        (rest.task.placement != wanted.task.placement, "placement"),
        (rest.task.networks != wanted.task.networks, "networks"),
        (rest.task.restart != wanted.task.restart, "restart policy"),
        (rest.task.log_driver != wanted.task.log_driver, "logging"),
        (rest.endpoint != wanted.endpoint, "ports"),
        (rest.mode != wanted.mode, "job size"),
        (rest.update != wanted.update || rest.rollback != wanted.rollback, "update settings"),
        (!user_labels(&rest).eq(user_labels(wanted)), "labels"),
    ];
    let differing = named.into_iter().chain(parts).filter(|(differs, _)| *differs);
    changes.extend(differing.map(|(_, name)| name.to_owned()));
    changes
}

/// Copies `new` over `old`, and returns `true` if they differed.
fn take_over<T: Clone + PartialEq>(old: &mut T, new: &T) -> bool {
    std::mem::replace(old, new.clone()) != *new
}

/// Lists the changes from `old` to `new` that don't create a version.
#[must_use]
pub fn describe_runtime_changes(old: &ServiceSpec, new: &ServiceSpec) -> Vec<String> {
    let mut changes = Vec::new();
    if let (ServiceMode::Replicated(from), ServiceMode::Replicated(to)) = (old.mode, new.mode)
        && from != to
    {
        changes.push(format!("scaling from {from} to {to}"));
    }
    if old.task.force_update != new.task.force_update {
        changes.push("a restart".to_owned());
    }
    if old.is_stopped() != new.is_stopped() {
        changes.push(if new.is_stopped() { "a stop" } else { "a start" }.to_owned());
    }
    changes
}

/// `stack deploy` repeats the image in a label, which is not a change of its own.
fn user_labels(spec: &ServiceSpec) -> impl Iterator<Item = (&String, &String)> {
    spec.labels.iter().filter(|(key, _)| *key != labels::STACK_IMAGE)
}

fn changed_variables(old: &[String], new: &[String]) -> Option<String> {
    let old: BTreeSet<&String> = old.iter().collect();
    let new: BTreeSet<&String> = new.iter().collect();
    let names = old.symmetric_difference(&new).filter_map(|entry| entry.split('=').next());
    let names = Vec::from_iter(names.collect::<BTreeSet<_>>());
    match names.len() {
        0 => None,
        1..=VARIABLES_NAMED_MAX => Some(format!("environment ({})", names.join(", "))),
        count => Some(format!("environment ({count} variables)")),
    }
}

fn changed_files(old: SpecWithFiles<'_>, new: SpecWithFiles<'_>) -> BTreeSet<String> {
    let container = &new.0.task.container;
    let secrets = container.secrets.iter().map(|file| ("secret", file));
    let configs = container.configs.iter().map(|file| ("config", file));
    let changed = secrets.chain(configs).filter(|(_, file)| {
        old.1.get(&file.id).is_some_and(|revision| new.1.get(&file.id) != Some(revision))
    });
    changed.map(|(kind, file)| format!("{kind} {}", file.name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_named_without_the_values_of_variables() {
        let mut old = ServiceSpec::default();
        old.task.container.env = vec!["KEEP=1".into(), "PASSWORD=old".into()];
        let mut new = old.clone();
        new.task.container.image = "web:2".into();
        new.task.container.env = vec!["KEEP=1".into(), "PASSWORD=new".into(), "V=2".into()];
        new.task.container.args = vec!["--password=new".into()];
        new.task.placement.max_replicas = 1;
        new.labels.insert(labels::STACK_IMAGE.into(), "web:2".into());
        new.mode = ServiceMode::Replicated(4);
        let none = FileRevisions::new();
        assert_eq!(
            describe_version_changes((&old, &none), (&new, &none)),
            ["image", "environment (PASSWORD, V)", "command", "placement"]
        );
        assert_eq!(describe_runtime_changes(&old, &new), ["scaling from 1 to 4"]);
    }
}
