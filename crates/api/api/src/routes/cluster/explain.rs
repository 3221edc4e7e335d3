//! `/shoal/explain`: why a service, task or node is in its current state.

use docker_api::{ApiRequest, ApiResult};
use manager::ClusterRequest;
use manager::api::find;
use serde_json::json;

fn lines(lines: &[String]) -> ApiResult {
    Ok(docker_api::json(&json!({ "Lines": lines })))
}

pub(crate) async fn service(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let service = find::service(&cluster.view, &request.parameter)?;
    lines(&cluster.explain_service(service).await)
}

pub(crate) async fn task(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let task = match find::task_by_name(&cluster.view, &request.parameter) {
        Some(task) => task,
        None => find::task(&cluster.view, &request.parameter)?,
    };
    lines(&cluster.explain_task(task))
}

pub(crate) async fn node(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    lines(&cluster.explain_node(find::node(&cluster.view, &request.parameter)?))
}
