//! `/shoal/explain`: why a service, task or node is in its current state.

use docker_api::{Answer, ApiRequest};
use manager::Turn;
use manager::api::find;
use serde_json::json;

fn lines(lines: &[String]) -> Answer {
    Ok(docker_api::json(&json!({ "Lines": lines })))
}

pub(crate) async fn service(turn: Turn, request: ApiRequest) -> Answer {
    let service = find::service(&turn.view, &request.parameter)?;
    lines(&turn.explain_service(service).await)
}

pub(crate) async fn task(turn: Turn, request: ApiRequest) -> Answer {
    let task = match find::task_by_name(&turn.view, &request.parameter) {
        Some(task) => task,
        None => find::task(&turn.view, &request.parameter)?,
    };
    lines(&turn.explain_task(task))
}

pub(crate) async fn node(turn: Turn, request: ApiRequest) -> Answer {
    lines(&turn.explain_node(find::node(&turn.view, &request.parameter)?))
}
