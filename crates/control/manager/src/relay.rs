//! Relays streams between two nodes through a manager, because workers don't listen on a port.
//!
//! The called node learns the caller's identity from its certificate, never from what it claims.

use std::io;
use std::sync::Arc;

use dispatch::ImageTransfers;
use interfaces::peers::PeerStream;
use peers::protocol::{MESSAGE_BYTES_MAX, PeerHandler, read_frame, write_frame};
use pki::{Share, Shares, TlsConn};
use prost::Message;
use tokio::io::BufReader;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_stream::{Stream, StreamExt};
use tonic::transport::server::Connected;
use types::{NodeId, NodeRole};
use wire::v1::{PeerCall, PeerReply, PeerRequest};

use crate::ClusterApi;
use crate::options::CALL_TIMEOUT;

/// Streams at a time, those that wait for a sender included.
const STREAMS_MAX: usize = 4_096;
/// One node's share of them, so that it cannot lock the others out.
const STREAMS_PER_NODE_MAX: usize = STREAMS_MAX / 8;
/// Four records of TLS.
const RELAY_BYTES: usize = 64 * 1024;

/// Connects nodes to each other. Clones share their state.
#[derive(Clone)]
pub struct PeerRelay {
    pub(crate) api: ClusterApi,
    pub(crate) transfers: watch::Sender<ImageTransfers>,
    /// Held while a report about an image is decided and stored.
    pub(crate) reporting: Arc<Mutex<()>>,
    node: NodeId,
    handler: PeerHandler,
}

/// Counts the open streams of each node.
#[derive(Default)]
struct StreamShares(Shares<NodeId>);

impl StreamShares {
    /// The stream counts until the returned value is dropped. `None` if the node has its share.
    fn take(&self, node: NodeId) -> Option<Share<NodeId>> {
        self.0.take(node, 1, STREAMS_PER_NODE_MAX)
    }
}

impl PeerRelay {
    #[must_use]
    pub fn new(api: ClusterApi, node: NodeId, handler: PeerHandler) -> Self {
        Self { api, transfers: watch::Sender::default(), reporting: Arc::default(), node, handler }
    }

    #[must_use]
    pub fn cluster(&self) -> &ClusterApi {
        &self.api
    }

    /// Takes connections until the stream of them ends.
    pub async fn serve(self, incoming: impl Stream<Item = io::Result<TlsConn>>) {
        let mut incoming = std::pin::pin!(incoming);
        let mut streams = JoinSet::new();
        let shares = StreamShares::default();
        while let Some(accepted) = incoming.next().await {
            while streams.try_join_next().is_some() {}
            let Some(connection) = accepted.ok().filter(|_| streams.len() < STREAMS_MAX) else {
                continue;
            };
            let from = connection.connect_info().identity.map(|identity| NodeId(identity.node));
            let from = from.filter(|from| self.api.snapshot().node(*from).is_some());
            let Some((from, share)) = from.and_then(|from| Some((from, shares.take(from)?))) else {
                continue;
            };
            let exchange = self.clone();
            streams.spawn(async move {
                let _share = share;
                if let Err(error) = exchange.handle_stream(from, connection).await {
                    tracing::debug!(%error, "a relayed stream between nodes closed");
                }
            });
        }
    }

    async fn handle_stream(&self, from: NodeId, connection: TlsConn) -> io::Result<()> {
        let mut stream: PeerStream = Box::new(connection);
        let first = timeout(CALL_TIMEOUT.as_duration(), read_frame(&mut stream, MESSAGE_BYTES_MAX));
        let request = PeerRequest::decode(&*first.await??)?;
        if let Some(to) = NodeId::from_bytes(&request.node) {
            if !request.image.is_empty() {
                let view = self.api.snapshot();
                let is_manager = view.node(from).is_some_and(|node| node.role == NodeRole::Manager);
                let is_replica = view
                    .images()
                    .any(|item| item.has_image(&request.image) && item.replicas.contains(&to));
                if !is_manager && !is_replica {
                    let reply = refusal("that node is not a replica of the image");
                    return write_frame(&mut stream, &reply.encode_to_vec()).await;
                }
                return self.connect(stream, from, to, request.image).await;
            }
            // This node's own volume worker checks for itself, since a follower's copy of the state
            // may be stale.
            let view = self.api.snapshot();
            let mut own = view.volumes().filter(|it| it.primary == Some(from));
            let is_standby = own.any(|it| [it.standby, it.successor].contains(&Some(to)));
            return match to == self.node || is_standby {
                true => self.connect(stream, from, to, String::new()).await,
                false => {
                    write_frame(
                        &mut stream,
                        &refusal("it is not the standby for any volume of this node")
                            .encode_to_vec(),
                    )
                    .await
                }
            };
        }
        match self.begin_transfer(from, &request).await {
            Ok(transfer) => self.connect(stream, from, transfer.from, request.image).await,
            Err(reply) => write_frame(&mut stream, &reply.encode_to_vec()).await,
        }
    }

    async fn connect(
        &self,
        mut stream: PeerStream,
        from: NodeId,
        to: NodeId,
        image: String,
    ) -> io::Result<()> {
        let mut reply = PeerReply { node: wire::id_bytes(to.0), ..PeerReply::default() };
        if from != self.node
            && to != self.node
            && let Some(node) = self.api.snapshot().node(to)
        {
            reply.host.clone_from(&node.status.address);
        }
        let call =
            PeerCall { from: wire::id_bytes(from.0), image, relayed: !reply.host.is_empty() };
        if to == self.node {
            write_frame(&mut stream, &reply.encode_to_vec()).await?;
            (self.handler)(call, stream).await;
            return Ok(());
        }
        let called = self.api.dispatcher.call_for(self.api.new_id(), to, Some(call)).await;
        if let Err(reason) = &called {
            reply.problem = format!("node {}: {reason}", self.api.snapshot().node_name(to));
        }
        write_frame(&mut stream, &reply.encode_to_vec()).await?;
        relay(stream, called.map_err(io::Error::other)?).await
    }
}

/// Stops as soon as either direction ends, since the other end may be a dead host.
pub(crate) async fn relay(
    caller: PeerStream,
    called: impl tokio::io::AsyncRead + tokio::io::AsyncWrite,
) -> io::Result<()> {
    let (up, mut to_caller) = tokio::io::split(caller);
    let (down, mut to_called) = tokio::io::split(called);
    let mut up = BufReader::with_capacity(RELAY_BYTES, up);
    let mut down = BufReader::with_capacity(RELAY_BYTES, down);
    tokio::select! {
        biased;
        ended = tokio::io::copy(&mut up, &mut to_called) => ended.map(drop),
        ended = tokio::io::copy(&mut down, &mut to_caller) => ended.map(drop),
    }
}

pub(crate) fn refusal(problem: impl ToString) -> PeerReply {
    PeerReply { problem: problem.to_string(), ..PeerReply::default() }
}

#[cfg(test)]
mod tests {
    use testkit::node_id;

    use super::*;

    #[test]
    fn one_node_cannot_hold_all_streams() {
        let shares = StreamShares::default();
        let mut held: Vec<_> = (0..STREAMS_MAX).map_while(|_| shares.take(node_id("a"))).collect();
        assert_eq!(held.len(), STREAMS_PER_NODE_MAX);
        assert!(shares.take(node_id("b")).is_some());
        held.pop();
        assert!(shares.take(node_id("a")).is_some());
    }
}
