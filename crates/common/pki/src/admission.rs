//! Paces a listener's handshakes, so that a storm of connections doesn't starve them all.
//!
//! If thousands began at once, each step of each handshake would wait behind all the others, and
//! the clients would time out just before they were served. Only a few begin per pass through the
//! runtime's queue. A client whose turn doesn't come in time is rejected before any cryptography.

use std::io;
use std::sync::Arc;

use futures::StreamExt as _;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::limits::{HANDSHAKE_QUEUE_TIMEOUT, HANDSHAKES_PER_PASS};

/// A record with the fatal alert `internal_error` (RFC 8446, section 6).
const BUSY_ALERT: [u8; 7] = [21, 3, 3, 0, 2, 2, 80];

const REJECTIONS_MAX: usize = 64;

/// Clones share the queue.
#[derive(Clone)]
pub(crate) struct HandshakeQueue(Arc<Semaphore>);

impl HandshakeQueue {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Semaphore::new(HANDSHAKES_PER_PASS)))
    }

    /// Returns when the handshake may begin. No turn waits for a client, so none can block others.
    pub(crate) async fn wait(&self, client: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        if let Ok(_turn) = timeout(HANDSHAKE_QUEUE_TIMEOUT, self.0.acquire()).await {
            tokio::task::yield_now().await;
            return Ok(());
        }

        client.write_all(&BUSY_ALERT).await?;
        Err(io::Error::other("too many handshakes are waiting"))
    }
}

/// Rejects every handshake as a busy listener would, which needs no key. Ends if accepting fails.
pub async fn reject_handshakes(listener: TcpListener) {
    let clients = futures::stream::unfold(listener, |listener| async {
        Some((listener.accept().await.ok()?.0, listener))
    });
    let reject_in_time =
        |client| async { drop(timeout(HANDSHAKE_QUEUE_TIMEOUT, reject(client)).await) };
    clients.for_each_concurrent(REJECTIONS_MAX, reject_in_time).await;
}

async fn reject(mut client: TcpStream) -> io::Result<u64> {
    client.write_all(&BUSY_ALERT).await?;
    // Closing with unread data would reset the connection, and the client might miss the alert.
    tokio::io::copy(&mut client, &mut tokio::io::sink()).await
}

/// Returns `true` if a handshake has failed because the other end is overloaded or locked.
pub(crate) fn is_busy(error: &io::Error) -> bool {
    let busy = rustls::Error::AlertReceived(rustls::AlertDescription::InternalError);
    error.get_ref().and_then(|inner| inner.downcast_ref()) == Some(&busy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_client_whose_turn_does_not_come_learns_that_the_listener_is_busy() {
        let queue = HandshakeQueue::new();
        let (client, mut server) = tokio::io::duplex(4_096);
        queue.wait(&mut server).await.unwrap();

        let _all = queue.0.acquire_many(HANDSHAKES_PER_PASS as u32).await.unwrap();
        queue.wait(&mut server).await.unwrap_err();

        let provider = crate::verify::provider();
        let config = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(rustls::RootCertStore::empty())
            .with_no_client_auth();
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
        let error = connector.connect("manager".try_into().unwrap(), client).await.unwrap_err();
        assert!(is_busy(&error), "{error}");
    }
}
