//! Reports secret drivers that a manager lacks, and tasks that wait for a failing driver.

use std::collections::BTreeSet;

use state::Snapshot;
use types::{PluginKind, PluginRef, Service, short_plugin_name};

use crate::{Problem, ProblemKind, Subject};

/// Any manager may become the leader, so each of them needs every driver.
pub(crate) fn missing_plugins(view: &Snapshot) -> impl Iterator<Item = Problem> {
    let drivers = view.secrets_and_configs().filter_map(|secret| secret.spec.driver_name());
    let drivers: BTreeSet<&str> = drivers.map(short_plugin_name).collect();

    drivers.into_iter().filter_map(|name| {
        let plugin = PluginRef { kind: PluginKind::SecretProvider, name: name.to_owned() };
        let managers = view.managers().filter(|node| !node.is_lost());
        let lacking = managers.filter(|node| !plugin.is_among(&node.description.plugins));
        let mut lacking: Vec<&str> = lacking.map(|node| node.hostname()).collect();
        lacking.sort_unstable();

        let noun = if lacking.len() == 1 { "manager" } else { "managers" };
        (!lacking.is_empty()).then(|| {
            Problem::new(
                ProblemKind::SecretUnavailable,
                Subject::named("plugin", name),
                format!("secret driver {name} is not running on {noun} {}", lacking.join(", ")),
                "check `shoal plugin ls` there, or run `shoal plugin install --cluster`".to_owned(),
            )
        })
    })
}

/// An update that waits for a driver keeps its old tasks, so no other problem would show it.
pub(crate) fn failed_fetch(view: &Snapshot, service: &Service) -> Option<Problem> {
    if !view.uses_secret_drivers(&service.spec.task) {
        return None;
    }
    let tasks = view.tasks_of_service(service.id);
    let mut waiting = tasks.filter(|task| task.is_active() && task.status.awaits_secrets());
    let error = waiting.find_map(|task| task.status.error.as_deref())?;

    let name = &service.spec.name;
    let problem = Problem::new(
        ProblemKind::SecretUnavailable,
        Subject { kind: "service", name: name.clone(), id: service.id.to_string() },
        format!("a task of service {name} {error}"),
        "check the provider and the secret's labels; Shoal retries automatically".to_owned(),
    );
    Some(problem.about(crate::services::AVAILABILITY))
}
