//! The settings of gRPC connections between nodes, and how each end notices a hung peer.
//!
//! HTTP/2 pings make an idle peer send something, but their own timeout is turned off: a ping waits
//! behind the data of a slow transfer. A connection only ends if it makes no progress at all.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::{Stream, TryStreamExt};
use streams::{NO_PING_TIMEOUT, Watched};
use tokio::io::{AsyncRead, ReadBuf};
use tonic::transport::server::Connected;
use tonic::transport::{Channel, Endpoint, Server};

use crate::accept::{PeerInfo, TlsConn};
use crate::connect::TlsDialer;
use crate::limits::{
    CONNECT_TIMEOUT, HANDSHAKE_TIMEOUT, KEEP_ALIVE_PERIOD, STREAMS_PER_CONNECTION_MAX,
};

/// Large enough for one big log entry in flight, so that round trips don't stall a stream.
const STREAM_WINDOW: u32 = 8 * 1024 * 1024;
const CONNECTION_WINDOW: u32 = 16 * 1024 * 1024;
/// Servers are more patient than clients, because a client loses nothing while they wait.
const SERVER_PING_PERIOD: Duration = Duration::from_secs(15);
const SERVER_STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The text is not a `host:port` address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("address must be host:port, not {0:?}")]
pub struct AddressError(String);

/// A channel to `address` (`host:port`), dialled at the first call and again after each break.
///
/// # Errors
/// When `address` is not `host:port`.
pub fn channel(address: &str, connector: TlsDialer) -> Result<Channel, AddressError> {
    Ok(endpoint(address)?.connect_with_connector_lazy(connector))
}

/// The settings of a [`channel`], for a caller that wants to connect at once with a [`TlsDialer`].
///
/// # Errors
/// When `address` is not `host:port`.
pub fn endpoint(address: &str) -> Result<Endpoint, AddressError> {
    let wrong = || AddressError(address.to_owned());
    if address.rsplit_once(':').is_none_or(|(host, _)| host.is_empty()) {
        return Err(wrong());
    }
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|_| wrong())?
        .connect_timeout(CONNECT_TIMEOUT + HANDSHAKE_TIMEOUT)
        .http2_keep_alive_interval(KEEP_ALIVE_PERIOD)
        .keep_alive_timeout(NO_PING_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW);
    Ok(endpoint)
}

/// A server for the connections of [`incoming`].
#[must_use]
pub fn server() -> Server {
    Server::builder()
        .http2_keepalive_interval(Some(SERVER_PING_PERIOD))
        .http2_keepalive_timeout(Some(NO_PING_TIMEOUT))
        .max_concurrent_streams(STREAMS_PER_CONNECTION_MAX)
}

/// Prepares accepted connections for a [`server`].
pub fn incoming(
    accepted: impl Stream<Item = io::Result<TlsConn>>,
) -> impl Stream<Item = io::Result<GrpcConnection>> {
    accepted.map_ok(|it| GrpcConnection { stream: Watched::new(it, SERVER_STALL_TIMEOUT) })
}

/// An accepted connection that fails if it stalls.
#[derive(Debug)]
pub struct GrpcConnection {
    stream: Watched<TlsConn>,
}

impl Connected for GrpcConnection {
    type ConnectInfo = PeerInfo;

    fn connect_info(&self) -> PeerInfo {
        self.stream.get_ref().connect_info()
    }
}

impl AsyncRead for GrpcConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl tokio::io::AsyncWrite for GrpcConnection {
    streams::forward_async_write!(stream);
}
