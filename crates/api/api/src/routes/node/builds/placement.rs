//! Chooses a node with the label `shoal.builder` for a build, and connects the client to its
//! builder.
//!
//! This covers all three hops: the receiving manager, the leader and the node. A client's files and
//! secrets only go to nodes that an administrator has labelled.

use std::sync::Arc;

use buildkit::{Failure, Placement, RemoteBuilder};
use docker_api::{Answer, ApiRequest, Body, Line};
use futures::{FutureExt, StreamExt};
use http::{Request, Uri};
use interfaces::membership::MembershipView as _;
use manager::Turn;
use membership::Standing;
use types::wishes::BUILDER;
use types::{Caller, ErrorCode, Fault, Node};

use crate::caller::caller_of;
use crate::routes::survey::{ANSWER_BYTES_MAX, ask_nodes};
use crate::server::Server;

/// Load, host name and id of a node.
type Candidate = (f64, String, String);

pub(super) fn for_request(server: Server, request: &ApiRequest) -> Placement {
    let caller = Arc::new(caller_of(request.extensions()));
    Arc::new(move || {
        let placed = place(server.clone(), caller.clone());
        let failed = |error| {
            Failure::new(error).during(&format!("no node with the label {BUILDER} takes the build"))
        };
        placed.map(move |placed| placed.map_err(failed)).boxed()
    })
}

async fn place(server: Server, caller: Arc<Caller>) -> anyhow::Result<Option<RemoteBuilder>> {
    let Standing::Manager(cluster) = server.node().status.standing_now() else { return Ok(None) };
    let view = cluster.snapshot();
    let own = server.node().status.info().await.node.and_then(|id| view.node(id));
    let Some(own) = own.filter(|own| view.nodes().any(|node| builds_for(node, own))) else {
        return Ok(None);
    };
    // As a client of this node, so that the requests take their usual way with their caller.
    let (near, far) = tokio::io::duplex(BUFFER_BYTES);
    tokio::spawn(docker_api::serve(far, move |request| {
        let (server, caller) = (server.clone(), Arc::clone(&caller));
        async move { server.answer(caller, request).await }
    }));
    let mut line = Line::open(near).await?;
    let list = Request::get(format!("/shoal/builders?for={}", own.id)).body(Body::default())?;
    let candidates = body_of(line.send(list).await.map_err(|unsent| unsent.error)?).await?;
    let Some((_, name, id)) = freest(serde_json::from_slice(&candidates)?) else {
        anyhow::bail!("none answers")
    };
    if id == own.id.to_string() {
        return Ok(None);
    }
    let open = Request::post(format!("/shoal/builders/{id}")).body(Body::default())?;
    line.ready().await;
    match line.take_over(open).await.map_err(|unsent| unsent.error)? {
        Ok((_, stream)) => Ok(Some(RemoteBuilder { name, id, connection: Box::new(stream) })),
        Err(refusal) => body_of(refusal).await.and(Err(anyhow::anyhow!("{name} does not upgrade"))),
    }
}

async fn body_of(answer: http::Response<Body>) -> anyhow::Result<bytes::Bytes> {
    let (head, body) = answer.into_parts();
    let bytes = docker_api::whole_up_to(body, ANSWER_BYTES_MAX).await?;
    anyhow::ensure!(head.status.is_success(), docker_api::fault_of(head.status, &bytes));
    Ok(bytes)
}

fn builds_for(node: &Node, asked: &Node) -> bool {
    node.spec.is_builder()
        && node.takes_tasks()
        && node.description.platform == asked.description.platform
}

/// Among nodes with similar load, always picks the same one, which has the cache.
fn freest(candidates: Vec<Candidate>) -> Option<Candidate> {
    candidates.into_iter().min_by_key(|(load, name, _)| ((load / LOAD_STEP) as u64, name.clone()))
}

/// On the leader: the nodes that would build for the node `for`.
pub(crate) async fn list(turn: Turn, request: ApiRequest) -> Answer {
    let asked = manager::api::find::node(&turn.view, request.query.get("for"))?;
    let mut surveys = futures::stream::SelectAll::new();
    for node in turn.view.nodes().filter(|node| builds_for(node, asked)) {
        surveys.push(ask_nodes::<f64>(&turn, &node.id.to_string(), NODE_PATH.into())?);
    }
    let loads = surveys.collect::<Vec<_>>().await.into_iter().flatten();
    Ok(docker_api::json(&Vec::<Candidate>::from_iter(
        loads.map(|(id, load)| (load, turn.view.node_name(id), id.to_string())),
    )))
}

/// On the leader: joins the caller to the builder of a node.
pub(crate) async fn connect(turn: Turn, request: ApiRequest) -> Answer {
    let node = manager::api::find::node(&turn.view, &request.parameter)?;
    let away = |why: String| {
        Fault::new(ErrorCode::Unavailable, format!("node {}: {why}", node.hostname()))
    };
    let connection = turn.api.call_node(node.id).await.map_err(|why| away(why.into()))?;
    let mut line = Line::open(connection).await.map_err(|error| away(error.to_string()))?;
    let mut request = request.into_request();
    *request.uri_mut() = Uri::from_static(NODE_PATH);
    line.send(request).await.map_err(|unsent| away(unsent.error.to_string()))
}

pub(crate) async fn load(server: Server, _: ApiRequest) -> Answer {
    Ok(docker_api::json(&server.builds().builder.load()))
}

/// As `/grpc`, but its builds stay on this node.
pub(crate) async fn serve(server: Server, request: ApiRequest) -> Answer {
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
            freest(vec![(0.0, "b".into(), String::new()), (first, "a".into(), String::new())])
                .unwrap()
                .1
        };
        assert_eq!([0.0, 0.4, 0.5].map(chosen), ["a", "a", "b"]);
    }
}
