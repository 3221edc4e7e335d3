//! Has Shoal's managers try a group's plan on a copy of their state: first the check that every
//! deploy gets, and then the scheduler.

use docker_api::object::{DeploySteps, PlacementCheck, PlacementRequest, ServiceToPlace};
use docker_api::percent_encode;
use serde::Serialize;
use serde::de::DeserializeOwned;
use swarm_import::json::name_of;
use swarm_import::{GroupPlan, Side, TrialService};
use types::{ErrorCode, ServiceSpec};

use super::clusters::Clusters;
use crate::error::CliError;

/// Adds the managers' objections to the plan's blockers.
pub(super) async fn check(clusters: &Clusters, plan: &mut GroupPlan) -> Result<(), CliError> {
    let Some(trial) = plan.trial.take() else { return Ok(()) };
    let mut services = Vec::new();
    let total = trial.services.len();
    for TrialService { spec, tasks } in trial.services {
        let name = name_of(&spec).to_owned();
        let tasks = u32::try_from(tasks).unwrap_or(u32::MAX);
        match docker_api::decode_value::<ServiceSpec>(spec) {
            Ok(spec) => services.push(ServiceToPlace { spec, tasks }),
            Err(fault) => drop(plan.blockers.insert(format!("{name}: {fault}"))),
        }
    }
    if services.len() < total {
        return Ok(());
    }

    let steps = DeploySteps {
        resources: trial.resources,
        services: services.iter().map(|it| (it.spec.clone(), true)).collect(),
        ..DeploySteps::default()
    };
    let path = format!("/shoal/stacks/{}/check", percent_encode(plan.record.name()));
    // Its warnings are about new, empty volumes, but an import brings the data along.
    if ask::<serde_json::Value>(clusters, plan, &path, &steps).await?.is_none() {
        return Ok(());
    }

    services.retain(|service| service.tasks > 0);
    let nodes = plan.record.nodes.iter().filter(|node| !node.new_labels.is_empty());
    let node_labels = nodes.map(|node| (node.shoal.clone(), node.new_labels.clone())).collect();
    let request = PlacementRequest { node_labels, services };
    let placement: Option<PlacementCheck> =
        ask(clusters, plan, "/shoal/placement/check", &request).await?;
    for (name, reason) in placement.unwrap_or_default().unplaced {
        plan.blockers.insert(format!(
            "Shoal can't start all tasks of {name}: {reason}: change the service or the nodes"
        ));
    }
    Ok(())
}

/// Returns `None` if the managers reject the request, and says so in the plan.
async fn ask<T: DeserializeOwned + Default>(
    clusters: &Clusters,
    plan: &mut GroupPlan,
    path: &str,
    body: &(impl Serialize + Sync),
) -> Result<Option<T>, CliError> {
    let error = match clusters.open(Side::Shoal).await?.post(path, body).await {
        Ok(response) => return Ok(Some(response)),
        Err(error) => error,
    };

    if matches!(error.code, None | Some(ErrorCode::Unavailable | ErrorCode::TimedOut)) {
        return Err(error);
    } else if error.hint.is_empty() {
        plan.blockers.insert(error.message);
    } else {
        plan.blockers.insert(format!("{}: {}", error.message, error.hint));
    }
    Ok(None)
}
