//! A direct TLS connection between two nodes of any role. Each end accepts only the certificate of
//! the node it expects.

use std::io;
use std::sync::Arc;

use base::Id;
use futures::{Stream, StreamExt, TryStreamExt};
use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tonic::transport::server::Connected;

use crate::limits::HANDSHAKE_TIMEOUT;
use crate::tls::PROTOCOL_HTTP;
use crate::{CertificateRole, ExpectedPeer, NodeTls, TlsConn, accept_stream};

/// Waits for `node` to connect, then closes the port. Connections from others are dropped.
///
/// # Errors
/// When the port fails.
pub async fn accept(listener: TcpListener, tls: &Arc<NodeTls>, node: Id) -> io::Result<TlsConn> {
    let first = accept_all(listener, tls, node)?.next().await;
    first.unwrap_or_else(|| Err(io::ErrorKind::UnexpectedEof.into()))
}

/// Like [`accept`], but keeps the port open for further connections from `node`.
pub fn accept_all(
    listener: TcpListener,
    tls: &Arc<NodeTls>,
    node: Id,
) -> io::Result<impl Stream<Item = io::Result<TlsConn>> + Unpin + Send + use<>> {
    let incoming = accept_stream(listener, tls).map_err(io::Error::other)?;
    Ok(incoming.try_filter(move |connection| {
        std::future::ready(connection.connect_info().identity.is_some_and(|peer| peer.node == node))
    }))
}

/// Performs the handshake with `node`. Fails if another node answers, or on a timeout.
pub async fn connect(
    tcp: TcpStream,
    tls: &Arc<NodeTls>,
    node: Id,
) -> io::Result<impl AsyncRead + AsyncWrite + Unpin + Send + use<>> {
    connect_to(tcp, tls, ExpectedPeer { node: Some(node) }).await
}

pub(crate) async fn connect_to(
    tcp: TcpStream,
    tls: &Arc<NodeTls>,
    expected: ExpectedPeer,
) -> io::Result<impl AsyncRead + AsyncWrite + Unpin + Send + use<>> {
    crate::socket::configure(&tcp)?;
    let config = tls.client_config_for(expected, None, PROTOCOL_HTTP);
    let connector = TlsConnector::from(config.map_err(io::Error::other)?);
    // The verifier reads the subject, not this name.
    let name = ServerName::try_from(CertificateRole::Worker.organizational_unit())
        .map_err(io::Error::other)?;
    timeout(HANDSHAKE_TIMEOUT, connector.connect(name, tcp)).await?
}
