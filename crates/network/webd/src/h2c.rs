//! HTTP/2 connections to tasks.
//!
//! A connection carries one request at a time. A task's flow-control window covers a whole
//! connection, so a request whose body the task isn't reading would stall all others that shared it.

use std::io;
use std::time::Duration;

use hyper::client::conn::http2::{Builder, SendRequest};
use hyper::rt::Executor;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;

use crate::body::RequestBody;

/// How much of a gRPC stream its sender may send ahead of the reader.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 64 << 10;
/// The h2 crate charges about 256 bytes for each small frame that is unread, and closes the
/// connection once they add up to half of this window. It is large enough for a stream's window
/// to be filled with empty gRPC messages, which take five bytes each.
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
/// How long a dropped connection has to cancel its request and close in an orderly way.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Dropping a connection closes it, even if its request is blocked.
pub(crate) struct Connection {
    pub sender: SendRequest<RequestBody>,
    _in_use: watch::Sender<()>,
}

impl Connection {
    pub(crate) async fn open<S>(stream: S) -> io::Result<Self>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let (in_use, owner) = watch::channel(());
        let executor = OwnedExecutor { owner };
        let (sender, dispatcher) = Builder::new(executor.clone())
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .handshake(TokioIo::new(stream))
            .await
            .map_err(io::Error::other)?;
        executor.execute(dispatcher);
        Ok(Self { sender, _in_use: in_use })
    }
}

/// Runs a connection's background work, and stops it soon after the connection is dropped. hyper
/// has no other way to cancel an upload that is waiting for the task to read.
#[derive(Clone)]
struct OwnedExecutor {
    owner: watch::Receiver<()>,
}

impl<F: Future + Send + 'static> Executor<F> for OwnedExecutor {
    fn execute(&self, work: F) {
        let mut owner = self.owner.clone();
        let abandoned = async move {
            // Nothing is ever sent, so this returns when the sender is dropped.
            let _ = owner.changed().await;
            tokio::time::sleep(CLOSE_TIMEOUT).await;
        };
        tokio::spawn(async move {
            tokio::select! {
                biased;
                _ = work => {}
                () = abandoned => {}
            }
        });
    }
}
