//! Refuses a deploy that lacks a variable of the last one, if that changes the result.
//!
//! For example, `${ADDRESS}:5432:5432` from a shell without `ADDRESS` would open a private port.

use std::collections::BTreeSet;

use compose::Project;
use docker_api::object::{StackFiles, StoredInputs};

use super::files::StackReader;
use super::plan::DeployPlan;
use super::record::{self, readable};
use crate::client::Daemon;
use crate::error::CliError;

pub(super) async fn check(
    daemon: &mut Daemon,
    reader: &StackReader,
    project: &Project,
    plan: &DeployPlan,
) -> Result<(), CliError> {
    let unset = unset_variables(project);
    if unset.is_empty() || plan.changes_nothing() {
        return Ok(());
    }

    let mut lost = BTreeSet::new();
    // The services may still have the values of the deploy before one that has failed.
    for query in ["", "?previous=1"] {
        let path = |route: &str| record::path(&project.name, &format!("/{route}{query}"));
        let Some(last) = readable(daemon.get::<StackFiles>(&path("source")).await)? else { break };
        let had = |name: &&&str| last.source.variables.iter().any(|it| it == **name);
        let names = Vec::from_iter(unset.iter().filter(had));

        if !names.is_empty() {
            let stored = readable(daemon.get::<StoredInputs>(&path("inputs")).await)?;
            let values = stored.unwrap_or_default().inputs.variables;
            // The value of a secret isn't stored, so it can't be compared.
            let is_harmless = |name: &str| {
                values.get(name).is_some_and(|value| reader.is_same_with(name, &value.0))
            };
            lost.extend(names.into_iter().copied().filter(|name| !is_harmless(name)));
        }
        if last.is_finished {
            break;
        }
    }

    let Some(first) = lost.first() else { return Ok(()) };
    let hint = format!(
        "set the missing variables; to use an empty value or a `:-` default on purpose, set them \
         to an empty string once, as in `{first}=`"
    );
    let names = Vec::from_iter(lost).join(", ");
    let message = format!(
        "the last deploy of stack {} had {names}, and this one doesn't; nothing was changed",
        project.name
    );
    Err(CliError::failed(message).hint(hint))
}

/// The variables that the files refer to, or pass on to a container, and that have no value.
pub(super) fn unset_variables(project: &Project) -> BTreeSet<&str> {
    let referenced = project.inputs.variables.iter().filter(|(_, is_set)| !**is_set);
    let mut unset = BTreeSet::from_iter(referenced.map(|(name, _)| name.as_str()));
    for (name, value) in project.services().flat_map(|(_, it)| it["environment"].entries()) {
        let is_inherited = !value.is_present() || (project.uses_swarm_rules && !value.is_set());
        unset.extend((is_inherited && !project.environment.contains_key(name)).then_some(name));
    }
    unset
}
