//! Checks a whole deploy before anything changes.

use compose::Project;
use docker_api::object::{DeploySteps, StackCheck};
use types::web::LabelDialect;
use types::{Fault, ServiceSpec};

use super::record;
use crate::client::Daemon;
use crate::error::CliError;
use crate::output::printable;

/// A larger plan would exceed the daemon's limit for a request.
const PLAN_BYTES_MAX: usize = 7 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Skipped {
    #[error("you may not deploy this stack")]
    Permission,
    #[error("the changes are larger than 7 MiB")]
    TooLarge,
}

/// Has the managers try the plan on a copy of their state, and prints their warnings. Returns the
/// reason if they haven't tried it.
pub(super) async fn on_managers(
    daemon: &mut Daemon,
    project: &Project,
    steps: &DeploySteps,
) -> Result<Option<Skipped>, CliError> {
    let plan = serde_json::json!(steps);
    if plan.to_string().len() > PLAN_BYTES_MAX {
        return Ok(Some(Skipped::TooLarge));
    }

    let is_stored = crate::supplied_inputs::get().is_some_and(|it| it.has_stored_values);
    let path = record::path(&project.name, if is_stored { "/check?stored=1" } else { "/check" });
    match daemon.post::<StackCheck>(&path, &plan).await {
        Ok(check) => {
            check.warnings.iter().for_each(|warning| eprintln!("WARNING: {}", printable(warning)));
            Ok(check.skipped.then_some(Skipped::Permission))
        }
        Err(error) => Err(error.locate(project)),
    }
}

pub(super) fn warn_of_skipped(reason: &dyn std::fmt::Display) {
    eprintln!(
        "WARNING: published ports, host names, external objects, quotas and permissions weren't \
         checked against the cluster: {reason}"
    );
}

/// The checks of labels that need no cluster. A deploy leaves them to the managers, which accept a
/// fault that the running service already has.
pub(super) fn labels(spec: &ServiceSpec) -> Result<(), Fault> {
    spec.validate_delivery(None)?;
    spec.validate_volumes()?;
    spec.follow_tag_period()?;
    // Whether Traefik's labels count is a setting of the cluster.
    spec.web(LabelDialect::Shoal).map(drop)
}

#[cfg(test)]
mod tests;
