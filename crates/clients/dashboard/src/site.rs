//! The routes and response headers that the local and the shared dashboard have in common.

use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use docker_api::dashboard::CliRun;
use docker_api::{ApiResult, Body, ErrorOrigin};
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Request, Response, header};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use types::{ErrorCode, Fault};

use crate::allowed::{self, Read};
use crate::auth::text;
use crate::commands::Commands;
use crate::daemon::Daemon;
use crate::shells::Shells;
use crate::{assets, unavailable};

pub(crate) type Runner =
    Arc<dyn Fn(CliRun) -> BoxFuture<'static, Result<i32, Fault>> + Send + Sync>;

/// Reaches the cluster with one user's permissions.
#[derive(Clone)]
pub(crate) struct Backend {
    pub(crate) daemon: Arc<Daemon>,
    pub(crate) runner: Runner,
    pub(crate) is_shared: bool,
}

/// Limits how much one user does at once, across all sessions.
pub(crate) struct Slots {
    commands: Arc<Semaphore>,
    shells: Arc<Semaphore>,
    pub(crate) requests: Arc<Semaphore>,
}

impl Slots {
    pub(crate) fn new(commands: usize, shells: usize) -> Arc<Self> {
        let [commands, shells, requests] =
            [commands, shells, REQUESTS_MAX].map(|count| Arc::new(Semaphore::new(count)));
        Arc::new(Self { commands, shells, requests })
    }
}

pub(crate) fn take_slot(slots: &Arc<Semaphore>, kind: &str) -> Result<OwnedSemaphorePermit, Fault> {
    Arc::clone(slots).try_acquire_owned().map_err(|_| {
        let message = format!("too many {kind} are already running: try again when one has ended");
        Fault::new(ErrorCode::Unavailable, message)
    })
}

/// One session's commands and shells, which no other session can reach.
pub(crate) struct Workspace {
    commands: Mutex<Commands>,
    shells: Shells,
    pub(crate) slots: Arc<Slots>,
}

impl Workspace {
    pub(crate) fn new(slots: Arc<Slots>) -> Self {
        Self { commands: Mutex::default(), shells: Shells::default(), slots }
    }

    /// Answers a request whose session has been checked.
    pub(crate) async fn route(&self, backend: &Backend, request: Request<Body>) -> ApiResult {
        let (head, body) = request.into_parts();
        let absent = || Fault::new(ErrorCode::NotFound, "page not found");
        let target = head.uri.path_and_query().map_or("", |target| target.as_str());
        let segments: Vec<_> = head.uri.path().split('/').skip(1).collect();
        let daemon = &backend.daemon;

        match (head.method.as_str(), &segments[..]) {
            ("POST", ["commands"]) => {
                let slot = take_slot(&self.slots.commands, "commands")?;
                let requested = read_json(body, COMMAND_BYTES_MAX).await?;
                Ok(docker_api::json(&self.commands.lock().start(backend, requested, slot)?))
            }
            ("GET", ["commands", number]) => {
                Ok(docker_api::json(&self.commands.lock().status(number).ok_or_else(absent)?))
            }
            ("POST", ["shells"]) => {
                let slot = take_slot(&self.slots.shells, "shells")?;
                let requested = read_json(body, SHELL_BYTES_MAX).await?;
                self.shells.open(Arc::clone(daemon), requested, slot).await
            }
            ("POST", ["shells", id]) => {
                self.shells.send(id, read_json(body, SHELL_BYTES_MAX).await?).await
            }
            ("GET", path) => match allowed::read(path).ok_or_else(absent)? {
                Read::Stream => daemon.follow(target).await,
                Read::Whole => compressed(daemon.send(target, None).await?, &head.headers),
            },
            _ => Err(absent()),
        }
    }

    /// Gives the shells time to hang up, and then disconnects them.
    pub(crate) async fn close_shells(&self) {
        let _ = tokio::time::timeout(HANG_UP_TIMEOUT, self.shells.join()).await;
    }

    pub(crate) async fn finish_commands(&self) {
        let mut running = std::mem::take(&mut self.commands.lock().running);
        while running.join_next().await.is_some() {}
    }
}

async fn read_json<T: DeserializeOwned>(body: Body, bytes_max: usize) -> Result<T, Fault> {
    let read = tokio::time::timeout(BODY_TIMEOUT, docker_api::read_body_limited(body, bytes_max));
    let Ok(Ok(bytes)) = read.await else {
        let message = format!("send at most {} MiB, within a minute", bytes_max >> 20);
        return Err(Fault::invalid("body", message));
    };
    serde_json::from_slice(&bytes).map_err(|error| Fault::invalid("body", error.to_string()))
}

/// Returns the static file that a request asks for. These need no session.
pub(crate) fn asset(request: &Request<Body>) -> Option<ApiResult> {
    let path = request.uri().path();
    let (kind, content) = assets::find(path).filter(|_| request.method() == "GET")?;
    let keep = if path == "/" { "no-store" } else { "max-age=31536000, immutable" };
    let response = Response::builder()
        .header(header::CONTENT_TYPE, kind)
        .header(header::CACHE_CONTROL, keep)
        .header(header::CONTENT_SECURITY_POLICY, PAGE_POLICY)
        .body(content);
    Some(response.map_err(unavailable).and_then(|it| compressed(it, request.headers())))
}

pub(crate) fn with_cookie(mut response: Response<Body>, cookie: &str) -> ApiResult {
    response.headers_mut().insert(header::SET_COOKIE, cookie.parse().map_err(unavailable)?);
    Ok(response)
}

pub(crate) fn with_security_headers(answer: ApiResult) -> Response<Body> {
    let mut response =
        answer.unwrap_or_else(|fault| docker_api::error_response(&fault, ErrorOrigin::Node));
    for (name, value) in HEADERS {
        response.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
    }
    response
}

fn compressed(response: Response<impl AsRef<[u8]>>, requested: &HeaderMap) -> ApiResult {
    let (mut head, content) = response.into_parts();
    head.headers.remove(header::CONTENT_LENGTH);
    head.headers.remove(header::TRANSFER_ENCODING);
    if !text(requested, "accept-encoding").contains("gzip") {
        return Ok(Response::from_parts(head, docker_api::full(content.as_ref().to_vec())));
    }
    let mut encoder = GzEncoder::new(Vec::new(), Compression::new(2));
    let bytes = encoder.write_all(content.as_ref()).and_then(|()| encoder.finish());
    head.headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    Ok(Response::from_parts(head, docker_api::full(bytes.map_err(unavailable)?)))
}

const PAGE_POLICY: &str = "default-src 'self'; base-uri 'none'; form-action 'none'; \
    frame-ancestors 'none'; object-src 'none'; require-trusted-types-for 'script'";
const HEADERS: [(&str, &str); 6] = [
    // Anything but a static file is data, and must never act as a page.
    ("content-security-policy", "default-src 'none'; frame-ancestors 'none'; sandbox"),
    ("cache-control", "no-store"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    // With `no-referrer`, a browser may send `Origin: null` for the page's own requests.
    ("referrer-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
];
const REQUESTS_MAX: usize = 64;
const COMMAND_BYTES_MAX: usize = 8 << 20;
const SHELL_BYTES_MAX: usize = 1 << 20;
const BODY_TIMEOUT: Duration = Duration::from_secs(60);
const HANG_UP_TIMEOUT: Duration = Duration::from_secs(3);
