//! Routes cluster requests: forwards them to the leader, or answers reads from this manager's copy
//! when there is none.
//!
//! A request that came from another manager is never forwarded again. A response that may be stale
//! says how old it is.

use std::sync::Arc;

use docker_api::{ApiResult, Body, ErrorOrigin, error_response};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use manager::leader::{
    FORWARD_ATTEMPTS_MAX, ForwardOutcome, LeaderLocation, leader_unreachable, replaced_meanwhile,
    unless_replaced,
};
use manager::{ClusterApi, Freshness, not_leader};
use types::{ErrorCode, Fault};

use crate::caller::caller_of;
use crate::legacy_grpc::LegacyLeaderClient as OlderLeader;
use crate::router::{RouteMatch, RouteScope};

/// Handles a client's request on a manager, forwarding it to the leader if necessary.
pub(crate) async fn handle(
    cluster: &ClusterApi,
    found: &RouteMatch<'_>,
    request: Request<Body>,
) -> Response<Body> {
    let responded = match found.is_read() {
        true => read(cluster, found, request).await,
        false => write(cluster, found, request).await,
    };
    responded.unwrap_or_else(|fault| error_response(&fault, ErrorOrigin::Cluster))
}

/// Handles a request on this manager. `older` is the address of a legacy leader, which makes the
/// changes and queries the nodes, while reads use the local copy.
pub(crate) async fn handle_locally(
    cluster: &ClusterApi,
    found: &RouteMatch<'_>,
    request: Request<Body>,
    older: Option<&str>,
) -> ApiResult {
    let (view, freshness) = match found.is_read() {
        true => cluster.read().await?,
        false => (cluster.snapshot(), Freshness::CURRENT),
    };
    let mut cluster_request = cluster.request(view, caller_of(request.extensions()));
    if let Some(address) = older.filter(|_| !found.is_read()) {
        cluster_request =
            cluster_request.with_legacy_leader(Arc::new(OlderLeader::connect(cluster, address)?));
    }
    let none = || Fault::new(ErrorCode::NotFound, "page not found");
    let handler = found.route.leader.as_ref().ok_or_else(none)?;
    let mut response = handler(cluster_request, found.request(request)).await?;
    if !freshness.leader_known || freshness.behind.0 > 0 {
        let leader = if older.is_some() { "older" } else { "none" };
        response.headers_mut().insert("shoal-leader", HeaderValue::from_static(leader));
        response.headers_mut().insert("shoal-behind-ms", freshness.behind.0.into());
    }
    Ok(response)
}

async fn read(cluster: &ClusterApi, found: &RouteMatch<'_>, request: Request<Body>) -> ApiResult {
    let again = clone_request(&request);
    let mut request = request;
    for _ in 0..FORWARD_ATTEMPTS_MAX {
        let replaced = cluster.leader().wait_until_replaced();
        let LeaderLocation::Remote(address) = cluster.leader().locate().await else { break };
        match unless_replaced(cluster.leader().forward(&address, request), replaced).await {
            None => request = clone_request(&again),
            Some(ForwardOutcome::Answered(response)) if is_no_leader(&response) => {
                request = clone_request(&again);
            }
            Some(ForwardOutcome::Answered(response)) => return Ok(response),
            Some(ForwardOutcome::LegacyLeader(request)) => {
                return handle_locally(cluster, found, *request, Some(&address)).await;
            }
            Some(ForwardOutcome::Unreachable | ForwardOutcome::Lost) => {
                request = clone_request(&again);
                break;
            }
        }
    }
    handle_locally(cluster, found, request, None).await
}

async fn write(cluster: &ClusterApi, found: &RouteMatch<'_>, request: Request<Body>) -> ApiResult {
    let replaced = cluster.leader().wait_until_replaced();
    let address = match cluster.leader().locate().await {
        LeaderLocation::Local => return handle_locally(cluster, found, request, None).await,
        LeaderLocation::NoLeader => return Err(not_leader(None)),
        LeaderLocation::Remote(address) => address,
    };
    match unless_replaced(cluster.leader().forward(&address, request), replaced).await {
        Some(ForwardOutcome::Answered(response)) => Ok(response),
        Some(ForwardOutcome::LegacyLeader(request))
            if found.route.scope != RouteScope::Container =>
        {
            handle_locally(cluster, found, *request, Some(&address)).await
        }
        // Only that leader can have the container's node open a connection, and it cannot yet.
        Some(ForwardOutcome::LegacyLeader(_)) => {
            let message = format!("the leader at {address} runs an older release");
            Err(Fault::new(ErrorCode::Unavailable, message)
                .hint("run the command on that manager, or upgrade it first"))
        }
        Some(ForwardOutcome::Unreachable) => Err(leader_unreachable(&address)),
        Some(ForwardOutcome::Lost) | None => Err(replaced_meanwhile()),
    }
}

/// Reads have no body, so nothing is lost.
fn clone_request(request: &Request<Body>) -> Request<Body> {
    let mut copy = Request::new(Body::default());
    *copy.method_mut() = Method::clone(request.method());
    *copy.uri_mut() = request.uri().clone();
    *copy.headers_mut() = request.headers().clone();
    *copy.extensions_mut() = request.extensions().clone();
    copy
}

/// `true` if the manager that was asked no longer leads.
fn is_no_leader(response: &Response<Body>) -> bool {
    response.status() == StatusCode::SERVICE_UNAVAILABLE
}
