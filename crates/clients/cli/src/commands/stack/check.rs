//! Checks a whole deploy before anything changes.

use compose::Project;
use docker_api::object::StackCheck;
use types::web::LabelDialect;
use types::{Fault, ServiceSpec};

use super::plan::{DeployPlan, PlanOptions};
use super::record;
use crate::client::Daemon;
use crate::error::CliError;
use crate::output::printable;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("you may not deploy this stack")]
pub(super) struct Skipped;

/// Has the managers try the plan on a copy of their state, and prints their warnings. Returns the
/// reason if they haven't tried it.
pub(super) async fn on_managers(
    daemon: &mut Daemon,
    project: &Project,
    plan: &DeployPlan,
    options: &PlanOptions,
) -> Result<Option<Skipped>, CliError> {
    let path =
        record::path(&project.name, if has_stored_values() { "/check?stored=1" } else { "/check" });
    match daemon.post::<StackCheck>(&path, &plan.steps(options)).await {
        Ok(check) => {
            for warning in &check.warnings {
                eprintln!("WARNING: {}", printable(&plan.fields.hide_in(warning)));
            }
            Ok(check.skipped.then_some(Skipped))
        }
        Err(error) => Err(plan.fields.hide_in_error(error).locate(project)),
    }
}

/// `true` if the dashboard has supplied values that another caller may have stored.
pub(super) fn has_stored_values() -> bool {
    crate::supplied_inputs::get().is_some_and(|it| it.has_stored_values)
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
