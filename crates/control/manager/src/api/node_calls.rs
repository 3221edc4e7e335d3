//! Opens a connection to a node, for requests about the node or its containers.
//!
//! A shell or a request may be silent for any time, so these connections have no timeout. The
//! node's heartbeats show whether it hangs, and a connection fails once its node is down.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use pki::TlsConn;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};
use types::NodeId;

use super::ClusterApi;

const LIVENESS_POLL: Duration = Duration::from_secs(1);

/// A connection that a node has opened at the leader's request.
pub struct NodeConnection {
    stream: TlsConn,
    api: ClusterApi,
    node: NodeId,
    next_check: Pin<Box<Sleep>>,
}

impl ClusterApi {
    /// Asks a node to open a connection for the leader's requests. The error is a message for the
    /// user.
    pub async fn call_node(&self, node: NodeId) -> Result<NodeConnection, &'static str> {
        let stream = self.dispatcher.call(self.new_id(), node).await?;
        let next_check = Box::pin(sleep(LIVENESS_POLL));
        Ok(NodeConnection { stream, api: self.clone(), node, next_check })
    }
}

impl AsyncRead for NodeConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Poll::Ready(result) = Pin::new(&mut self.stream).poll_read(cx, buffer) {
            return Poll::Ready(result);
        }

        loop {
            ready!(self.next_check.as_mut().poll(cx));
            if self.api.snapshot().node(self.node).is_none_or(|node| node.is_lost()) {
                let error = io::Error::new(io::ErrorKind::HostUnreachable, "the node is down");
                return Poll::Ready(Err(error));
            }
            self.next_check.as_mut().reset(Instant::now() + LIVENESS_POLL);
        }
    }
}

impl AsyncWrite for NodeConnection {
    streams::forward_async_write!(stream);
}
