//! Sends the dashboard's requests to the daemon. Connections are pooled, since each may cost an ssh
//! login.
//!
//! No browser header ever reaches the daemon.

use std::time::Duration;

use bytes::Bytes;
use docker_api::{ApiResult, Body, HijackedStream, HttpConnection};
use futures::future::BoxFuture;
use http::{Request, Response, header};
use parking_lot::Mutex;
use serde_json::Value as Json;
use types::{ErrorCode, Fault};

use crate::unavailable;

/// Opens a connection to the daemon, or says why there is none.
pub type Dialer = Box<dyn Fn() -> BoxFuture<'static, Result<HttpConnection, String>> + Send + Sync>;

pub(crate) struct Daemon {
    dialer: Dialer,
    idle: Mutex<Vec<HttpConnection>>,
}

impl Daemon {
    pub(crate) fn new(dialer: Dialer) -> Self {
        Self { dialer, idle: Mutex::default() }
    }

    /// Sends a `GET`, or a `POST` if there is a body, and reads the whole response. An error status
    /// is an error.
    pub(crate) async fn send(
        &self,
        path: &str,
        body: Option<Json>,
    ) -> Result<Response<Bytes>, Fault> {
        with_timeout(async {
            let mut line = self.connection().await?;
            let response = line.send(request(path, body)?).await;
            let response = read(response.map_err(|unsent| unavailable(unsent.error))?).await;
            let mut idle = self.idle.lock();
            if idle.len() < IDLE_MAX {
                idle.push(line);
            }
            response
        })
        .await
    }

    /// Starts a streaming request, which keeps its connection.
    pub(crate) async fn follow(&self, path: &str) -> ApiResult {
        with_timeout(async {
            let response = self.connection().await?.send(request(path, None)?).await;
            response.map_err(|unsent| unavailable(unsent.error))
        })
        .await
    }

    pub(crate) async fn hijack(&self, path: &str, body: Json) -> Result<HijackedStream, Fault> {
        with_timeout(async {
            let mut line = self.connection().await?;
            let response = line.hijack(request(path, Some(body))?).await;
            match response.map_err(|unsent| unavailable(unsent.error))? {
                Ok((_, stream)) => Ok(stream),
                Err(response) => {
                    read(response).await?;
                    Err(Fault::new(
                        ErrorCode::Internal,
                        "the daemon did not upgrade the connection",
                    ))
                }
            }
        })
        .await
    }

    async fn connection(&self) -> Result<HttpConnection, Fault> {
        loop {
            let Some(mut line) = self.idle.lock().pop() else { break };
            if line.ready().await {
                return Ok(line);
            }
        }
        (self.dialer)().await.map_err(|reason| Fault::new(ErrorCode::Unavailable, reason))
    }
}

fn request(path: &str, body: Option<Json>) -> Result<Request<Body>, Fault> {
    let request = match body {
        Some(_) => Request::post(path).header(header::CONTENT_TYPE, "application/json"),
        None => Request::get(path),
    };
    let body = body.map_or_else(Body::default, |body| docker_api::full(body.to_string()));
    // Other clients are shown the update order `auto` as `stop-first`.
    let request = request.header(header::USER_AGENT, concat!("shoal/", env!("CARGO_PKG_VERSION")));
    request.header(header::ACCEPT, "*/*").body(body).map_err(unavailable)
}

async fn read(response: Response<Body>) -> Result<Response<Bytes>, Fault> {
    let (head, body) = response.into_parts();
    let bytes = docker_api::read_body(body).await?;
    match head.status.is_success() {
        true => Ok(Response::from_parts(head, bytes)),
        false => Err(docker_api::parse_error_response(head.status, &bytes)),
    }
}

pub(crate) async fn with_timeout<T>(
    work: impl Future<Output = Result<T, Fault>>,
) -> Result<T, Fault> {
    let late = |_| Fault::new(ErrorCode::TimedOut, "the daemon is not responding");
    tokio::time::timeout(RESPONSE_TIMEOUT, work).await.map_err(late)?
}

/// As many as a browser opens.
const IDLE_MAX: usize = 6;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
