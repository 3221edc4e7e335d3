//! The dashboard that managers serve at the API's host name, where people sign in with a token.
//!
//! A session lives on the manager that opened it. Its cookie names that manager, and the others
//! forward its requests there.

use std::sync::Arc;

use docker_api::dashboard::{DashboardHandler, DashboardHost, ROOT};
use docker_api::{ApiResult, Body};
use http::{HeaderMap, Request, Response, StatusCode, header};
use serde_json::json;
use types::{Caller, ErrorCode, Fault};

use crate::auth::{self, COOKIE_ATTRIBUTES, constant_time_eq, text};
use crate::daemon::{Daemon, Dialer};
use crate::sessions::{LIFETIME, Session, Sessions};
use crate::site::{self, Backend, Runner};
use crate::unavailable;

const COOKIE_PREFIX: &str = "__Host-shoal=";

type Host = Arc<dyn DashboardHost>;

/// Creates the dashboard of one daemon. It does no work until someone signs in.
#[must_use]
pub fn shared_handler() -> Arc<DashboardHandler> {
    let sessions = Arc::<Sessions>::default();
    Arc::new(move |host: Host, request: Request<Body>| {
        let sessions = Arc::clone(&sessions);
        futures::FutureExt::boxed(async move {
            site::with_security_headers(route(&sessions, host, request).await)
        })
    })
}

async fn route(sessions: &Sessions, host: Host, mut request: Request<Body>) -> ApiResult {
    let uri = request.uri().clone();
    let target = uri.path_and_query().and_then(|target| target.as_str().strip_prefix(ROOT));
    let Some(target) = target.filter(|target| target.starts_with('/')) else {
        let response = Response::builder().status(StatusCode::FOUND);
        let response = response.header(header::LOCATION, format!("{ROOT}/"));
        return response.body(Body::default()).map_err(unavailable);
    };
    *request.uri_mut() = target.parse().map_err(unavailable)?;
    if let Some(asset) = site::asset(&request) {
        return asset;
    }

    let headers = request.headers().clone();
    check_origin(&headers)?;
    let is_session = request.uri().path() == "/session";
    if is_session && request.method() == "POST" {
        return sign_in(sessions, host, &headers).await;
    }

    let (manager, id) = read_cookie(&headers).ok_or_else(signed_out)?;
    if manager != host.manager() {
        *request.uri_mut() = uri;
        return host.forward(manager, request).await.map_or_else(manager_lost, Ok);
    }

    let csrf_token = text(&headers, "shoal-token");
    let session = sessions.find(id).filter(|it| constant_time_eq(csrf_token, &it.csrf_token));
    let session = session.ok_or_else(signed_out)?;
    if is_session && request.method() == "DELETE" {
        session.end();
        return without_cookie(docker_api::no_content());
    }

    let caller = host.authenticate(session.api_token.clone()).await?;
    if is_session && request.method() == "GET" {
        return Ok(describe(&session, &caller, &headers));
    }
    serve_until_ended(session, host, request).await
}

async fn sign_in(sessions: &Sessions, host: Host, headers: &HeaderMap) -> ApiResult {
    let token = text(headers, "shoal-key").trim().to_owned();
    let caller = host.authenticate(token.clone()).await?;
    let session = sessions.open(&*host, &caller.name, token)?;

    let value = format!("{}.{}", host.manager(), session.id);
    let seconds = LIFETIME.as_secs();
    let cookie = format!("{COOKIE_PREFIX}{value}; Max-Age={seconds}; {COOKIE_ATTRIBUTES}");
    let mut response = describe(&session, &caller, headers);
    // The API server logs the sign-in, because it knows the client's address.
    response.extensions_mut().insert(caller);
    site::with_cookie(response, &cookie)
}

async fn serve_until_ended(session: Arc<Session>, host: Host, request: Request<Body>) -> ApiResult {
    let slot = site::take_slot(&session.workspace.slots.requests, "requests")?;
    let backend = backend(host, session.api_token.clone());
    let response = tokio::select! {
        biased;
        () = session.ended() => return Err(signed_out()),
        response = session.workspace.route(&backend, request) => response?,
    };

    let end = async move {
        session.ended().await;
        drop(slot);
    };
    Ok(response.map(|body| docker_api::until(body, end)))
}

fn backend(host: Host, token: String) -> Backend {
    let dialer: Dialer = {
        let host = Arc::clone(&host);
        let token = token.clone();
        Box::new(move || host.connect(token.clone()))
    };
    let runner: Runner = Arc::new(move |run| host.run(token.clone(), run));
    Backend { daemon: Arc::new(Daemon::new(dialer)), runner, is_shared: true }
}

/// `SameSite` isn't enough, because the cluster's services often run on sibling subdomains.
fn check_origin(headers: &HeaderMap) -> Result<(), Fault> {
    auth::check_origin(headers)?;
    let own = format!("https://{}", text(headers, "host"));
    // Browsers send no origin with a page's own reads.
    let is_own = headers.get(header::ORIGIN).is_none_or(|it| it.as_bytes() == own.as_bytes());

    // The page uses no WebSockets, which the same-origin policy wouldn't protect.
    if !is_own || headers.contains_key(header::UPGRADE) {
        let message = format!("this request must come from the dashboard at {own}");
        return Err(Fault::new(ErrorCode::PermissionDenied, message));
    }
    Ok(())
}

/// Returns the session's manager and ID.
fn read_cookie(headers: &HeaderMap) -> Option<(u64, &str)> {
    let value = auth::cookies(headers).find_map(|it| it.strip_prefix(COOKIE_PREFIX.as_bytes()))?;
    let (manager, id) = std::str::from_utf8(value).ok()?.split_once('.')?;
    Some((manager.parse().ok()?, id))
}

fn without_cookie(response: Response<Body>) -> ApiResult {
    site::with_cookie(response, &format!("{COOKIE_PREFIX}; Max-Age=0; {COOKIE_ATTRIBUTES}"))
}

fn describe(session: &Session, caller: &Caller, headers: &HeaderMap) -> Response<Body> {
    let name = text(headers, "host");
    let (role, stacks) = caller.grants.highest();
    let port = if name.contains(':') && !name.ends_with(']') { "" } else { ":443" };
    docker_api::json(&json!({
        "token": session.csrf_token,
        "title": name,
        "prefix": format!("shoal -H tcp://{name}{port}"),
        "shared": true,
        // Each of a person's sessions has its own suffix.
        "name": caller.token_name().and_then(|name| name.split('#').next()),
        "role": role.name(),
        "stacks": stacks.limit(),
        "viewed": caller.grants.scope(types::Permission::View).limit(),
    }))
}

fn signed_out() -> Fault {
    Fault::new(ErrorCode::Unauthenticated, "you are signed out: sign in again")
}

/// Deletes the cookie, so that the browser stays signed out if that manager comes back.
fn manager_lost() -> ApiResult {
    let message = "the manager that has your session isn't responding: sign in again";
    let fault = Fault::new(ErrorCode::Unauthenticated, message);
    without_cookie(docker_api::error_response(&fault, docker_api::ErrorOrigin::Node))
}

#[cfg(test)]
mod tests;
