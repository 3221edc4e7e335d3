//! Identifies the caller of a request that has come through the HTTP proxy, by its bearer token.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use docker_api::{Body, ErrorOrigin, error_response, strip_version};
use http::{HeaderValue, Request, Response, header};
use types::{AccessRole, Caller, CallerTransport, ErrorCode, Fault, Permission};

use crate::server::ApiServer;

/// How long a follower may take to learn of a token that was just created.
const REPLICATION_WAIT: Duration = Duration::from_millis(300);

pub(crate) async fn handle(server: ApiServer, mut request: Request<Body>) -> Response<Body> {
    // The token must not travel on to the leader or to a worker.
    let credentials = request.headers_mut().remove(header::AUTHORIZATION);
    let is_ping = strip_version(request.uri().path()).is_ok_and(|path| path == "/_ping");
    let caller = match is_ping {
        true => Ok(anonymous()),
        false => authenticate(&server, credentials).await,
    };
    match caller {
        Ok(caller) => server.handle(Arc::new(caller), request).await,
        Err(fault) => error_response(&fault, ErrorOrigin::Node),
    }
}

fn anonymous() -> Caller {
    let role = AccessRole { permission: Permission::Open, stacks: Some(BTreeSet::new()) };
    Caller { name: "anonymous".to_owned(), groups: Vec::new(), via: CallerTransport::Token, role }
}

async fn authenticate(
    server: &ApiServer,
    credentials: Option<HeaderValue>,
) -> Result<Caller, Fault> {
    let words = credentials.as_ref().and_then(|value| value.to_str().ok()?.split_once(' '));
    let Some((_, token)) = words.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer")) else {
        let fault = Fault::new(ErrorCode::Unauthenticated, "this request needs a token");
        return Err(fault.hint("send the header `Authorization: Bearer TOKEN`"));
    };
    let cluster = server.cluster().await?;
    // A manager that is cut off can't know whether the token has been removed.
    if matches!(cluster.leader().locate().await, manager::leader::LeaderLocation::NoLeader) {
        return Err(manager::not_leader(None));
    }
    if cluster.authenticate(token.trim()).is_err() && !cluster.is_leader() {
        tokio::time::sleep(REPLICATION_WAIT).await;
    }
    cluster.authenticate(token.trim())
}
