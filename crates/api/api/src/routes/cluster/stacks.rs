//! `/shoal/stacks`: the files, version and expiry of stacks.

use docker_api::object::{DeploySteps, Stack, StackDeployRequest};
use docker_api::{ApiRequest, ApiResult};
use manager::ClusterRequest;
use serde_json::Value;
use types::stack::StackRecord;
use types::{ErrorCode, Fault};

use crate::dry_run;

pub(crate) async fn list(cluster: ClusterRequest, _: ApiRequest) -> ApiResult {
    // A stack whose first sync has failed has no record of a deploy.
    let view = &cluster.view;
    let undeployed: Vec<_> = view
        .git_follows()
        .filter(|follow| view.stack(&follow.name).is_none())
        .map(|follow| StackRecord { name: follow.name.clone(), ..StackRecord::default() })
        .collect();

    let visible =
        view.stacks().chain(&undeployed).filter(|stack| cluster.caller.role.covers(&stack.name));
    Ok(docker_api::json(&visible.map(|stack| summary(&cluster, stack)).collect::<Vec<_>>()))
}

pub(crate) async fn source(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    Ok(docker_api::json(&cluster.stack_files(&request.parameter, request.query.flag("previous"))?))
}

pub(crate) async fn begin(cluster: ClusterRequest, mut request: ApiRequest) -> ApiResult {
    let mut deploy: StackDeployRequest = request.json().await?;
    check_quota(&cluster, deploy.plan.take()).await?;
    cluster.begin_deploy(&request.parameter, &deploy).await?;

    let view = cluster.api.snapshot();
    let stored = view.stack(&request.parameter).map(|stack| summary(&cluster, stack));
    Ok(docker_api::json(&stored.unwrap_or_default()))
}

/// Rejects a deploy that the caller's quota would stop halfway.
async fn check_quota(cluster: &ClusterRequest, plan: Option<Value>) -> Result<(), Fault> {
    let token = cluster.caller.token_name().and_then(|name| cluster.view.token(name));
    let has_quota = token.is_some_and(|token| token.quota.is_set());
    let Some(plan) = plan.filter(|_| has_quota) else { return Ok(()) };

    let plan: DeploySteps = docker_api::decode_value(plan)?;
    match dry_run::check(&cluster.api, cluster.caller.clone(), &plan).await {
        Err(fault) if fault.code == ErrorCode::PermissionDenied => Err(fault),
        // The deploy reports other errors itself. Here, some would look like an older cluster's.
        _ => Ok(()),
    }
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

fn summary(cluster: &ClusterRequest, stack: &StackRecord) -> Stack {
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
