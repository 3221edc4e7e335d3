//! Chooses a node with the label `shoal.builder` for a build, and connects the client to its
//! builder.
//!
//! This covers all three hops: the receiving manager, the leader and the node. A client's files and
//! secrets only go to nodes that an administrator has labelled.

use std::sync::Arc;

use buildkit::{BuildError, Placement, RemoteBuilder};
use docker_api::{ApiRequest, ApiResult, Body, HttpConnection};
use futures::{FutureExt, StreamExt};
use http::{Request, Uri};
use interfaces::membership::MembershipView as _;
use manager::ClusterRequest;
use membership::MembershipStatus;
use types::labels::BUILDER;
use types::{Caller, ErrorCode, Fault, Node, Platform};

use crate::caller::caller_of;
use crate::routes::node_queries::{ANSWER_BYTES_MAX, ask_nodes};
use crate::server::ApiServer;

/// Load, host name and id of a node.
type Candidate = (f64, String, String);

pub(super) fn for_request(server: ApiServer, request: &ApiRequest) -> Placement {
    let caller = Arc::new(caller_of(request.extensions()));
    Arc::new(move |architecture| {
        let placed = place(server.clone(), caller.clone(), architecture);
        let failed = |error| {
            BuildError::new(error)
                .with_step(&format!("no node with the label {BUILDER} can run the build"))
        };
        placed.map(move |placed| placed.map_err(failed)).boxed()
    })
}

async fn place(
    server: ApiServer,
    caller: Arc<Caller>,
    architecture: Option<String>,
) -> anyhow::Result<Option<RemoteBuilder>> {
    let MembershipStatus::Manager(cluster) = server.node().status.get_now() else {
        return Ok(None);
    };
    let view = cluster.snapshot();
    let own = server.node().status.info().await.node.and_then(|id| view.node(id));
    let architecture = architecture.unwrap_or_default();
    let has_builder = |own: &&Arc<Node>| view.nodes().any(|it| builds_for(it, own, &architecture));
    let Some(own) = own.filter(has_builder) else {
        return Ok(None);
    };
    // As a client of this node, so that the requests take their usual way with their caller.
    let (near, far) = tokio::io::duplex(BUFFER_BYTES);
    tokio::spawn(docker_api::serve(far, move |request| {
        let server = server.clone();
        let caller = Arc::clone(&caller);
        async move { server.handle(caller, request).await }
    }));
    let mut line = HttpConnection::open(near).await?;
    let query =
        format!("for={}&architecture={}", own.id, docker_api::percent_encode(&architecture));
    let list = Request::get(format!("/shoal/builders?{query}")).body(Body::default())?;
    let candidates = body_of(line.send(list).await.map_err(|unsent| unsent.error)?).await?;
    let Some((_, name, id)) = least_loaded(serde_json::from_slice(&candidates)?) else {
        anyhow::bail!("none of them responded")
    };
    if id == own.id.to_string() {
        return Ok(None);
    }
    let open = Request::post(format!("/shoal/builders/{id}")).body(Body::default())?;
    line.ready().await;
    match line.hijack(open).await.map_err(|unsent| unsent.error)? {
        Ok((_, stream)) => Ok(Some(RemoteBuilder { name, id, connection: Box::new(stream) })),
        Err(rejection) => body_of(rejection)
            .await
            .and(Err(anyhow::anyhow!("{name} did not upgrade the connection"))),
    }
}

async fn body_of(response: http::Response<Body>) -> anyhow::Result<bytes::Bytes> {
    let (head, body) = response.into_parts();
    let bytes = docker_api::read_body_limited(body, ANSWER_BYTES_MAX).await?;
    anyhow::ensure!(
        head.status.is_success(),
        docker_api::parse_error_response(head.status, &bytes)
    );
    Ok(bytes)
}

/// An empty `architecture` means that of the node which received the build.
fn builds_for(node: &Node, requested: &Node, architecture: &str) -> bool {
    let platform = &node.description.platform;
    let fits = match architecture {
        "" => *platform == requested.description.platform,
        wanted => Platform::normalize_architecture(&platform.architecture) == wanted,
    };
    fits && node.spec.is_builder() && node.is_schedulable()
}

/// Among nodes with similar load, always picks the same one, which has the cache.
fn least_loaded(candidates: Vec<Candidate>) -> Option<Candidate> {
    candidates.into_iter().min_by_key(|(load, name, _)| ((load / LOAD_STEP) as u64, name.clone()))
}

/// On the leader: the nodes that would build for the node `for`.
pub(crate) async fn list(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let requested = manager::api::find::node(&cluster.view, request.query.get("for"))?;
    let mut surveys = futures::stream::SelectAll::new();
    let architecture = request.query.get("architecture");
    for node in cluster.view.nodes().filter(|node| builds_for(node, requested, architecture)) {
        surveys.push(ask_nodes::<f64>(&cluster, &node.id.to_string(), NODE_PATH.into())?);
    }
    let loads = surveys.collect::<Vec<_>>().await.into_iter().flatten();
    Ok(docker_api::json(&Vec::<Candidate>::from_iter(
        loads.map(|(id, load)| (load, cluster.view.node_name(id), id.to_string())),
    )))
}

/// On the leader: joins the caller to the builder of a node.
pub(crate) async fn connect(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let node = manager::api::find::node(&cluster.view, &request.parameter)?;
    let away = |reason: String| {
        Fault::new(ErrorCode::Unavailable, format!("node {}: {reason}", node.hostname()))
    };
    let connection = cluster.api.call_node(node.id).await.map_err(|reason| away(reason.into()))?;
    let mut line =
        HttpConnection::open(connection).await.map_err(|error| away(error.to_string()))?;
    let mut request = request.into_request();
    *request.uri_mut() = Uri::from_static(NODE_PATH);
    line.send(request).await.map_err(|unsent| away(unsent.error.to_string()))
}

pub(crate) async fn load(server: ApiServer, _: ApiRequest) -> ApiResult {
    Ok(docker_api::json(&server.builds().builder.load()))
}

/// As `/grpc`, but its builds stay on this node.
pub(crate) async fn serve(server: ApiServer, request: ApiRequest) -> ApiResult {
    let protocol = server.builds().protocol.clone();
    super::upgrade(request, |stream| protocol.serve(Box::new(stream), None).boxed())
}

const NODE_PATH: &str = "/shoal/node/builder";
/// Half of a node's cores.
const LOAD_STEP: f64 = 0.5;
const BUFFER_BYTES: usize = 256 * 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_node_builds_until_it_is_busy() {
        let chosen = |first| {
            least_loaded(vec![(0.0, "b".into(), String::new()), (first, "a".into(), String::new())])
                .unwrap()
                .1
        };
        assert_eq!([0.0, 0.4, 0.5].map(chosen), ["a", "a", "b"]);
    }
}
