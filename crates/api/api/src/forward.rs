//! Routes cluster requests: forwards them to the leader, or answers reads from this manager's copy
//! when there is none.
//!
//! A request that came from another manager is never forwarded again. A response that may be stale
//! says how old it is.

use std::time::Duration;

use docker_api::object::DEPLOY_HEADER;
use docker_api::{ApiResult, Body, ErrorOrigin, error_response};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use manager::leader::{
    FORWARD_ATTEMPTS_MAX, ForwardOutcome, LEADER_HEADER, LeaderLocation, leader_unreachable,
    replaced_meanwhile, unless_replaced,
};
use manager::{ClusterApi, Freshness, not_leader};
use tokio::time::Instant;
use tonic::codegen::Body as _;
use types::limits::DEPLOY_ID_BYTES_MAX;
use types::{CallerTransport, ErrorCode, Fault, FaultCause};

use crate::caller::{caller_of, client_address};
use crate::router::RouteMatch;

/// Marks the response of a manager that has not carried out a request because it doesn't lead.
pub(crate) const NOT_LEADER_HEADER: &str = "shoal-not-leader";
/// Marks the response of a leader that changes nothing until all nodes have been upgraded.
const AWAITS_UPGRADE_HEADER: &str = "shoal-awaits-upgrade";
/// The routes that name the nodes which such a leader waits for, and that give up on them.
const PROBLEMS_PATH: &str = "/shoal/problems";
const REPLACE_TASKS_PATH: &str = "/shoal/replace-tasks";
const STACK_STATUS_PATH: &str = "/shoal/stacks/{}/status";
/// The routes that make a single change, so that a rejected request has had no effect.
const REPEATABLE_ROOTS: [&str; 6] =
    ["/services", "/secrets", "/configs", "/nodes", "/networks/create", "/swarm/update"];
const REPEATABLE_BYTES_MAX: u64 = 2 << 20;
/// How long a rejected write is repeated. A busy follower can take seconds to learn of a new
/// leader.
const WRITE_RETRY_MAX: Duration = Duration::from_secs(10);
const WRITE_RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Handles a client's request on a manager, forwarding it to the leader if necessary.
pub(crate) async fn handle(
    cluster: &ClusterApi,
    found: &RouteMatch<'_>,
    request: Request<Body>,
) -> Response<Body> {
    if let Err(fault) = cluster.check_store() {
        return error_response(&fault, ErrorOrigin::Cluster);
    }

    let responded = match found.is_read() {
        true => read(cluster, found, request).await,
        false => write(cluster, found, request).await,
    };
    responded.unwrap_or_else(|fault| error_response(&fault, ErrorOrigin::Cluster))
}

/// Handles a request on this manager.
pub(crate) async fn handle_locally(
    cluster: &ClusterApi,
    found: &RouteMatch<'_>,
    request: Request<Body>,
) -> ApiResult {
    let (view, freshness) = match found.is_read() {
        true => cluster.read().await?,
        false => (cluster.snapshot(), Freshness::CURRENT),
    };
    let mut cluster_request = cluster.request(view, caller_of(request.extensions()));
    if cluster_request.caller.via == CallerTransport::Token {
        cluster_request.client = client_address(request.headers());
    }
    cluster_request.deploy = deploy_of(request.headers())?;
    cluster_request.docker_deploy = docker_api::StackListing::start_of(request.headers());
    let none = || Fault::new(ErrorCode::NotFound, "page not found");
    let handler = found.route.leader.as_ref().ok_or_else(none)?;
    let request = found.request(request);
    crate::token_access::check_objects(&cluster_request, found.route, &request)?;
    let mut response = handler(cluster_request, request).await?;
    if !freshness.leader_known || freshness.behind.0 > 0 {
        response.headers_mut().insert(LEADER_HEADER, HeaderValue::from_static("none"));
        response.headers_mut().insert("shoal-behind-ms", freshness.behind.0.into());
    }
    if !cluster.is_leader() && cluster.is_elected() {
        response.headers_mut().insert(AWAITS_UPGRADE_HEADER, HeaderValue::from_static("true"));
    }
    Ok(response)
}

async fn read(cluster: &ClusterApi, found: &RouteMatch<'_>, request: Request<Body>) -> ApiResult {
    let again = clone_request(&request);
    let mut request = request;
    for _ in 0..FORWARD_ATTEMPTS_MAX {
        let LeaderLocation::Remote(address) = cluster.leader().locate().await else { break };
        let replaced = cluster.leader().wait_until_replaced(&address);
        match unless_replaced(cluster.leader().forward(&address, request), replaced).await {
            None => request = clone_request(&again),
            Some(ForwardOutcome::Answered(response)) if is_no_leader(&response) => {
                request = clone_request(&again);
            }
            // A leader of an older release doesn't know what this manager is waiting for.
            Some(ForwardOutcome::Answered(response))
                if found.route.pattern == PROBLEMS_PATH
                    && !response.headers().contains_key(AWAITS_UPGRADE_HEADER)
                    && cluster.snapshot().awaits_upgrade() =>
            {
                return handle_locally(cluster, found, again).await;
            }
            // It lacks this route too.
            Some(ForwardOutcome::Answered(response))
                if found.route.pattern == STACK_STATUS_PATH
                    && response.status() == StatusCode::NOT_FOUND
                    && !cluster.snapshot().supports(types::Feature::Releases) =>
            {
                return handle_locally(cluster, found, again).await;
            }
            Some(ForwardOutcome::Answered(response)) => return Ok(response),
            Some(ForwardOutcome::Unreachable | ForwardOutcome::Lost) => {
                request = clone_request(&again);
                break;
            }
        }
    }
    handle_locally(cluster, found, request).await
}

pub(crate) fn deploy_of(headers: &http::HeaderMap) -> Result<String, Fault> {
    let Some(value) = headers.get(DEPLOY_HEADER) else { return Ok(String::new()) };
    let id = value.to_str().ok().filter(|id| id.len() <= DEPLOY_ID_BYTES_MAX);
    let invalid = || Fault::invalid(DEPLOY_HEADER, "must be at most 64 ASCII characters");
    id.map(str::to_owned).ok_or_else(invalid)
}

/// Sends a write again if the manager that got it had handed over without storing it.
async fn write(cluster: &ClusterApi, found: &RouteMatch<'_>, request: Request<Body>) -> ApiResult {
    let pattern = found.route.pattern;
    if request.method() != Method::GET && pattern != REPLACE_TASKS_PATH {
        cluster.check_upgraded().await?;
    }

    let is_one_change = REPEATABLE_ROOTS.iter().any(|root| pattern.starts_with(root));
    let length = request.body().size_hint().exact();
    if !is_one_change || length.is_none_or(|length| length > REPEATABLE_BYTES_MAX) {
        return write_once(cluster, found, request).await;
    }
    let (head, body) = request.into_parts();
    let bytes = docker_api::read_body(body).await?;
    let copy = || Request::from_parts(head.clone(), docker_api::full(bytes.clone()));
    repeat_while_redirected(|| write_once(cluster, found, copy())).await
}

async fn repeat_while_redirected<F>(attempt: impl Fn() -> F) -> ApiResult
where
    F: Future<Output = ApiResult>,
{
    let deadline = Instant::now() + WRITE_RETRY_MAX;
    loop {
        let result = attempt().await;
        let is_redirected = match &result {
            Ok(response) => response.headers().contains_key(NOT_LEADER_HEADER),
            Err(fault) => is_redirection(fault),
        };
        if !is_redirected || Instant::now() >= deadline {
            return result;
        }
        tokio::time::sleep(WRITE_RETRY_PAUSE).await;
    }
}

/// `true` if the request was not carried out, because another manager leads.
pub(crate) fn is_redirection(fault: &Fault) -> bool {
    fault.code == ErrorCode::Unavailable && fault.cause == FaultCause::NotLeader
}

async fn write_once(
    cluster: &ClusterApi,
    found: &RouteMatch<'_>,
    request: Request<Body>,
) -> ApiResult {
    let address = match cluster.leader().locate().await {
        LeaderLocation::Local => return handle_locally(cluster, found, request).await,
        LeaderLocation::NoLeader => return Err(not_leader(None)),
        LeaderLocation::Remote(address) => address,
    };
    let replaced = cluster.leader().wait_until_replaced(&address);
    match unless_replaced(cluster.leader().forward(&address, request), replaced).await {
        Some(ForwardOutcome::Answered(response)) => Ok(response),
        Some(ForwardOutcome::Unreachable) => Err(leader_unreachable(&address)),
        Some(ForwardOutcome::Lost) | None => Err(replaced_meanwhile()),
    }
}

/// Copies a request without its body.
pub(crate) fn clone_request(request: &Request<Body>) -> Request<Body> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_write_is_repeated_until_a_slow_follower_learns_of_the_new_leader() {
        let learned = Instant::now() + Duration::from_secs(3);
        let attempt = || async move {
            match Instant::now() >= learned {
                true => Ok(Response::new(Body::default())),
                false => Err(not_leader(Some("10.0.0.2:2377"))),
            }
        };
        assert!(repeat_while_redirected(attempt).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn only_redirections_are_repeated_and_not_forever() {
        let started = Instant::now();
        assert!(repeat_while_redirected(|| async { Err(replaced_meanwhile()) }).await.is_err());
        assert_eq!(started.elapsed(), Duration::ZERO);

        let redirected = || async { Err(not_leader(Some("10.0.0.2:2377"))) };
        assert!(repeat_while_redirected(redirected).await.is_err());
        assert_eq!(started.elapsed(), WRITE_RETRY_MAX);
    }
}
