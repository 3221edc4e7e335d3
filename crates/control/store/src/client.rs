//! The Raft client: sends RPCs to other managers, with one connection per member and purpose.
//!
//! Every call ends with a response, a timeout or a lost connection. A connection is only used if
//! its certificate names the node that the membership expects.

use std::future::Future;
use std::io::Read;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base::Id;
use bytes::Bytes;
use futures::{Stream, StreamExt};
use openraft::alias::WatchReceiverOf;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{
    NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable,
};
use openraft::metrics::RaftServerMetrics;
use openraft::network::{Backoff, RPCOption, RPCTypes};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{RaftNetworkFactory, RaftNetworkV2};
use pki::{ExpectedPeer, NodeTls};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use wire::raft_v1::{self as pb, raft_client::RaftClient};

use crate::convert::{self, ConvertError};
use crate::limits::{
    MESSAGE_BYTES_MAX, SNAPSHOT_CHUNK_BYTES, SNAPSHOT_CHUNKS_QUEUED, SNAPSHOT_LIMIT,
};
use crate::options::RaftTiming;
use crate::raft_types::{Ballot, Peer, Types};
use crate::snapshot::{SnapshotFile, SnapshotStore};

type RpcError = RPCError<Types>;
type BoxFuture<'a, T> = futures::future::BoxFuture<'a, T>;
type BoxStream<'a, T> = futures::stream::BoxStream<'a, T>;
type Snapshot = openraft::alias::SnapshotOf<Types, SnapshotFile>;

/// The protocol that marks a connection as Raft's.
pub(crate) const PROTOCOL: &[u8] = b"shoal-raft";

/// Creates the clients for openraft.
#[derive(Clone)]
pub(crate) struct ClientFactory {
    pub(crate) own: u64,
    pub(crate) tls: Arc<NodeTls>,
    pub(crate) timing: RaftTiming,
    pub(crate) snapshots: SnapshotStore,
    /// Has the members' current addresses. It is set once openraft has started.
    pub(crate) metrics: Arc<OnceLock<WatchReceiverOf<Types, RaftServerMetrics<Types>>>>,
}

impl RaftNetworkFactory<Types> for ClientFactory {
    type Network = Client;

    async fn new_client(&mut self, target: u64, node: &Peer) -> Client {
        self.client(target, node)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Peer) -> Client {
        // openraft sends no further heartbeat until this one ends, and a manager of release 0.2
        // doesn't respond while its disk is busy.
        Client { response_timeout: Some(self.timing.heartbeat() * 2), ..self.client(target, node) }
    }

    async fn new_snapshot_client(&mut self, target: u64, node: &Peer) -> Client {
        self.client(target, node)
    }
}

impl ClientFactory {
    fn client(&self, target: u64, node: &Peer) -> Client {
        let client = self.connect(node).map_err(|reason| {
            tracing::error!(raft.peer = target, %reason, "cannot connect to a Raft member");
            reason
        });
        Client { target, peer: node.clone(), factory: self.clone(), client, response_timeout: None }
    }

    /// Returns a member's entry if it differs from `known`.
    fn moved(&self, target: u64, known: &Peer) -> Option<Peer> {
        let metrics = self.metrics.get()?.borrow_watched();
        metrics
            .membership_config
            .membership()
            .get_node(&target)
            .filter(|now| *now != known)
            .cloned()
    }

    fn connect(&self, node: &Peer) -> Result<RaftClient<Channel>, String> {
        let expected = ExpectedPeer { node: Id::from_u128(node.node) };
        let connector = pki::connector_for(&self.tls, expected, PROTOCOL)
            .map_err(|error| base::chain(&error).to_string())?;
        let endpoint = Endpoint::from_shared(format!("http://{}", node.address))
            .map_err(|_| format!("address {:?} is not host:port", node.address))?
            .connect_timeout(self.timing.connect_timeout())
            .http2_keep_alive_interval(self.timing.keep_alive())
            .keep_alive_timeout(self.timing.keep_alive())
            .keep_alive_while_idle(true)
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES);
        let channel = endpoint.connect_with_connector_lazy(connector);
        let client = RaftClient::new(channel);
        Ok(client
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX))
    }
}

/// One connection to one member, dialled at the first call and again after each break.
pub(crate) struct Client {
    target: u64,
    peer: Peer,
    factory: ClientFactory,
    client: Result<RaftClient<Channel>, String>,
    /// How long to wait for the first response of a stream.
    response_timeout: Option<Duration>,
}

impl Client {
    /// openraft keeps a member's clients when its address changes, so they follow it themselves.
    fn client(&mut self) -> Result<RaftClient<Channel>, RpcError> {
        if let Some(peer) = self.factory.moved(self.target, &self.peer) {
            let response_timeout = self.response_timeout;
            *self = Self { response_timeout, ..self.factory.client(self.target, &peer) };
        }
        match &self.client {
            Ok(client) => Ok(client.clone()),
            Err(reason) => Err(Unreachable::from_string(reason).into()),
        }
    }

    fn route(&self) -> Option<pb::Route> {
        Some(pb::Route { from: self.factory.own, to: self.target })
    }

    fn timed_out(&self, action: RPCTypes, timeout: Duration) -> RpcError {
        Timeout { action, id: self.factory.own, target: self.target, timeout }.into()
    }

    async fn unary<T>(
        &self,
        action: RPCTypes,
        limit: Duration,
        call: impl Future<Output = Result<tonic::Response<T>, Status>>,
    ) -> Result<T, RpcError> {
        match tokio::time::timeout(limit, call).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(rpc_error(&status)),
            Err(_) => Err(self.timed_out(action, limit)),
        }
    }
}

impl RaftNetworkV2<Types> for Client {
    type SnapshotData = SnapshotFile;

    /// The trait requires this, although openraft only calls [`Self::stream_append`].
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendResult<Types>, RpcError> {
        let request = convert::append_request(self.route(), rpc);
        let mut client = self.client()?;
        let call = client.heartbeat(request);
        let response = self.unary(RPCTypes::AppendEntries, option.hard_ttl(), call).await?;
        convert::stream_result(response).map_err(|error| malformed(&error))
    }

    /// Pipelined: requests are sent without waiting, and responses arrive in order.
    ///
    /// Nothing is dialled before there is a request: it is the stream of requests that waits after
    /// an error, so a member that cannot be reached would be dialled again at once, and for ever.
    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<Types>, RpcError>>, RpcError>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        Box::pin(async move {
            let Some(first) = input.next().await else {
                return Ok(futures::stream::empty().boxed());
            };
            let mut client = self.client()?;
            let route = self.route();
            let limit = self.factory.timing.append_idle();
            let input = futures::stream::once(futures::future::ready(first)).chain(input);
            let requests = input.map(move |rpc| convert::append_request(route, rpc));
            let opening = tokio::time::timeout(limit, client.append(requests)).await;
            let answers = opening
                .map_err(|_| self.timed_out(RPCTypes::AppendEntries, limit))?
                .map_err(|status| rpc_error(&status))?
                .into_inner();

            let mut answers = answers.peekable();
            if let Some(limit) = self.response_timeout {
                let first = tokio::time::timeout(limit, Pin::new(&mut answers).peek()).await;
                first.map_err(|_| self.timed_out(RPCTypes::AppendEntries, limit))?;
            }

            let results = answers.map(|response| match response {
                Ok(response) => convert::stream_result(response).map_err(|error| malformed(&error)),
                Err(status) => Err(rpc_error(&status)),
            });
            // The first error ends the stream; openraft begins a new one.
            let results = results.scan(false, |ended, result| {
                let now = std::mem::replace(ended, !matches!(result, Ok(Ok(_))));
                futures::future::ready((!now).then_some(result))
            });
            Ok(results.boxed())
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RpcError> {
        let request = convert::vote_request(self.route(), rpc, false);
        let mut client = self.client()?;
        let response = self.unary(RPCTypes::Vote, option.soft_ttl(), client.vote(request)).await?;
        convert::vote_response(response).map_err(|error| malformed(&error))
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RpcError> {
        let request = convert::vote_request(self.route(), rpc, true);
        let mut client = self.client()?;
        let response = self.unary(RPCTypes::Vote, option.soft_ttl(), client.vote(request)).await?;
        convert::vote_response(response).map_err(|error| malformed(&error))
    }

    async fn full_snapshot(
        &mut self,
        vote: Ballot,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let mut client = self.client().map_err(StreamingError::from)?;
        let (sender, parts) = mpsc::channel(SNAPSHOT_CHUNKS_QUEUED);
        let head = pb::SnapshotHead {
            route: self.route(),
            ballot: Some(convert::ballot(&vote)),
            meta: crate::codec::encode_meta(&snapshot.meta),
        };
        let snapshots = self.factory.snapshots.clone();
        let reader = tokio::task::spawn_blocking(move || {
            send_snapshot(&snapshots, &snapshot.snapshot, head, &sender)
        });
        let call = client.snapshot(ReceiverStream::new(parts));
        let response = tokio::select! {
            biased;
            closed = cancel => return Err(closed.into()),
            response = tokio::time::timeout(SNAPSHOT_LIMIT, call) => {
                let too_long = |_| Err(Status::deadline_exceeded("snapshot transfer timed out"));
                response.unwrap_or_else(too_long)
            }
        };
        // Whatever happened, the reader has ended or will at its next piece: its receiver is gone.
        match (response, reader.await) {
            (Ok(response), _) => {
                let ballot = response.into_inner().ballot;
                let ballot = convert::required_ballot(ballot).map_err(|error| malformed(&error))?;
                Ok(SnapshotResponse::new(ballot))
            }
            (Err(_), Ok(Err(error))) if error.kind() != std::io::ErrorKind::BrokenPipe => {
                Err(NetworkError::<Types>::new(&error).into())
            }
            (Err(status), _) => Err(rpc_error(&status).into()),
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RpcError> {
        let request = pb::TransferRequest {
            route: self.route(),
            from: Some(convert::ballot(req.from_leader())),
            last: req.last_log_id().map(convert::log_id),
            target: *req.to_node_id(),
        };
        let mut client = self.client()?;
        let call = client.transfer(request);
        let response = self.unary(RPCTypes::TransferLeader, option.hard_ttl(), call).await?;
        match response.refused.as_str() {
            "" => Ok(Ok(())),
            reason => Err(NetworkError::from_string(reason).into()),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        let floor = self.factory.timing.heartbeat();
        let cap = self.factory.timing.election_max();
        let mut delays = supervision::Backoff::new(floor, cap);
        Some(Backoff::new(std::iter::repeat_with(move || delays.next_delay())))
    }
}

/// Reads a snapshot and queues its pieces; blocks while the queue is full.
fn send_snapshot(
    snapshots: &SnapshotStore,
    file: &SnapshotFile,
    head: pb::SnapshotHead,
    parts: &mpsc::Sender<pb::SnapshotPart>,
) -> std::io::Result<()> {
    use pb::snapshot_part::Part;
    let send = |part| {
        let gone = |_| std::io::Error::from(std::io::ErrorKind::BrokenPipe);
        parts.blocking_send(pb::SnapshotPart { part: Some(part) }).map_err(gone)
    };
    let mut reader = snapshots.read(file)?;
    send(Part::Head(head))?;
    let mut buffer = vec![0; SNAPSHOT_CHUNK_BYTES];
    let mut bytes = 0;
    loop {
        match reader.read(&mut buffer)? {
            0 => return send(Part::End(pb::SnapshotEnd { bytes })),
            count => {
                bytes += count as u64;
                send(Part::Data(Bytes::copy_from_slice(&buffer[..count])))?;
            }
        }
    }
}

/// Converts a gRPC error into one that decides on the next attempt: wait before dialling again, or
/// try at once.
fn rpc_error(status: &Status) -> RpcError {
    let text = format!("{:?}: {}", status.code(), status.message());
    match status.code() {
        Code::DeadlineExceeded | Code::Aborted | Code::Cancelled => {
            NetworkError::from_string(text).into()
        }
        _ => Unreachable::from_string(text).into(),
    }
}

fn malformed(error: &ConvertError) -> RpcError {
    Unreachable::from_string(error).into()
}

/// Large enough for one big read in flight, so that round trips don't stall a stream.
const WINDOW_BYTES: u32 = 8 * 1024 * 1024;
