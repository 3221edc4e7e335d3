//! A direct TLS connection between two nodes of any role. Each end accepts only the certificate of
//! the node it expects.

use std::io;
use std::sync::Arc;

use base::Id;
use futures::StreamExt;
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
    let mut incoming = accept_stream(listener, tls).map_err(io::Error::other)?;
    while let Some(connection) = incoming.next().await.transpose()? {
        if connection.connect_info().identity.is_some_and(|peer| peer.node == node) {
            return Ok(connection);
        }
    }
    Err(io::ErrorKind::UnexpectedEof.into())
}

/// Performs the handshake with `node`. Fails if another node answers, or on a timeout.
pub async fn connect(
    tcp: TcpStream,
    tls: &Arc<NodeTls>,
    node: Id,
) -> io::Result<impl AsyncRead + AsyncWrite + Unpin + Send + use<>> {
    tcp.set_nodelay(true)?;
    let config = tls.client_config_for(ExpectedPeer { node: Some(node) }, None, PROTOCOL_HTTP);
    let connector = TlsConnector::from(config.map_err(io::Error::other)?);
    // The verifier reads the subject, not this name.
    let name = ServerName::try_from(CertificateRole::Worker.organizational_unit())
        .map_err(io::Error::other)?;
    timeout(HANDSHAKE_TIMEOUT, connector.connect(name, tcp)).await?
}
