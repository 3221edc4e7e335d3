//! `/shoal/stacks/{stack}/deploy` and `/outcome`: carries out the plan that a client has posted.
//!
//! The leader tries the plan in a dry run, and commits exactly the changes of that run. From then
//! on, the client only watches.

mod stepwise;
pub(crate) mod trial;

use docker_api::object::{AcceptedDeploy, DeployReport, DeployRequest};
use docker_api::{ApiRequest, ApiResult, percent_encode};
use http::Method;
use manager::ClusterRequest;
use manager::api::{NewDeploy, PostedDeploy};
use state::Snapshot;
use types::csi::CsiVolumeRequest;
use types::limits::DEPLOY_PLAN_BYTES_MAX;
use types::{ErrorCode, Fault, Feature, SecretOrConfigKind};

use self::trial::as_refusal;
use crate::routes::cluster::{csi_volumes, stacks};
use crate::routes::node::run_to_completion;
use crate::server::ApiServer;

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
        if plan.steps.resources.iter().any(|(kind, _)| kind == "volumes") {
            try_plan(&latest(&cluster), &stack, &plan).await?;
            warnings = create_volumes(&cluster, &plan).await.map_err(as_refusal)?;
            // That has changed the stack's version, if it has created a secret.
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

/// Only its driver can say whether a cluster volume can be created, so that comes before the
/// commit, together with the new secrets that the driver needs. No service uses either of them yet.
async fn create_volumes(
    cluster: &ClusterRequest,
    plan: &DeployRequest,
) -> Result<Vec<String>, Fault> {
    let resources = |wanted| plan.steps.resources.iter().filter(move |(kind, _)| kind == wanted);
    let mut warnings = Vec::new();
    for (_, body) in resources("volumes") {
        let volume: CsiVolumeRequest = docker_api::decode_value(body.clone())?;
        for (kind, secret) in resources("secrets") {
            let cluster = latest(cluster);
            let name = secret["Name"].as_str().unwrap_or_default();
            if volume.spec.secrets.iter().any(|it| it.secret == name)
                && cluster.view.secret_or_config_by_name(SecretOrConfigKind::Secret, name).is_none()
            {
                trial::store_resource(&cluster, kind, secret.clone()).await?;
            }
        }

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
