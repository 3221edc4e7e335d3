//! The byte stream between two nodes. Both ends have presented a certificate of the cluster.

use std::net::Ipv4Addr;

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpSocket;
use types::NodeId;

/// A bidirectional byte stream.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Duplex for S {}

/// A connection to another node. Writes need a flush, and a dead peer shows only as silence.
pub type PeerStream = Box<dyn Duplex>;

/// A socket inside the tunnel between sites, with the addresses of both nodes there.
pub struct TunnelSocket {
    pub socket: TcpSocket,
    pub own: Ipv4Addr,
    pub peer: Ipv4Addr,
}

/// Lets a stream between two sites share the path that their containers use.
pub trait SiteTunnel: Send + Sync {
    /// Returns `None` unless the node is in another site and this one has its tunnel.
    fn socket_for(&self, node: NodeId) -> BoxFuture<'_, Option<TunnelSocket>>;
}
