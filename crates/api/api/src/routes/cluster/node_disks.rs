//! `system df --cluster` and `system prune --cluster`: the leader's routes, which pass a request on
//! to one node, and that node's handlers.

use std::time::Duration;

use docker_api::object::DataDisk;
use docker_api::{ApiRequest, ApiResult, Body, HttpConnection};
use http::{Request, StatusCode};
use http_body_util::BodyExt;
use manager::api::find;
use manager::{ClusterApi, ClusterRequest};
use serde_json::{Value as Json, json};
use streams::Progress;
use types::{ErrorCode, Fault, NodeId};

use crate::routes::node::{builds, containers, disk_usage, images, networks, volumes};
use crate::routes::node_queries::ANSWER_BYTES_MAX;
use crate::server::ApiServer;

/// Enough to measure or delete millions of files.
const NODE_TIMEOUT: Duration = Duration::from_secs(1_800);

pub(crate) async fn usage(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let request = redirect(request, "/shoal/node/df?verbose=false", Body::default())?;
    // The node's response has the form of the client's API version, so it is passed on as it is.
    Ok(docker_api::json(&send_to_node(&cluster, request, NODE_TIMEOUT).await?))
}

pub(crate) async fn prune(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let name = request.parameter.clone();
    let request = request.into_request();
    let path = format!("/shoal/node/prune?{}", request.uri().query().unwrap_or_default());
    let request = redirect(ApiRequest::new(name, request), &path, Body::default())?;
    Ok(docker_api::json(&send_to_node(&cluster, request, NODE_TIMEOUT).await?))
}

/// Returns the request with another path and body.
pub(super) fn redirect(request: ApiRequest, path: &str, body: Body) -> Result<ApiRequest, Fault> {
    let parameter = request.parameter.clone();
    let (mut head, _) = request.into_request().into_parts();
    head.uri = path.parse().map_err(|_| Fault::invalid("query", "is not valid"))?;
    head.headers.remove(http::header::CONTENT_LENGTH);
    Ok(ApiRequest::new(parameter, Request::from_parts(head, body)))
}

/// Sends the request to the node that it names, and gives up if that node goes down.
pub(super) async fn send_to_node(
    cluster: &ClusterRequest,
    request: ApiRequest,
    timeout: Duration,
) -> Result<Json, Fault> {
    let node = find::node(&cluster.view, &request.parameter)?;
    send_to_node_id(&cluster.api, node.id, request, timeout).await
}

pub(super) async fn send_to_node_id(
    api: &ClusterApi,
    node: NodeId,
    request: ApiRequest,
    timeout: Duration,
) -> Result<Json, Fault> {
    let failed = |reason: String| Fault::new(ErrorCode::Unavailable, reason);
    let progress = Progress::default();
    let sent = progress.clone();
    let request = request.into_request().map(|body| {
        let body = body.map_frame(move |frame| {
            sent.record();
            frame
        });
        body.boxed_unsync()
    });

    let asked = async {
        let stream = api.call_node(node).await.map_err(|it| failed(it.to_string()))?;
        let mut line = HttpConnection::open(stream).await.map_err(|it| failed(it.to_string()))?;
        let response = line.send(request).await;
        let (head, body) =
            response.map_err(|it| failed(base::chain(&it.error).to_string()))?.into_parts();
        let bytes = docker_api::read_body_limited(body, ANSWER_BYTES_MAX).await?;
        match head.status {
            StatusCode::NOT_FOUND => Err(failed("it runs an older release".to_owned())),
            status if !status.is_success() => Err(docker_api::parse_error_response(status, &bytes)),
            _ => serde_json::from_slice::<Json>(&bytes).map_err(|it| failed(it.to_string())),
        }
    };
    progress.timeout(timeout, asked).await.map_err(|_| failed("it did not respond".to_owned()))?
}

/// `/system/df`, with the state of the data directory's disk.
pub(crate) async fn local_usage(server: ApiServer, request: ApiRequest) -> ApiResult {
    let internal = |reason: String| Fault::new(ErrorCode::Internal, reason);
    let disk = runtime::DiskUsage::of(&server.node().options.data_dir);
    let disk = disk.map_err(|error| internal(format!("cannot measure the disk: {error}")))?;
    let bytes = docker_api::read_body(disk_usage::disk_usage(server, request).await?.into_body());
    let mut usage: Json =
        serde_json::from_slice(&bytes.await?).map_err(|error| internal(error.to_string()))?;
    let disk =
        DataDisk { used: disk.used_bytes, free: disk.free_bytes, percent: disk.percent.into() };
    usage["Disk"] = json!(disk);
    Ok(docker_api::json(&usage))
}

/// Takes the parameters of Docker's route for the same `kind` of object.
pub(crate) async fn prune_locally(server: ApiServer, request: ApiRequest) -> ApiResult {
    let node = std::sync::Arc::clone(server.node());
    match request.query.get("kind") {
        "containers" => containers::control::prune(node, request).await,
        "networks" => networks::prune(server, request).await,
        "volumes" => volumes::prune(node, request).await,
        "images" => images::prune(node, request).await,
        "build" => builds::prune(server, request).await,
        _ => Err(Fault::invalid("kind", "use containers, networks, volumes, images or build")),
    }
}
