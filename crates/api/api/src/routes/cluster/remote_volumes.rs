//! `volume inspect` and `volume rm` for a volume on any node. The leader finds the node, and passes
//! the request on.
//!
//! Docker's `/volumes` never reaches another node, because its clients take "no such volume" as the
//! sign to create one here.

use std::time::Duration;

use docker_api::object::VolumeOutcome;
use docker_api::{ApiRequest, ApiResult, Body, percent_encode};
use http::{Method, Request};
use manager::ClusterRequest;
use serde_json::Value as Json;
use types::{ErrorCode, Fault, NodeId};

use super::node_disks::send_to_node_id;

/// A plugin may take a while to describe its volume.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(30);
/// Enough to delete millions of files.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(1_800);

pub(crate) async fn inspect(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let (name, node) = cluster.locate_volume(&request.parameter)?;
    let mut volume = ask(&cluster, node, name, (Method::GET, ""), INSPECT_TIMEOUT).await?;
    if let Some(fields) = volume.as_object_mut() {
        fields.insert("Node".to_owned(), cluster.view.node_name(node).into());
    }
    Ok(docker_api::json(&volume))
}

pub(crate) async fn remove(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let (name, node) = cluster.locate_unused_volume(&request.parameter)?;
    if cluster.view.node(node).is_none() {
        let message = cluster.forget_volume(name, node).await?;
        return Ok(docker_api::json(&VolumeOutcome { message }));
    }

    let action = format!("/remove?force={}", request.query.flag("force"));
    ask(&cluster, node, name, (Method::POST, &action), REMOVE_TIMEOUT).await?;
    cluster.await_volume_removal(name, node).await;

    let message = format!("removed {name} from {}", cluster.view.node_name(node));
    Ok(docker_api::json(&VolumeOutcome { message }))
}

async fn ask(
    cluster: &ClusterRequest,
    node: NodeId,
    name: &str,
    (method, action): (Method, &str),
    timeout: Duration,
) -> Result<Json, Fault> {
    types::validate_volume_name("name", name)?;
    let host = cluster.view.node_name(node);
    if cluster.view.node(node).is_none_or(|node| node.is_lost()) {
        let message = format!("volume {name} is on {host}, which is down or has left the cluster");
        return Err(Fault::new(ErrorCode::Unavailable, message));
    }

    let path = format!("/shoal/node/volumes/{}{action}", percent_encode(name));
    let request = Request::builder().method(method).uri(path).body(Body::default());
    let request = request.map_err(|error| Fault::new(ErrorCode::Internal, error.to_string()))?;
    let request = ApiRequest::new(name.to_owned(), request);
    match send_to_node_id(&cluster.api, node, request, timeout).await {
        Ok(Json::Null) => {
            Err(Fault::new(ErrorCode::NotFound, format!("{host} has no volume {name}")))
        }
        Ok(response) => Ok(response),
        Err(fault) if fault.code == ErrorCode::Unavailable => {
            let message = format!("cannot ask {host} about volume {name}: {}", fault.message);
            Err(Fault::new(fault.code, message).hint(format!("run the command on {host}")))
        }
        Err(fault) => Err(Fault { message: format!("node {host}: {}", fault.message), ..fault }),
    }
}
