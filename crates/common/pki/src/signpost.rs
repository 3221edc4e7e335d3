//! Lets a former manager tell the nodes that still call it where the leader is.
//!
//! It has a worker's certificate, so its answer is only a hint. The caller checks the certificate
//! of the address that it is given, as it does for any manager.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures::StreamExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::time::timeout;
use tonic::transport::server::Connected;

use crate::limits::HANDSHAKE_TIMEOUT;
use crate::{ExpectedPeer, NodeTls, TlsConn, accept_stream, direct};

const ANSWERS_AT_ONCE: usize = 16;
const ADDRESS_BYTES_MAX: u64 = 64;

/// Sends the result of `leader` to each node of the cluster that connects. It never returns.
///
/// # Errors
/// Fails only if the build lacks TLS 1.3.
pub async fn serve(
    listener: TcpListener,
    tls: &Arc<NodeTls>,
    leader: impl Fn() -> String,
) -> io::Result<()> {
    let answer = |connection: io::Result<TlsConn>| {
        let leader = leader();
        timeout(HANDSHAKE_TIMEOUT, async move {
            let mut connection = connection?;
            if connection.connect_info().identity.is_some() {
                connection.write_all(leader.as_bytes()).await?;
            }
            connection.shutdown().await
        })
    };
    let incoming = accept_stream(listener, tls).map_err(io::Error::other)?;
    incoming.map(answer).buffer_unordered(ANSWERS_AT_ONCE).count().await;
    Ok(())
}

/// Returns the leader that a former manager at this address names.
pub async fn ask(address: &str, tls: &Arc<NodeTls>) -> Option<String> {
    let asked = async {
        let tcp = streams::dial(address).await?;
        let connection = direct::connect_to(tcp, tls, ExpectedPeer::default()).await?;
        let mut text = String::new();
        connection.take(ADDRESS_BYTES_MAX).read_to_string(&mut text).await.map(|_| text)
    };
    let text = timeout(HANDSHAKE_TIMEOUT, asked).await.ok()?.ok()?;
    text.parse::<SocketAddr>().is_ok().then_some(text)
}
