//! `GET /containers/{id}/top`: lists a container's processes without running anything inside it.

use std::sync::Arc;

use docker_api::{ApiRequest, ApiResult};
use interfaces::runtime_faults::{FaultStyle, OrFault};
use node::Node;
use serde_json::json;

use super::containers::find_running;

pub(crate) async fn top(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let facts = find_running(&node, &request.parameter)?;
    let listed = node.runtime.processes(&facts.id, request.query.get("ps_args")).await;
    let listed = listed.or_fault(FaultStyle::Node)?;
    node.events.container(&facts, "top", &[]);
    Ok(docker_api::json(&json!({ "Titles": listed.titles, "Processes": listed.rows })))
}
