//! Hands connections of one ALPN protocol to another thread, right after the ClientHello.
//!
//! From then on the connection doesn't depend on the accepting thread, whose load therefore can't
//! delay urgent traffic such as Raft's. If the receiver is backed up, the connection is dropped.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use futures::{Stream, StreamExt};
use rustls::ServerConfig;
use rustls::server::Accepted;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_rustls::StartHandshake;
use tonic::transport::server::Connected;

use crate::accept::{TlsConn, finish};
use crate::limits::{
    DIVERTED_CONNECTIONS_PER_NODE_MAX, DIVERTED_HANDSHAKES_MAX,
    DIVERTED_HANDSHAKES_PER_ADDRESS_MAX, HANDSHAKE_TIMEOUT,
};
use crate::shares::Shares;
use crate::tls::{NodeTls, TlsError};

/// Routes the connections of one protocol to a channel.
#[derive(Debug, Clone)]
pub struct ProtocolDivert {
    protocol: &'static [u8],
    receiver: mpsc::Sender<DivertedConnection>,
}

/// A connection whose ClientHello has been read, but whose handshake is not complete.
pub struct DivertedConnection {
    accepted: Accepted,
    tcp: std::net::TcpStream,
    addr: SocketAddr,
}

impl ProtocolDivert {
    /// Connections whose client asks for `protocol` go to `taker`.
    #[must_use]
    pub const fn new(protocol: &'static [u8], receiver: mpsc::Sender<DivertedConnection>) -> Self {
        Self { protocol, receiver }
    }

    pub(crate) fn wants(&self, start: &StartHandshake<TcpStream>) -> bool {
        let requested = start.client_hello().alpn();
        requested.is_some_and(|mut requested| requested.any(|protocol| protocol == self.protocol))
    }

    pub(crate) fn hand_over(
        &self,
        start: StartHandshake<TcpStream>,
        addr: SocketAddr,
    ) -> io::Result<()> {
        let StartHandshake { accepted, io, .. } = start;
        let diverted = DivertedConnection { accepted, tcp: io.into_std()?, addr };
        self.receiver
            .try_send(diverted)
            .map_err(|_| io::Error::other("no handler is available for the connection"))
    }
}

/// Completes the handshakes of the connections in `diverted`, on the thread that polls the stream.
/// Peers without a certificate are rejected.
///
/// # Errors
/// Only when the provider lacks TLS 1.3, which a build decides.
pub fn diverted_stream(
    diverted: mpsc::Receiver<DivertedConnection>,
    tls: &Arc<NodeTls>,
    protocol: &[u8],
) -> Result<impl Stream<Item = io::Result<TlsConn>> + Send + use<>, TlsError> {
    let is_known = |it: &io::Result<TlsConn>| {
        futures::future::ready(it.as_ref().is_ok_and(|it| it.connect_info().identity.is_some()))
    };
    Ok(diverted_stream_for_anyone(diverted, tls, protocol)?.filter(is_known))
}

/// Like [`diverted_stream`], but the caller must limit the peers without a certificate itself.
///
/// # Errors
/// Only when the provider lacks TLS 1.3, which a build decides.
pub fn diverted_stream_for_anyone(
    mut diverted: mpsc::Receiver<DivertedConnection>,
    tls: &Arc<NodeTls>,
    protocol: &[u8],
) -> Result<impl Stream<Item = io::Result<TlsConn>> + Send + use<>, TlsError> {
    let config = tls.server_config(protocol)?;
    let arrivals = futures::stream::poll_fn(move |cx| diverted.poll_recv(cx));
    let addresses = Shares::default();
    let nodes = Shares::default();
    let admit = move |it: TlsConn| it.admit(&nodes, DIVERTED_CONNECTIONS_PER_NODE_MAX);
    Ok(arrivals
        .map(move |arrival| handshake(arrival, Arc::clone(&config), addresses.clone()))
        .buffer_unordered(DIVERTED_HANDSHAKES_MAX)
        .filter_map(move |connection| futures::future::ready(connection.and_then(&admit).map(Ok))))
}

async fn handshake(
    diverted: DivertedConnection,
    config: Arc<ServerConfig>,
    addresses: Shares<IpAddr>,
) -> Option<TlsConn> {
    let DivertedConnection { accepted, tcp, addr } = diverted;
    let _share = addresses.take(addr.ip(), 1, DIVERTED_HANDSHAKES_PER_ADDRESS_MAX)?;
    let shake = async {
        let start = StartHandshake::from_parts(accepted, TcpStream::from_std(tcp)?);
        start.into_stream(config).await.map(Some)
    };
    finish(timeout(HANDSHAKE_TIMEOUT, shake).await, addr)
}
