//! `/shoal/stacks`: the files, inputs, version and expiry of stacks.

use docker_api::object::{DeploySteps, Stack, StackCheck, StackDeployRequest};
use docker_api::{ApiRequest, ApiResult};
use manager::ClusterRequest;
use types::stack::StackRecord;
use types::{ErrorCode, Fault, Permission};

use crate::deploy::trial;

pub(crate) async fn list(cluster: ClusterRequest, _: ApiRequest) -> ApiResult {
    // A stack whose first sync has failed has no record of a deploy.
    let view = &cluster.view;
    let undeployed: Vec<_> = view
        .git_follows()
        .filter(|follow| view.stack(&follow.name).is_none())
        .map(|follow| StackRecord { name: follow.name.clone(), ..StackRecord::default() })
        .collect();

    let visible = view
        .stacks()
        .chain(&undeployed)
        .filter(|stack| access::allows(&cluster.caller, Permission::View, Some(&stack.name)));
    Ok(docker_api::json(&visible.map(|stack| summary(&cluster, stack)).collect::<Vec<_>>()))
}

pub(crate) async fn source(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    Ok(docker_api::json(&cluster.stack_files(&request.parameter, request.query.flag("previous"))?))
}

pub(crate) async fn inputs(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    Ok(docker_api::json(&cluster.stack_inputs(&request.parameter, request.query.flag("previous"))?))
}

pub(crate) async fn specs(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    Ok(docker_api::json(&cluster.deployed_specs(&request.parameter)?))
}

pub(crate) async fn begin(cluster: ClusterRequest, mut request: ApiRequest) -> ApiResult {
    let mut deploy: StackDeployRequest = request.json().await?;
    if let Some(plan) = deploy.plan.take() {
        check_plan(&cluster, &docker_api::decode_value(plan)?).await?;
    }
    cluster.begin_deploy(&request.parameter, &deploy).await?;

    let view = cluster.api.snapshot();
    let stored = view.stack(&request.parameter).map(|stack| summary(&cluster, stack));
    Ok(docker_api::json(&stored.unwrap_or_default()))
}

/// Tries a deploy without changing anything.
pub(crate) async fn check(cluster: ClusterRequest, mut request: ApiRequest) -> ApiResult {
    let plan = request.bytes(types::limits::DEPLOY_PLAN_BYTES_MAX).await?;
    let plan: DeploySteps = docker_api::decode_json(&plan)?;
    let skipped = !access::allows(&cluster.caller, Permission::Deploy, Some(&request.parameter));
    let warnings = if skipped { Vec::new() } else { check_plan(&cluster, &plan).await? };
    if request.query.flag("stored") {
        check_as_author(&cluster, &request.parameter, &plan).await?;
    }
    Ok(docker_api::json(&StackCheck { skipped, warnings }))
}

/// Nobody sees stored values, so a token could use them to get a host mount past an administrator.
async fn check_as_author(
    cluster: &ClusterRequest,
    stack: &str,
    plan: &DeploySteps,
) -> Result<(), Fault> {
    let Some(author) = cluster.author_of_inputs(stack) else { return Ok(()) };
    let hint = format!(
        "{} stored this stack's variables and env files, so its permissions apply to them: to \
         use your own, enter all of them again",
        author.name
    );
    let as_author = cluster.api.request(cluster.view.clone(), author);
    let checked = trial::check(&as_author, plan).await;
    checked.map(drop).map_err(|it| Fault::new(ErrorCode::PermissionDenied, it.message).hint(hint))
}

async fn check_plan(cluster: &ClusterRequest, plan: &DeploySteps) -> Result<Vec<String>, Fault> {
    let warnings = trial::check(cluster, plan).await.map_err(trial::as_refusal)?;
    trial::check_pruned(&cluster.view, &plan.pruned).map(|()| warnings)
}

pub(crate) async fn finish(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let deploy = StackDeployRequest {
        lifetime_ms: request.query.number("lifetime")?,
        removes_volumes: request.query.flag("volumes"),
        ..StackDeployRequest::default()
    };
    cluster.finish_deploy(&request.parameter, &deploy).await?;
    Ok(docker_api::no_content())
}

pub(crate) async fn remove(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    cluster.remove_stack_record(&request.parameter).await?;
    Ok(docker_api::no_content())
}

pub(crate) async fn remove_services(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    cluster.remove_services_of_stack(&request.parameter).await?;
    Ok(docker_api::no_content())
}

pub(crate) fn summary(cluster: &ClusterRequest, stack: &StackRecord) -> Stack {
    let expires = match &stack.expiry {
        None => String::new(),
        Some(expiry) if cluster.view.is_expiry_paused(expiry) => "paused".to_owned(),
        Some(expiry) if expiry.removal.is_some() => "removing".to_owned(),
        Some(expiry) => expiry.at.to_string(),
    };
    Stack {
        name: stack.name.clone(),
        version: stack.version,
        has_source: stack.deploys().next().is_some_and(|it| !it.source.files.is_empty()),
        expires,
        git: cluster.view.git_follow(&stack.name).map(|it| super::git_follows::status(cluster, it)),
        removes_volumes: stack.expiry.as_ref().is_some_and(|expiry| expiry.removes_volumes),
    }
}
