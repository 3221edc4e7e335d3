//! Identifies the caller of a request that has come through the HTTP proxy, by its bearer token.

use std::sync::Arc;
use std::time::Duration;

use docker_api::{Body, ErrorOrigin, error_response, strip_version};
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use types::{Caller, CallerTransport, ErrorCode, Fault, Grants};

use crate::dashboard;
use crate::routes::cluster::sign_in;
use crate::server::{ApiServer, is_below};
use crate::token_connection::TokenConnection;
use crate::token_rejections::record_rejection;

/// How long a follower may take to learn of a token that was just created.
const REPLICATION_WAIT: Duration = Duration::from_millis(300);

pub(crate) async fn handle(
    server: ApiServer,
    connection: Arc<TokenConnection>,
    mut request: Request<Body>,
) -> Response<Body> {
    // The token must not travel on to the leader or to a worker.
    let credentials = request.headers_mut().remove(header::AUTHORIZATION);
    if dashboard::is_requested(&request) {
        return dashboard::handle_client(server, request).await;
    }

    let path = strip_version(request.uri().path()).unwrap_or_default();
    // Docker's Python SDK asks for the version before its user can set a header.
    if credentials.is_none() && request.method() == Method::GET && path == "/version" {
        return crate::routes::node::system::api_versions();
    }
    // A token that revokes itself must still get the response.
    let roots = ["/shoal/tokens", "/shoal/sessions", "/shoal/rules", "/shoal/providers"];
    let is_revocation = path == "/shoal/sign-out"
        || request.method() == Method::DELETE && roots.iter().any(|root| is_below(path, root));
    let caller = match bearer_token(credentials.as_ref()) {
        _ if path == "/_ping" || is_below(path, sign_in::ROOT) => Ok(anonymous()),
        Ok(token) if is_revocation => authenticate(&server, token).await,
        Ok(token) => authenticate(&server, token)
            .await
            .and_then(|caller| connection.bind(&server, &caller, token).map(|()| caller)),
        Err(fault) => Err(fault),
    };

    let mut response = match caller {
        Ok(caller) => server.handle(Arc::new(caller), request).await,
        Err(fault) => {
            // Crawlers read every public name, and have no token.
            let is_attempt = credentials.is_some() || !request.method().is_safe();
            if is_attempt && fault.code == ErrorCode::Unauthenticated {
                record_rejection(&server, &request, &fault);
            }
            return error_response(&fault, ErrorOrigin::Node);
        }
    };

    // Otherwise the proxy would reuse this token's connection for other clients.
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

pub(crate) fn anonymous() -> Caller {
    let grants = Grants::default();
    Caller { name: "anonymous".to_owned(), groups: Vec::new(), via: CallerTransport::Token, grants }
}

fn bearer_token(credentials: Option<&HeaderValue>) -> Result<&str, Fault> {
    let words = credentials.and_then(|value| value.to_str().ok()?.split_once(' '));
    let Some((_, token)) = words.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer")) else {
        let fault = Fault::new(ErrorCode::Unauthenticated, "this request needs a token");
        return Err(fault.hint("send the header `Authorization: Bearer TOKEN`"));
    };
    Ok(token.trim())
}

pub(crate) async fn authenticate(server: &ApiServer, token: &str) -> Result<Caller, Fault> {
    let cluster = server.cluster().await?;
    // A manager that is cut off can't know whether the token has been removed.
    if matches!(cluster.leader().locate().await, manager::leader::LeaderLocation::NoLeader) {
        return Err(manager::not_leader(None));
    }
    if cluster.authenticate(token).is_err() && !cluster.is_leader() {
        tokio::time::sleep(REPLICATION_WAIT).await;
    }
    cluster.authenticate(token)
}
