//! Routes cluster requests: forwards them to the leader, or answers reads from this manager's copy
//! when there is none.
//!
//! A request that came from another manager is never forwarded again. A response that may be stale
//! says how old it is.

use std::sync::Arc;

use docker_api::{Answer, Body, Origin, refused};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use manager::leader::{
    Forwarded, LEADERS_ASKED_MAX, Whereabouts, leader_away, replaced_meanwhile, unless_replaced,
};
use manager::{ClusterApi, Freshness, not_leader};
use types::{ErrorCode, Fault};

use crate::caller::caller_of;
use crate::first_release::Leader as OlderLeader;
use crate::router::{At, Found};

/// Handles a client's request on a manager, forwarding it to the leader if necessary.
pub(crate) async fn answer(
    cluster: &ClusterApi,
    found: &Found<'_>,
    request: Request<Body>,
) -> Response<Body> {
    let answered = match found.reads() {
        true => read(cluster, found, request).await,
        false => write(cluster, found, request).await,
    };
    answered.unwrap_or_else(|fault| refused(&fault, Origin::Cluster))
}

/// Handles a request on this manager. `older` is the address of a legacy leader, which makes the
/// changes and queries the nodes, while reads use the local copy.
pub(crate) async fn answer_here(
    cluster: &ClusterApi,
    found: &Found<'_>,
    request: Request<Body>,
    older: Option<&str>,
) -> Answer {
    let (view, freshness) = match found.reads() {
        true => cluster.read().await?,
        false => (cluster.snapshot(), Freshness::CURRENT),
    };
    let mut turn = cluster.turn(view, caller_of(request.extensions()));
    if let Some(address) = older.filter(|_| !found.reads()) {
        turn = turn.through(Arc::new(OlderLeader::at(cluster, address)?));
    }
    let none = || Fault::new(ErrorCode::NotFound, "page not found");
    let handler = found.row.leader.as_ref().ok_or_else(none)?;
    let mut response = handler(turn, found.request(request)).await?;
    if !freshness.leader_known || freshness.behind.0 > 0 {
        let leader = if older.is_some() { "older" } else { "none" };
        response.headers_mut().insert("shoal-leader", HeaderValue::from_static(leader));
        response.headers_mut().insert("shoal-behind-ms", freshness.behind.0.into());
    }
    Ok(response)
}

async fn read(cluster: &ClusterApi, found: &Found<'_>, request: Request<Body>) -> Answer {
    let again = copy_of(&request);
    let mut request = request;
    for _ in 0..LEADERS_ASKED_MAX {
        let replaced = cluster.leader().replaced();
        let Whereabouts::There(address) = cluster.leader().whereabouts().await else { break };
        match unless_replaced(cluster.leader().forward(&address, request), replaced).await {
            None => request = copy_of(&again),
            Some(Forwarded::Answered(answer)) if is_no_leader(&answer) => {
                request = copy_of(&again);
            }
            Some(Forwarded::Answered(answer)) => return Ok(answer),
            Some(Forwarded::Older(request)) => {
                return answer_here(cluster, found, *request, Some(&address)).await;
            }
            Some(Forwarded::Unreachable | Forwarded::Lost) => {
                request = copy_of(&again);
                break;
            }
        }
    }
    answer_here(cluster, found, request, None).await
}

async fn write(cluster: &ClusterApi, found: &Found<'_>, request: Request<Body>) -> Answer {
    let replaced = cluster.leader().replaced();
    let address = match cluster.leader().whereabouts().await {
        Whereabouts::Here => return answer_here(cluster, found, request, None).await,
        Whereabouts::Nowhere => return Err(not_leader(None)),
        Whereabouts::There(address) => address,
    };
    match unless_replaced(cluster.leader().forward(&address, request), replaced).await {
        Some(Forwarded::Answered(answer)) => Ok(answer),
        Some(Forwarded::Older(request)) if found.row.at != At::Container => {
            answer_here(cluster, found, *request, Some(&address)).await
        }
        // Only that leader can have the container's node open a connection, and it cannot yet.
        Some(Forwarded::Older(_)) => {
            let message = format!("the leader at {address} is of an older release");
            Err(Fault::new(ErrorCode::Unavailable, message)
                .hint("run the command there, or upgrade that manager first"))
        }
        Some(Forwarded::Unreachable) => Err(leader_away(&address)),
        Some(Forwarded::Lost) | None => Err(replaced_meanwhile()),
    }
}

/// Reads have no body, so nothing is lost.
fn copy_of(request: &Request<Body>) -> Request<Body> {
    let mut copy = Request::new(Body::default());
    *copy.method_mut() = Method::clone(request.method());
    *copy.uri_mut() = request.uri().clone();
    *copy.headers_mut() = request.headers().clone();
    *copy.extensions_mut() = request.extensions().clone();
    copy
}

/// `true` if the manager that was asked no longer leads.
fn is_no_leader(answer: &Response<Body>) -> bool {
    answer.status() == StatusCode::SERVICE_UNAVAILABLE
}
