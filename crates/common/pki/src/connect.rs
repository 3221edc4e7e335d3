//! Dials other nodes over TLS, as a connector for tonic. Connecting and the handshake both have
//! timeouts.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use http::Uri;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use streams::Watched;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::admission::is_busy;
use crate::detour::{self, DetourReply, Detours};
use crate::identity::CertificateRole;
use crate::limits::{CONNECT_TIMEOUT, HANDSHAKE_TIMEOUT, STALL_TIMEOUT};
use crate::socket;
use crate::tls::{NodeTls, PROTOCOL_HTTP, TlsError};

pub use crate::verify::{ExpectedPeer, PeerMismatch};

/// Opens one connection per call, to the address in the URI.
#[derive(Clone)]
pub struct TlsDialer {
    config: Arc<ClientConfig>,
    own_route: OwnRoute,
    detours: Detours,
    takes_detours: bool,
    /// Set for urgent connections.
    redial_period: Option<Arc<dyn Fn() -> Duration + Send + Sync>>,
}

/// A TCP connection, or a stream that another manager passes on.
pub trait Transport: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Transport for T {}

/// This manager's advertised address, and the local one that leads to the same port. It is only set
/// if the manager doesn't listen on the advertised address.
pub(crate) type OwnRoute = Arc<OnceLock<(String, SocketAddr)>>;

impl TlsDialer {
    pub(crate) fn from_config(config: Arc<ClientConfig>, detours: Detours) -> Self {
        let own_route = OwnRoute::default();
        Self { config, own_route, detours, takes_detours: true, redial_period: None }
    }

    /// Returns a dialer that never goes through another manager.
    #[must_use]
    pub fn direct(self) -> Self {
        Self { takes_detours: false, ..self }
    }

    /// Returns a dialer whose connections give up soon on a path that has failed, and are back
    /// within `redial_period` of its return. That is asked for each connection. Their peer must
    /// never stop reading.
    #[must_use]
    pub fn urgent(self, redial_period: Arc<dyn Fn() -> Duration + Send + Sync>) -> Self {
        Self { redial_period: Some(redial_period), ..self }
    }
}

/// Returns a dialer that presents this node's certificate and expects a manager of its cluster.
/// Fails only if the build lacks TLS 1.3.
pub fn connector(tls: &Arc<NodeTls>, expected: ExpectedPeer) -> Result<TlsDialer, TlsError> {
    connector_for(tls, expected, PROTOCOL_HTTP)
}

/// As [`connector`], for connections that the other side diverts by their protocol.
///
/// # Errors
/// Only when the provider lacks TLS 1.3, which a build decides.
pub fn connector_for(
    tls: &Arc<NodeTls>,
    expected: ExpectedPeer,
    protocol: &[u8],
) -> Result<TlsDialer, TlsError> {
    Ok(TlsDialer {
        config: tls.client_config(expected, protocol)?,
        own_route: tls.own_route(),
        detours: tls.detours().clone(),
        takes_detours: true,
        redial_period: None,
    })
}

impl TlsDialer {
    /// Opens a plain TLS stream to `address`, for protocols other than gRPC. Fails on a timeout, or
    /// if the peer is not the expected one.
    pub async fn open(
        &self,
        address: &str,
    ) -> io::Result<impl AsyncRead + AsyncWrite + Unpin + Send + use<>> {
        self.dial(&self.route(address)).await
    }

    /// Like [`Self::open`], for datagrams. It never takes a detour.
    ///
    /// # Errors
    /// Fails on a timeout, or if the peer is not the expected one.
    pub async fn open_for_datagrams(&self, address: &str) -> io::Result<impl Transport + use<>> {
        let tcp = self.connect(address).await?;
        socket::make_urgent(&tcp, Duration::ZERO)?;
        handshake(Arc::clone(&self.config), tcp, address).await
    }

    async fn dial(&self, address: &str) -> io::Result<TlsStream<Box<dyn Transport>>> {
        let Some((via, head_start)) = self.detours.find(address).filter(|_| self.takes_detours)
        else {
            let tcp: Box<dyn Transport> = Box::new(self.connect(address).await?);
            let stream = handshake(Arc::clone(&self.config), tcp, address).await?;
            self.detours.set_needed(address, false);
            return Ok(stream);
        };
        let is_connected = AtomicBool::new(false);
        let direct = async {
            let tcp: Box<dyn Transport> = Box::new(self.connect(address).await?);
            is_connected.store(true, Ordering::Relaxed);
            // In another site, the leader's private address may be somebody else's.
            Ok((handshake(Arc::clone(&self.config), tcp, address).await?, false))
        };
        let has_failed = tokio::sync::Notify::new();
        let detour = async {
            let is_slow = timeout(head_start, has_failed.notified()).await.is_err();
            // A leader that accepts connections is probably just busy, and a detour would give it
            // a second handshake to do.
            if is_slow && is_connected.load(Ordering::Relaxed) {
                let _ = timeout(head_start * BUSY_HEAD_STARTS, has_failed.notified()).await;
            }
            let passed = self.pass_through(&via, address).await?;
            Ok((handshake(Arc::clone(&self.config), passed, address).await?, true))
        };
        let mut direct = std::pin::pin!(direct);
        let mut detour = std::pin::pin!(detour);
        let (stream, was_needed) = tokio::select! {
            biased;
            result = &mut direct => match result {
                Err(error) if is_busy(&error) => return Err(error),
                Err(error) if self.detours.has_just_stopped(address, &error) => return Err(error),
                Err::<_, io::Error>(error) => {
                    has_failed.notify_one();
                    detour.await.map_err(|_: io::Error| error)?
                }
                Ok(opened) => opened,
            },
            result = &mut detour => match result {
                Ok(opened) => opened,
                Err(_) => direct.await?,
            },
        };
        self.detours.set_needed(address, was_needed);
        Ok(stream)
    }

    async fn pass_through(&self, via: &str, target: &str) -> io::Result<Box<dyn Transport>> {
        let mut config = ClientConfig::clone(&self.config);
        config.alpn_protocols = vec![detour::PROTOCOL.to_vec()];
        let mut stream = handshake(Arc::new(config), self.connect(via).await?, via).await?;
        match timeout(CONNECT_TIMEOUT, detour::request(&mut stream, target)).await?? {
            DetourReply::Connected => Ok(Box::new(stream)),
            DetourReply::IsTarget => Ok(Box::new(self.connect(via).await?)),
        }
    }

    async fn connect(&self, address: &str) -> io::Result<TcpStream> {
        let connecting = async {
            let Some(period) = &self.redial_period else { return streams::dial(address).await };
            let period = period();
            let tcp = socket::connect_repeatedly(address, period).await?;
            socket::make_urgent(&tcp, period * 2).map(|()| tcp)
        };
        let tcp = timeout(CONNECT_TIMEOUT, connecting).await;
        let tcp = tcp.map_err(|_| late("no connection to", address))??;
        socket::configure(&tcp).map(|()| tcp)
    }

    fn route(&self, address: &str) -> String {
        match self.own_route.get() {
            Some((advertised, local)) if advertised == address => local.to_string(),
            _ => address.to_owned(),
        }
    }
}

/// `true` if [`TlsDialer::open`] has failed although a manager of this cluster may be listening: it
/// is busy or locked, or its certificate has expired or comes from an unknown CA.
#[must_use]
pub fn is_from_own_cluster(error: &io::Error) -> bool {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(reason)) => {
            !matches!(reason, rustls::CertificateError::Other(_))
        }
        _ => is_busy(error),
    }
}

impl tower::Service<Uri> for TlsDialer {
    type Response = TokioIo<Watched<TlsStream<Box<dyn Transport>>>>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let dialer = self.clone();
        let address = self.route(uri.authority().map_or("", http::uri::Authority::as_str));
        Box::pin(async move {
            let stream = dialer.dial(&address).await?;
            Ok(TokioIo::new(Watched::new(stream, STALL_TIMEOUT)))
        })
    }
}

fn late(what: &str, address: &str) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, format!("{what} {address}"))
}

async fn handshake<S: Transport>(
    config: Arc<ClientConfig>,
    tcp: S,
    address: &str,
) -> io::Result<TlsStream<S>> {
    // The name is fixed. The verifier reads the peer's identity from its subject.
    let name = ServerName::try_from(CertificateRole::Manager.organizational_unit())
        .map_err(io::Error::other)?;
    timeout(HANDSHAKE_TIMEOUT, TlsConnector::from(config).connect(name, tcp))
        .await
        .map_err(|_| late("no TLS handshake with", address))?
}

/// Outlasts the queues of a busy listener.
const BUSY_HEAD_STARTS: u32 = 6;
