//! `/shoal/stacks/{stack}/deploy` and `/outcome`: carries out the plan that a client has posted.
//!
//! The leader tries the plan in a dry run, and commits exactly the changes of that run. From then
//! on, the client only watches.

mod stepwise;
pub(crate) mod trial;

use std::collections::BTreeSet;

use docker_api::object::{AcceptedDeploy, DeployReport, DeployRequest};
use docker_api::{ApiRequest, ApiResult, percent_encode};
use http::Method;
use manager::ClusterRequest;
use manager::api::{NewDeploy, PostedDeploy};
use serde_json::Value;
use state::Snapshot;
use types::SecretOrConfigKind::{Config, Secret};
use types::csi::CsiVolumeRequest;
use types::limits::DEPLOY_PLAN_BYTES_MAX;
use types::{ErrorCode, Fault, Feature};

use self::trial::as_refusal;
use crate::routes::cluster::{csi_volumes, stacks};
use crate::routes::node::run_to_completion;
use crate::server::ApiServer;

/// In Base64. The rest of a Raft entry is for the services and the stack's files.
const INLINE_CONTENT_BYTES_MAX: usize = 2 << 20;

/// Runs on the manager that has received the plan.
pub(crate) async fn receive(server: ApiServer, mut request: ApiRequest) -> ApiResult {
    let cluster = server.cluster().await?;
    let body = request.bytes(DEPLOY_PLAN_BYTES_MAX).await?;
    if !cluster.snapshot().supports(Feature::Releases) {
        let plan = docker_api::decode_json(&body)?;
        let sent = run_to_completion(stepwise::send(server, request, plan)).await?;
        return Ok(docker_api::json(&sent));
    }

    let path = format!("/shoal/stacks/{}/deploy", percent_encode(&request.parameter));
    let body = docker_api::full(body);
    server.ask_cluster(&cluster, (Method::POST, &path), body, request.headers()).await
}

/// Runs on the leader.
pub(crate) async fn carry_out(cluster: ClusterRequest, mut request: ApiRequest) -> ApiResult {
    let plan = docker_api::decode_json(&request.bytes(DEPLOY_PLAN_BYTES_MAX).await?)?;
    // The locks on host names have to last until the write is applied.
    let accepted = run_to_completion(commit(cluster, request.parameter, plan)).await?;
    Ok(docker_api::json(&accepted))
}

async fn commit(
    cluster: ClusterRequest,
    stack: String,
    mut plan: DeployRequest,
) -> Result<AcceptedDeploy, Fault> {
    // The deploy before may have succeeded a moment ago, and would otherwise never be recorded so.
    cluster.api.conclude_deploy(&stack).await;

    let mut warnings = Vec::new();
    if latest(&cluster).posted_deploy(&stack)? == PostedDeploy::New {
        let early = early_files(&cluster.view, &plan)?;
        if !early.is_empty() || plan.steps.resources.iter().any(|(kind, _)| kind == "volumes") {
            try_plan(&latest(&cluster), &stack, &plan).await?;
            warnings = create_early(&cluster, &mut plan, &early).await.map_err(as_refusal)?;
            // That has changed the stack's version, if it has created a secret or config.
            plan.record.if_version = None;
        }

        let sent = plan.steps.services.iter().filter(|(_, is_sent)| *is_sent).map(|(spec, _)| spec);
        let _locks = cluster.lock_routes(Vec::from_iter(sent).into_iter()).await?;
        let cluster = latest(&cluster);
        let (trial, found) = try_plan(&cluster, &stack, &plan).await?;
        warnings.extend([found.data, found.objects].concat());
        cluster.commit_deploy(NewDeploy { stack: &stack, request: &plan, trial: &trial }).await?;
    }

    let cluster = latest(&cluster);
    let stored = cluster.view.stack(&stack).map(|record| stacks::summary(&cluster, record));
    Ok(AcceptedDeploy { stack: stored.unwrap_or_default(), warnings, is_supervised: true })
}

fn latest(cluster: &ClusterRequest) -> ClusterRequest {
    cluster.continued_on(cluster.api.snapshot())
}

/// Returns the dry run, which has all of the deploy's changes.
async fn try_plan(
    cluster: &ClusterRequest,
    stack: &str,
    plan: &DeployRequest,
) -> Result<(ClusterRequest, trial::Warnings), Fault> {
    check_planned_from(&cluster.view, stack, plan)?;
    let mut trial = cluster.continued_on(cluster.view.clone());
    trial.next_dry_step().begin_deploy(stack, &plan.record).await?;
    let found = trial::run(&mut trial, &plan.steps, &plan.logins).await.map_err(as_refusal)?;
    trial::check_pruned(&cluster.view, &plan.steps.pruned)?;
    Ok((trial, found))
}

/// The positions of the new secrets and configs that have to be stored before the commit: those
/// that a cluster volume's driver needs, or all if they would make the entry too large. No task
/// mounts them yet, and a repeat of the deploy finds them unchanged.
fn early_files(view: &Snapshot, plan: &DeployRequest) -> Result<Vec<usize>, Fault> {
    let resources = &plan.steps.resources;
    let mut of_drivers = BTreeSet::new();
    for (_, body) in resources.iter().filter(|(kind, _)| kind == "volumes") {
        let volume: CsiVolumeRequest = docker_api::decode_value(body.clone())?;
        of_drivers.extend(volume.spec.secrets.into_iter().map(|it| it.secret));
    }
    let contents = resources.iter().filter_map(|(_, body)| body["Data"].as_str());
    let is_large = contents.map(str::len).sum::<usize>() > INLINE_CONTENT_BYTES_MAX;

    let is_early = |(kind, body): &(String, Value)| {
        let name = body["Name"].as_str().unwrap_or_default();
        let is_new = |kind| view.secret_or_config_by_name(kind, name).is_none();
        match kind.as_str() {
            "secrets" => (is_large || of_drivers.contains(name)) && is_new(Secret),
            "configs" => is_large && is_new(Config),
            _ => false,
        }
    };
    Ok((0..resources.len()).filter(|at| is_early(&resources[*at])).collect())
}

/// Takes the early files out of the plan, and stores them. Then creates the cluster volumes,
/// because only a driver can say whether that is possible.
async fn create_early(
    cluster: &ClusterRequest,
    plan: &mut DeployRequest,
    files: &[usize],
) -> Result<Vec<String>, Fault> {
    let mut warnings = Vec::new();
    for at in files.iter().rev() {
        let (kind, body) = plan.steps.resources.remove(*at);
        warnings.extend(trial::store_resource(&latest(cluster), &kind, body).await?);
    }

    for (_, body) in plan.steps.resources.iter().filter(|(kind, _)| kind == "volumes") {
        let volume: CsiVolumeRequest = docker_api::decode_value(body.clone())?;
        let name = volume.name.clone();
        let created = csi_volumes::store(&latest(cluster), volume).await;
        let (_, texts) = created.map_err(|fault| fault.in_object("volumes", &name))?;
        warnings.extend(texts.iter().map(|text| format!("volume {name}: {text}")));
    }
    Ok(warnings)
}

/// A plan keeps what the files don't set, such as a number of replicas, and leaves out what hasn't
/// changed. So the client has to plan again if a service has changed since it looked.
fn check_planned_from(view: &Snapshot, stack: &str, plan: &DeployRequest) -> Result<(), Fault> {
    let members = view.members_of_stack(stack).map(|it| (&it.spec.name, &it.meta.spec_version));
    if std::collections::BTreeMap::from_iter(members).into_iter().eq(&plan.planned_from) {
        return Ok(());
    }
    let message = format!("stack {stack} has changed while the deploy was being planned");
    Err(Fault::new(ErrorCode::OutOfDate, message).hint("deploy it again"))
}

/// Judges the stack's latest deploy now, so that a client needn't wait for the leader's next poll.
pub(crate) async fn outcome(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let stack = &request.parameter;
    cluster.api.conclude_deploy(stack).await;
    let view = cluster.api.snapshot();
    let report = view
        .deploy_run(stack)
        .map(|run| DeployReport { id: run.id.clone(), outcome: run.outcome.clone() });
    Ok(docker_api::json(&report.unwrap_or_default()))
}
