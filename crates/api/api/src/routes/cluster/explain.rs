//! `/shoal/explain`: why a service, task or node is in its current state.

use docker_api::{ApiRequest, ApiResult};
use manager::ClusterRequest;
use manager::api::{find, trial_lines};
use serde_json::json;
use types::{ErrorCode, Fault};

fn lines(lines: &[String]) -> ApiResult {
    Ok(docker_api::json(&json!({ "Lines": lines })))
}

/// Exact names come before ID prefixes, so a node named `a1` isn't mistaken for a service's ID.
pub(crate) async fn any(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let view = &cluster.view;
    let name = &request.parameter;
    let is_missing = |fault: Option<Fault>| fault.is_some_and(|it| it.code == ErrorCode::NotFound);
    if view.service_by_name(name).is_some() {
        service(cluster, request).await
    } else if view.nodes().any(|node| node.hostname() == name) {
        node(cluster, request).await
    } else if find::task_by_name(view, name).is_some() {
        task(cluster, request).await
    } else if !is_missing(find::service(view, name).err()) {
        service(cluster, request).await
    } else if !is_missing(find::node(view, name).err()) {
        node(cluster, request).await
    } else if !is_missing(find::task(view, name).err()) {
        task(cluster, request).await
    } else {
        Err(Fault::new(ErrorCode::NotFound, format!("no service, task or node is named {name}")))
    }
}

pub(crate) async fn service(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let service = find::service(&cluster.view, &request.parameter)?;
    if request.query.flag("trial") {
        return lines(&trial_lines(&cluster.api.live_load(service.id)));
    }

    let mut explanation = cluster.explain_service(service).await;
    explanation.extend(super::web_logs::recent_errors(&cluster, service).await?);
    lines(&explanation)
}

pub(crate) async fn task(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let task = match find::task_by_name(&cluster.view, &request.parameter) {
        Some(task) => task,
        None => find::task(&cluster.view, &request.parameter)?,
    };
    lines(&cluster.explain_task(task))
}

pub(crate) async fn node(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let node = find::node(&cluster.view, &request.parameter)?;
    let drain = cluster.drain_status(node);
    let mut explanation = json!({ "Lines": cluster.explain_node(node, drain.as_ref()) });
    if let Some(drain) = drain {
        explanation["Drain"] = json!(drain);
    }
    Ok(docker_api::json(&explanation))
}
