//! Port to other nodes of the cluster.
//!
//! Owns: the shape of a byte stream between two nodes. Does not know: the way that it takes.
//! Invariant: both ends have shown a certificate of the cluster.

use tokio::io::{AsyncRead, AsyncWrite};

/// Both directions of a connection.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Duplex for S {}

/// A connection to another node. Writes need a flush, and a dead peer shows only as silence.
pub type PeerStream = Box<dyn Duplex>;
