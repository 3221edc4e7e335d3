//! `/shoal/explain`: why a service, task or node is in its current state.

use docker_api::{ApiRequest, ApiResult};
use manager::ClusterRequest;
use manager::api::find;
use serde_json::json;

fn lines(lines: &[String]) -> ApiResult {
    Ok(docker_api::json(&json!({ "Lines": lines })))
}

pub(crate) async fn service(turn: ClusterRequest, request: ApiRequest) -> ApiResult {
    let service = find::service(&turn.view, &request.parameter)?;
    lines(&turn.explain_service(service).await)
}

pub(crate) async fn task(turn: ClusterRequest, request: ApiRequest) -> ApiResult {
    let task = match find::task_by_name(&turn.view, &request.parameter) {
        Some(task) => task,
        None => find::task(&turn.view, &request.parameter)?,
    };
    lines(&turn.explain_task(task))
}

pub(crate) async fn node(turn: ClusterRequest, request: ApiRequest) -> ApiResult {
    lines(&turn.explain_node(find::node(&turn.view, &request.parameter)?))
}
