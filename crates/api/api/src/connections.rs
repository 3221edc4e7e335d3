//! Accepts connections from clients and managers, and identifies the caller of each.
//!
//! The number of connections is limited, including hijacked ones, and a silent client times out.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context as TaskContext, Poll};
use std::time::Duration;

use anyhow::{Context, Result};
use docker_api::dashboard::DashboardHandler;
use docker_api::{Admission, Body};
use futures::FutureExt as _;
use http::{HeaderMap, Request, Response};
use pki::{ClientAcceptor, ClientTlsFiles};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tracing::Instrument as _;
use types::{Caller, CallerTransport};

use crate::caller::{UserCache, administrator};
use crate::server::ApiServer;
use crate::token_connection::TokenConnection;
use crate::{dashboard, token_auth};

const CALLERS_MAX: usize = 2_048;
/// Beyond a limit, this many more can still make requests that end. Others wait, or are dropped.
const SPARE_CALLERS: usize = 256;
/// Managers' requests about containers at a time, exec sessions included.
const CALLS_MAX: usize = 256;
/// Pause after a caller could not be accepted: no descriptors are left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

impl ApiServer {
    /// Serves the daemon's socket until the future is dropped.
    pub async fn serve(self, listener: UnixListener) {
        let users = UserCache::default();
        let accept = |cx: &mut TaskContext<'_>| {
            let accepted = listener.poll_accept(cx);
            accepted.map(|caller| {
                caller.and_then(|(stream, _)| Ok((stream.peer_cred()?.uid(), stream)))
            })
        };
        let speak = |(uid, stream), place: Place| {
            let server = self.clone();
            let users = users.clone();
            let span = tracing::info_span!("connection", via = CallerTransport::Socket.name(), uid);
            let speaking = async move {
                let caller = users.caller(uid).await;
                let stream = PermittedStream { stream, place };
                server.serve_connection(caller, HeaderMap::new(), stream).await;
            };
            speaking.instrument(span)
        };
        accept_loop(accept, speak).await;
    }

    /// Serves a private socket, whose clients all act as `caller`, until the future is dropped.
    /// Every request gets `headers`.
    pub(crate) async fn serve_as(
        self,
        caller: Arc<Caller>,
        headers: HeaderMap,
        listener: UnixListener,
    ) {
        let accept = |cx: &mut TaskContext<'_>| listener.poll_accept(cx);
        let speak = |(stream, _), place: Place| {
            let stream = PermittedStream { stream, place };
            self.clone().serve_connection(Arc::clone(&caller), headers.clone(), stream)
        };
        accept_loop(accept, speak).await;
    }

    /// Serves the TLS port until the future is dropped.
    pub async fn serve_port(self, port: TlsPort) {
        let accept = |cx: &mut TaskContext<'_>| port.listener.poll_accept(cx);
        let speak = |(stream, from), place: Place| {
            let acceptor = port.acceptor.clone();
            let server = self.clone();
            let span = tracing::info_span!("connection", via = CallerTransport::Tls.name(), %from);
            let speaking = async move {
                match acceptor.accept(stream).await {
                    Ok((stream, client)) => {
                        let caller =
                            administrator(client.name, client.groups, CallerTransport::Tls);
                        let stream = PermittedStream { stream, place };
                        server.serve_connection(Arc::new(caller), HeaderMap::new(), stream).await;
                    }
                    Err(error) => tracing::debug!(%error, "rejected an API connection"),
                }
            };
            speaking.instrument(span)
        };
        accept_loop(accept, speak).await;
    }

    /// Serves the requests that the HTTP proxy forwards, until the future is dropped.
    pub async fn serve_tokens(self, listener: UnixListener, dashboard: Arc<DashboardHandler>) {
        self.set_dashboard(&dashboard);
        let accept = |cx: &mut TaskContext<'_>| {
            listener.poll_accept(cx).map(|accepted| {
                let (stream, _) = accepted?;
                Ok((Arc::new(TokenConnection::new(&stream)?), stream))
            })
        };
        let speak = |(connection, stream), place: Place| {
            let server = self.clone();
            let admission = place.admission;
            let stream = PermittedStream { stream, place: (place, Arc::clone(&connection)) };
            let response = move |request| {
                let connection = Arc::clone(&connection);
                token_auth::handle(server.clone(), connection, request)
            };
            let span = tracing::info_span!("connection", via = CallerTransport::Token.name());
            let speaking = async move {
                if let Err(error) = docker_api::serve_as(admission, stream, response).await {
                    tracing::debug!(%error, "API connection closed");
                }
            };
            speaking.instrument(span)
        };
        accept_loop(accept, speak).await;
    }

    async fn serve_connection<S>(
        self,
        caller: Arc<Caller>,
        headers: HeaderMap,
        stream: PermittedStream<S, Place>,
    ) where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let listing = docker_api::StackListing::default();
        let response = move |mut request: Request<Body>| {
            request.headers_mut().extend(headers.clone());
            listing.add_to(request.headers_mut());
            let server = self.clone();
            let caller = Arc::clone(&caller);
            let listing = listing.clone();
            async move {
                let mut response = server.handle(caller, request).await;
                listing.take_from(response.headers_mut());
                response
            }
        };
        if let Err(error) = docker_api::serve_as(stream.place.admission, stream, response).await {
            tracing::debug!(%error, "API connection closed");
        }
    }

    /// Serves the requests that managers forward, and their queries about containers.
    pub fn serve_managers(&self) {
        let calls = self.downgrade();
        let forwarded = self.downgrade();
        let places = Places::new(CALLS_MAX);
        self.node().membership.set_handlers(
            Box::new(move |stream| {
                let server = calls.upgrade();
                let place = tokio::task::unconstrained(places.take()).now_or_never().flatten();
                let span = tracing::info_span!("connection", via = CallerTransport::Manager.name());
                let answering = async move {
                    let Some(server) = server else { return };
                    let Some(place) = place else {
                        return tracing::warn!(
                            "rejected a request from a manager: too many concurrent requests"
                        );
                    };
                    let response = move |request| {
                        let server = server.clone();
                        async move { server.handle_from_leader(request).await }
                    };
                    let stream = PermittedStream { stream, place };
                    let served = docker_api::serve_as(stream.place.admission, stream, response);
                    if let Err(error) = served.await {
                        tracing::debug!(%error, "connection from a manager closed");
                    }
                };
                Box::pin(answering.instrument(span))
            }),
            Arc::new(move |manager, request| {
                let server = forwarded.upgrade();
                Box::pin(async move {
                    match server {
                        Some(server) if dashboard::is_requested(&request) => {
                            dashboard::handle(server, request, true).await
                        }
                        Some(server) if request.uri().path() == manager::api::MIRROR_PATH => {
                            crate::audit::serve_files(&server, request.uri().clone()).await
                        }
                        Some(server) => server.handle_forwarded(manager, request).await,
                        None => Response::default(),
                    }
                })
            }),
        );
    }
}

/// The connections that one listener may have.
struct Places {
    limit: usize,
    regular: Arc<Semaphore>,
    spare: Arc<Semaphore>,
}

struct Place {
    admission: Admission,
    _permit: OwnedSemaphorePermit,
}

impl Places {
    fn new(limit: usize) -> Self {
        let [regular, spare] = [limit, SPARE_CALLERS].map(|count| Arc::new(Semaphore::new(count)));
        Self { limit, regular, spare }
    }

    async fn take(&self) -> Option<Place> {
        let spare = Admission::Spare { limit: self.limit };
        let (admission, permit) = tokio::select! {
            biased;
            permit = Arc::clone(&self.regular).acquire_owned() => (Admission::Regular, permit),
            permit = Arc::clone(&self.spare).acquire_owned() => (spare, permit),
        };
        Some(Place { admission, _permit: permit.ok()? })
    }
}

/// Serves accepted connections concurrently, up to the limit.
async fn accept_loop<T, R>(
    accept: impl Fn(&mut TaskContext<'_>) -> Poll<io::Result<T>>,
    speak: impl Fn(T, Place) -> R,
) where
    R: Future<Output = ()> + Send + 'static,
{
    let places = Places::new(CALLERS_MAX);
    let mut callers = JoinSet::new();
    loop {
        let accepted = poll_fn(&accept).await;
        let Some(place) = places.take().await else { return };
        while callers.try_join_next().is_some() {}
        match accepted {
            Ok(caller) => drop(callers.spawn(speak(caller, place))),
            Err(error) => {
                tracing::warn!(%error, "cannot accept an API connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// The port for clients with a certificate.
pub struct TlsPort {
    listener: TcpListener,
    acceptor: ClientAcceptor,
}

impl TlsPort {
    /// Opens the port if it is configured. Fails if its files can't be read or the address is in
    /// use.
    pub async fn bind(wanted: Option<&(SocketAddr, ClientTlsFiles)>) -> Result<Option<Self>> {
        let Some((addr, files)) = wanted else { return Ok(None) };
        let acceptor = files.acceptor().context("tlscacert, tlscert and tlskey")?;
        let listener = pki::listen(*addr).await;
        let listener = listener.with_context(|| format!("--api-addr {addr}: cannot listen"))?;
        Ok(Some(Self { listener, acceptor }))
    }
}

/// A client's stream with its connection permit. The permit is held until the stream closes, since
/// a hijacked connection outlives its request.
struct PermittedStream<S, P> {
    stream: S,
    place: P,
}

impl<S: AsyncRead + Unpin, P: Unpin> AsyncRead for PermittedStream<S, P> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut TaskContext<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin, P: Unpin> AsyncWrite for PermittedStream<S, P> {
    streams::forward_async_write!(stream);
}
