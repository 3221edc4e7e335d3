//! Forwards requests about a task's container to the node that runs it.
//!
//! The node is always given the full container ID, so it never has to guess.

use docker_api::object::add_settings;
use docker_api::{ApiRequest, ApiResult, HttpConnection};
use http::Uri;
use manager::ClusterRequest;
use manager::api::containers::{by_any_name, by_exec, for_inspect, no_container};
use types::{ErrorCode, Fault, Task, TaskId, container_id};

use crate::routes::node_queries::ANSWER_BYTES_MAX;

pub(crate) async fn inspect(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let task = for_inspect(&cluster.view, &request.parameter);
    let task = task.ok_or_else(|| no_container(&request.parameter))?.clone();
    let revision = cluster.view.revision(task.service, task.revision).cloned();
    let response = ask_node(&cluster, request, &task).await?;
    let Some(revision) = revision.filter(|_| response.status().is_success()) else {
        return Ok(response);
    };
    let bytes = docker_api::read_body_limited(response.into_body(), ANSWER_BYTES_MAX).await?;
    let invalid =
        |reason: String| Fault::new(ErrorCode::Internal, format!("no container: {reason}"));
    let mut shown: serde_json::Value =
        serde_json::from_slice(&bytes).map_err(|error| invalid(error.to_string()))?;
    if !shown["Config"].is_object() || !shown["HostConfig"].is_object() {
        return Err(invalid("the node's response has no Config or HostConfig".into()));
    }
    add_settings(&mut shown, &revision.spec, &revision.host_ports);
    Ok(docker_api::json(&shown))
}

/// Also accepts the names of tasks and services.
pub(crate) async fn forward(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let task = match request.path().contains("/exec/") {
        true => by_exec(&cluster.view, &request.parameter)?,
        false => by_any_name(&cluster.view, &request.parameter)?,
    };
    let task = task.clone();
    ask_node(&cluster, request, &task).await
}

async fn ask_node(cluster: &ClusterRequest, request: ApiRequest, task: &Task) -> ApiResult {
    let mut request = authorize(cluster, request, task).await?;
    let connection = cluster.api.connect_node(&cluster.view, task).await?;
    let broken = |error: &dyn std::error::Error| {
        let node = cluster.view.node_of(task);
        let name = node.map_or_else(String::new, |node| node.hostname().to_owned());
        Fault::new(ErrorCode::Unavailable, format!("node {name}: {error}"))
    };
    let mut line = HttpConnection::open(connection).await.map_err(|error| broken(&error))?;
    if let Some(uri) = with_full_id(request.uri(), task.id) {
        *request.uri_mut() = uri;
    }
    line.send(request).await.map_err(|unsent| broken(&unsent.error))
}

/// Checks that the caller may use this task's container, and returns the request for its node.
async fn authorize(
    cluster: &ClusterRequest,
    mut request: ApiRequest,
    task: &Task,
) -> Result<http::Request<docker_api::Body>, Fault> {
    if cluster.caller.is_admin() {
        return Ok(request.into_request());
    }
    crate::token_access::check_task(cluster, task)?;
    let call = request.path().rsplit('/').next().unwrap_or_default();
    if !["logs", "stats"].contains(&call) {
        access::authorize_entry(&cluster.view, &cluster.caller, task)?;
    }
    if call != "exec" {
        return Ok(request.into_request());
    }
    // This is checked here, since the node may run a release that doesn't know of roles.
    let exec = request.document().await?;
    let is_privileged = |(key, value): (&String, &serde_json::Value)| {
        key.eq_ignore_ascii_case("privileged") && *value == true
    };
    if exec.as_object().is_none_or(|fields| fields.iter().any(is_privileged)) {
        let message = format!("Permission denied: {} cannot use --privileged", cluster.caller.name);
        return Err(Fault::new(ErrorCode::PermissionDenied, message));
    }
    let mut request = request.into_request().map(|_| docker_api::full(exec.to_string()));
    request.headers_mut().remove(http::header::CONTENT_LENGTH);
    Ok(request)
}

/// Replaces the name in a path such as `/containers/web.1/top` with the container ID. `/exec` paths
/// already contain it.
fn with_full_id(uri: &Uri, task: TaskId) -> Option<Uri> {
    let (head, _) = uri.path().split_once("/containers/")?;
    let (_, call) = uri.path().rsplit_once('/')?;
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    format!("{head}/containers/{}/{call}{query}", container_id(task)).parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_keep_their_version_and_query() {
        let uri: Uri = "/v1.43/containers/a%2Fb/resize?h=1&w=2".parse().unwrap();
        let whole = with_full_id(&uri, TaskId::MAX).unwrap().to_string();
        let id = container_id(TaskId::MAX);
        assert_eq!(whole, format!("/v1.43/containers/{id}/resize?h=1&w=2"));
        assert!(with_full_id(&"/exec/1/start".parse().unwrap(), TaskId::MAX).is_none());
    }
}
