//! The Raft client: sends RPCs to other managers, with one connection per member and purpose.
//!
//! Every call ends with a response, a timeout or a lost connection. Entries have no timeout of
//! their own, because they may take any time on a slow link. Their connection fails if it stalls.

use std::future::Future;
use std::io::{self, Read};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::{Stream, StreamExt};
use openraft::alias::WatchReceiverOf;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{
    NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable,
};
use openraft::network::{Backoff, RPCOption, RPCTypes};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{RaftMetrics, RaftNetworkFactory, RaftNetworkV2};
use streams::Progress;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};
use wire::raft_v1::{self as pb, append_response::Outcome, snapshot_part::Part};

use crate::convert::{self, ConvertError};
use crate::lag::CatchUp;
use crate::limits::{SNAPSHOT_CHUNK_BYTES, SNAPSHOT_CHUNKS_QUEUED, SNAPSHOT_STALL_TIMEOUT};
use crate::pacing::Pacing;
use crate::raft_types::{Ballot, Peer, Types};
use crate::reversion::Reversion;
use crate::snapshot::SnapshotFile;
use crate::tasks;
use crate::transport::{Dialer, Rpcs};

type RpcError = RPCError<Types>;
type BoxFuture<'a, T> = futures::future::BoxFuture<'a, T>;
type BoxStream<'a, T> = futures::stream::BoxStream<'a, T>;
type Snapshot = openraft::alias::SnapshotOf<Types, SnapshotFile>;

/// Creates the clients for openraft.
#[derive(Clone)]
pub(crate) struct ClientFactory {
    pub(crate) own: u64,
    pub(crate) own_address: String,
    pub(crate) dialer: Arc<dyn Dialer>,
    pub(crate) pacing: Arc<Pacing>,
    pub(crate) reversion: Arc<Reversion>,
    pub(crate) catch_up: Arc<CatchUp>,
    /// Notified if a snapshot can't be read.
    pub(crate) scrub_requests: Arc<Notify>,
    /// Has the members' current addresses. It is set once openraft has started.
    pub(crate) metrics: Arc<OnceLock<WatchReceiverOf<Types, RaftMetrics<Types>>>>,
}

/// What a client's connection carries.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    EntriesOrVotes,
    Heartbeats,
    Snapshots,
}

impl RaftNetworkFactory<Types> for ClientFactory {
    type Network = Client;

    async fn new_client(&mut self, target: u64, node: &Peer) -> Client {
        self.client(target, node, Purpose::EntriesOrVotes)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Peer) -> Client {
        self.client(target, node, Purpose::Heartbeats)
    }

    async fn new_snapshot_client(&mut self, target: u64, node: &Peer) -> Client {
        self.client(target, node, Purpose::Snapshots)
    }
}

impl ClientFactory {
    pub(crate) fn new(own: u64, peer: &Peer, dialer: Arc<dyn Dialer>, pacing: Arc<Pacing>) -> Self {
        Self {
            own,
            own_address: peer.address.clone(),
            dialer,
            pacing,
            reversion: Arc::default(),
            catch_up: Arc::default(),
            scrub_requests: Arc::default(),
            metrics: Arc::default(),
        }
    }

    fn client(&self, target: u64, node: &Peer, purpose: Purpose) -> Client {
        let client = match purpose {
            Purpose::Snapshots => self.dialer.connect_for_snapshot(node),
            Purpose::EntriesOrVotes | Purpose::Heartbeats => self.dialer.connect(node),
        };
        let client = client.inspect_err(|status| {
            let reason = status.message();
            tracing::error!(raft.peer = target, reason, "cannot connect to a Raft member");
        });
        Client {
            target,
            peer: node.clone(),
            factory: self.clone(),
            client,
            purpose,
            is_answering: false,
        }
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
}

/// One connection to one member, dialled at the first call and again after each break.
pub(crate) struct Client {
    target: u64,
    peer: Peer,
    factory: ClientFactory,
    client: Result<Arc<dyn Rpcs>, Status>,
    purpose: Purpose,
    /// The member has accepted the last heartbeat, so the next one measures only the link. The
    /// first also waits for a connection, and perhaps for the member to return.
    is_answering: bool,
}

impl Client {
    /// openraft keeps a member's clients when its address changes, so they follow it themselves.
    fn client(&mut self) -> Result<Arc<dyn Rpcs>, RpcError> {
        if let Some(peer) = self.factory.moved(self.target, &self.peer) {
            *self = self.factory.client(self.target, &peer, self.purpose);
        }
        self.client.clone().map_err(|status| rpc_error(&status))
    }

    fn route(&self) -> Option<pb::Route> {
        let ClientFactory { own, own_address, metrics, reversion, .. } = &self.factory;
        let route = match metrics.get() {
            Some(metrics) => reversion.route(&metrics.borrow_watched(), self.target),
            None => pb::Route { from: *own, to: self.target, ..Default::default() },
        };
        Some(pb::Route { sender_address: own_address.clone(), ..route })
    }

    fn timed_out(&self, action: RPCTypes, timeout: Duration) -> RpcError {
        Timeout { action, id: self.factory.own, target: self.target, timeout }.into()
    }

    async fn unary<T>(
        &self,
        action: RPCTypes,
        limit: Duration,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, RpcError> {
        match tokio::time::timeout(limit, call).await {
            Ok(response) => response.map_err(|status| rpc_error(&status)),
            Err(_) => Err(self.timed_out(action, limit)),
        }
    }

    /// A response that comes after the current lease still shows how slow the link is.
    fn longest_lease(&self) -> Duration {
        self.factory.pacing.fastest().slowest().election_max()
    }

    async fn request_vote(
        &mut self,
        rpc: VoteRequest<Types>,
        is_pre_vote: bool,
    ) -> Result<VoteResponse<Types>, RpcError> {
        if !self.factory.reversion.is_covered_by(rpc.last_log_id) {
            return Err(Unreachable::from_string("this manager lacks committed entries").into());
        }

        let request = convert::vote_request(self.route(), rpc, is_pre_vote);
        let client = self.client()?;
        let response =
            self.unary(RPCTypes::Vote, self.longest_lease(), client.vote(request)).await?;
        convert::vote_response(response).map_err(|error| malformed(&error))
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
        let client = self.client()?;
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
            let client = self.client()?;
            let route = self.route();
            let input = futures::stream::once(futures::future::ready(first)).chain(input);
            let request = move |rpc| Ok(convert::append_request(route.clone(), rpc));
            let requests = input.map(request).boxed();
            let opening = async {
                let mut answers = client.append(requests).await?.peekable();
                Pin::new(&mut answers).peek().await;
                Ok(answers)
            };
            let answers = match self.purpose {
                // openraft sends no further heartbeat until this one ends.
                Purpose::Heartbeats => {
                    let sent_at = std::mem::take(&mut self.is_answering).then(Instant::now);
                    let limit = self.longest_lease();
                    let mut answers = self.unary(RPCTypes::AppendEntries, limit, opening).await?;
                    let answer = Pin::new(&mut answers).peek().await;
                    let outcome = answer.and_then(|it| it.as_ref().ok()?.outcome.as_ref());
                    self.is_answering = outcome.is_some_and(|it| !matches!(it, Outcome::Higher(_)));
                    if let Some(sent_at) = sent_at.filter(|_| self.is_answering) {
                        self.factory.pacing.note_delay(sent_at.elapsed());
                    }
                    answers
                }
                _ => opening.await.map_err(|status| rpc_error(&status))?,
            };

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
        _option: RPCOption,
    ) -> Result<VoteResponse<Types>, RpcError> {
        self.request_vote(rpc, false).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types>,
        _option: RPCOption,
    ) -> Result<VoteResponse<Types>, RpcError> {
        self.request_vote(rpc, true).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Ballot,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let client = self.client().map_err(StreamingError::from)?;
        let (sender, parts) = mpsc::channel(SNAPSHOT_CHUNKS_QUEUED);
        let head = pb::SnapshotHead {
            route: self.route(),
            ballot: Some(convert::ballot(&vote)),
            meta: crate::codec::encode_meta(&snapshot.meta),
            history: snapshot.snapshot.history.ids().map(convert::log_id).collect(),
        };

        let reading = async {
            if let Err(error) = send_snapshot(snapshot.snapshot, head, sender).await {
                tracing::warn!(%error, "cannot read the snapshot for another manager");
                tasks::reached("unreadable snapshot in a transfer");
                self.factory.scrub_requests.notify_one();
            }
            // The receiver fails the call if the stream has ended early.
            std::future::pending().await
        };
        let progress = Progress::default();
        let sent = progress.clone();
        let catch_up = Arc::clone(&self.factory.catch_up);
        let parts = ReceiverStream::new(parts).zip(futures::stream::iter(0..));
        let parts = parts.map(move |(part, number): (pb::SnapshotPart, u64)| {
            sent.record();
            catch_up.note_snapshot(number * SNAPSHOT_CHUNK_BYTES as u64);
            part
        });
        let call = progress.timeout(SNAPSHOT_STALL_TIMEOUT, client.snapshot(parts.map(Ok).boxed()));
        let response = tokio::select! {
            biased;
            closed = cancel => return Err(closed.into()),
            response = call => response
                .map_err(|_| self.timed_out(RPCTypes::InstallSnapshot, SNAPSHOT_STALL_TIMEOUT))?
                .map_err(|status| rpc_error(&status))?,
            never = reading => never,
        };

        let ballot = convert::required_ballot(response.ballot).map_err(|it| malformed(&it))?;
        Ok(SnapshotResponse::new(ballot))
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
        let client = self.client()?;
        let call = client.transfer(request);
        let response = self.unary(RPCTypes::TransferLeader, option.hard_ttl(), call).await?;
        match response.refused.as_str() {
            "" => Ok(Ok(())),
            reason => Err(NetworkError::from_string(reason).into()),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        let timing = self.factory.pacing.fastest();
        let mut delays = supervision::Backoff::new(timing.heartbeat(), timing.election_max());
        Some(Backoff::new(std::iter::repeat_with(move || delays.next_delay())))
    }
}

/// Reads a snapshot and queues its pieces, until the end or until the receiver is gone.
async fn send_snapshot(
    file: SnapshotFile,
    head: pb::SnapshotHead,
    parts: mpsc::Sender<pb::SnapshotPart>,
) -> io::Result<()> {
    let mut reader = tasks::blocking(move || file.read()).await?;
    let mut next = Part::Head(head);
    let mut bytes = 0;
    loop {
        let is_end = matches!(next, Part::End(_));
        if parts.send(pb::SnapshotPart { part: Some(next) }).await.is_err() || is_end {
            return Ok(());
        }

        let piece: Vec<u8>;
        (reader, piece) = tasks::blocking(move || {
            let mut piece = Vec::with_capacity(SNAPSHOT_CHUNK_BYTES);
            reader.by_ref().take(SNAPSHOT_CHUNK_BYTES as u64).read_to_end(&mut piece)?;
            Ok((reader, piece))
        })
        .await?;
        bytes += piece.len() as u64;
        next = match piece.is_empty() {
            true => Part::End(pb::SnapshotEnd { bytes }),
            false => Part::Data(piece.into()),
        };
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
