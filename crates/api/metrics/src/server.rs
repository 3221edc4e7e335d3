//! A small HTTP server for the metrics page. Connections are limited in number and duration, so a
//! slow client can't affect the daemon.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT, ALLOW, CONTENT_TYPE, HeaderValue};
use http::{Method, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::snapshot::MetricsSnapshot;
use crate::text::{MetricsFormat, render};

/// Why the metrics can't be collected now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unavailable(pub String);

/// A metrics port that is already listening.
#[derive(Debug)]
pub struct MetricsServer {
    listener: TcpListener,
    address: SocketAddr,
}

impl MetricsServer {
    /// Takes over a listening socket; clients that connect wait until the server runs.
    ///
    /// # Errors
    /// The kernel does not say where it listens.
    pub fn new(listener: TcpListener) -> io::Result<Self> {
        let address = listener.local_addr()?;
        Ok(Self { listener, address })
    }

    /// The bound address, including the port that was chosen for 0.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Serves requests until shutdown. `facts` is called for each scrape.
    pub async fn run<F, R>(self, facts: F, shutdown: impl Future<Output = ()> + Send)
    where
        F: Fn() -> R + Send + Sync + 'static,
        R: Future<Output = Result<MetricsSnapshot, Unavailable>> + Send + 'static,
    {
        let facts = Arc::new(facts);
        let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        let mut shutdown = std::pin::pin!(shutdown);
        let mut connections = JoinSet::new();
        loop {
            let accepted = async {
                // Excess clients wait in the kernel's queue.
                let place = Arc::clone(&places).acquire_owned().await;
                (place, self.listener.accept().await)
            };
            let (place, accepted) = tokio::select! {
                biased;
                () = &mut shutdown => return,
                accepted = accepted => accepted,
            };
            while connections.try_join_next().is_some() {}
            match accepted {
                Ok((stream, _)) => {
                    let facts = Arc::clone(&facts);
                    connections.spawn(async move {
                        serve(stream, facts).await;
                        drop(place);
                    });
                }
                Err(error) => {
                    // Out of descriptors, or gone already.
                    tracing::debug!(%error, "cannot accept a metrics connection");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }
}

/// Serves one request per connection.
async fn serve<F, R>(stream: TcpStream, facts: Arc<F>)
where
    F: Fn() -> R + Send + Sync + 'static,
    R: Future<Output = Result<MetricsSnapshot, Unavailable>> + Send + 'static,
{
    let service = service_fn(move |request: Request<Incoming>| {
        let facts = Arc::clone(&facts);
        async move { Ok::<_, Infallible>(handle(&request, || facts()).await) }
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADERS_TIMEOUT)
        .keep_alive(false)
        .max_headers(HEADERS_MAX)
        .max_buf_size(BUFFER_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), service);
    match timeout(CONNECTION_TIMEOUT, connection).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(%error, "metrics connection failed"),
        Err(_) => tracing::debug!("metrics connection timed out"),
    }
}

async fn handle<B, R>(request: &Request<B>, facts: impl FnOnce() -> R) -> Response<Full<Bytes>>
where
    R: Future<Output = Result<MetricsSnapshot, Unavailable>>,
{
    if request.uri().path() != "/metrics" {
        return plain(StatusCode::NOT_FOUND, "not found: metrics are served at /metrics\n");
    }
    if ![Method::GET, Method::HEAD].contains(request.method()) {
        let mut rejected = plain(StatusCode::METHOD_NOT_ALLOWED, "only GET and HEAD are allowed\n");
        rejected.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
        return rejected;
    }
    let accept = request.headers().get(ACCEPT).and_then(|value| value.to_str().ok());
    let format = MetricsFormat::accepted(accept.unwrap_or_default());
    let facts = match timeout(COLLECT_TIMEOUT, facts()).await {
        Ok(Ok(facts)) => facts,
        Ok(Err(Unavailable(reason))) => return unavailable(&reason),
        Err(_) => return unavailable("timed out collecting the node's metrics"),
    };
    let written = tokio::task::spawn_blocking(move || render(facts, format)).await;
    match written {
        Ok(Ok(text)) => with_type(StatusCode::OK, format.content_type(), text.into()),
        _ => plain(StatusCode::INTERNAL_SERVER_ERROR, "cannot encode the metrics\n"),
    }
}

fn unavailable(reason: &str) -> Response<Full<Bytes>> {
    plain(StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n"))
}

fn plain(status: StatusCode, text: impl Into<Bytes>) -> Response<Full<Bytes>> {
    with_type(status, "text/plain; charset=utf-8", text.into())
}

fn with_type(status: StatusCode, kind: &'static str, body: Bytes) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

/// Enough for a few Prometheus servers and a person.
const CONNECTIONS_MAX: usize = 16;
/// From the start of a connection to the end of the request headers.
const HEADERS_TIMEOUT: Duration = Duration::from_secs(5);
const HEADERS_MAX: usize = 64;
const BUFFER_BYTES_MAX: usize = 16 * 1024;
/// How long collecting the metrics may take.
const COLLECT_TIMEOUT: Duration = Duration::from_secs(5);
/// For the whole connection, including a slow reader. Prometheus' own timeout is 10 s.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(20);
/// After a connection that could not be taken.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests;
