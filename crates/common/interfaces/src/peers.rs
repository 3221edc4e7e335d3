//! The byte stream between two nodes. Both ends have presented a certificate of the cluster.

use tokio::io::{AsyncRead, AsyncWrite};

/// A bidirectional byte stream.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Duplex for S {}

/// A connection to another node. Writes need a flush, and a dead peer shows only as silence.
pub type PeerStream = Box<dyn Duplex>;
