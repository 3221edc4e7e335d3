//! The Raft gRPC service that other managers call.
//!
//! A request only reaches openraft if it comes from a manager of this cluster, is addressed to this
//! Raft ID, and comes from the node that the membership names.

use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::{Stream, StreamExt};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{AppendError, AppendResult, TransferLeaderRequest};
use openraft::{Raft, RaftMetrics};
use parking_lot::Mutex;
use pki::{AllowedRoles, NodeIdentity};
use tonic::{Request, Response, Status, Streaming};
use wire::raft_v1::{self as pb, raft_server};

use crate::codec;
use crate::convert::{self, ConvertError};
use crate::disk::is_full;
use crate::halt::Halt;
use crate::leadership::has_quorum;
use crate::limits::SNAPSHOT_IDLE;
use crate::machine::Machine;
use crate::raft_types::{Ballot, SnapshotMeta, Types};
use crate::snapshot::{SnapshotFile, SnapshotStore, SnapshotWriter};
use crate::state_machine::StateMachine;
use crate::timers::LeaderCall;

type Snapshot = openraft::alias::SnapshotOf<Types, SnapshotFile>;

/// The service that other managers call.
pub(crate) struct RaftService<M: Machine> {
    pub(crate) own: u64,
    pub(crate) raft: Raft<Types, StateMachine<M>>,
    pub(crate) halt: Halt,
    pub(crate) snapshots: SnapshotStore,
    /// Tells concurrent receptions apart.
    pub(crate) receptions: AtomicU64,
    /// When a leader or candidate last called.
    pub(crate) last_leader_contact: Arc<Mutex<Option<Instant>>>,
    pub(crate) lease: Duration,
    pub(crate) last_heartbeat: Arc<Mutex<Option<LeaderCall>>>,
}

impl<M: Machine> RaftService<M> {
    /// The caller must be a manager, must address this member, and must be the node listed under
    /// its Raft ID. An unknown caller is only accepted while there is no leader, since it may be a
    /// leader that was added while this member was down. A removed manager therefore can't disturb
    /// a healthy cluster.
    fn authorize(&self, caller: &NodeIdentity, route: Option<pb::Route>) -> Result<(), Status> {
        let route = route.ok_or_else(|| Status::invalid_argument("raft message lacks route"))?;
        if route.to != self.own {
            return Err(Status::failed_precondition(format!(
                "this manager has Raft ID {:x}, but the message is for {:x}",
                self.own, route.to
            )));
        }

        // openraft logs an error for every call that reaches a stopped core.
        if let Some(reason) = self.halt.reason() {
            return Err(Status::unavailable(format!("the store has stopped: {reason}")));
        }

        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        match metrics.membership_config.membership().get_node(&route.from) {
            Some(peer) if peer.node == caller.node.as_u128() => {
                *self.last_leader_contact.lock() = Some(Instant::now());
                Ok(())
            }
            None if !self.has_leader(&metrics) => Ok(()),
            _ => Err(Status::permission_denied(format!(
                "node {} is not the member with Raft ID {:x}",
                caller.node, route.from
            ))),
        }
    }

    fn has_leader(&self, metrics: &RaftMetrics<Types>) -> bool {
        let received = *self.last_leader_contact.lock();
        received.is_some_and(|at| at.elapsed() < self.lease) || has_quorum(metrics, self.lease)
    }

    async fn receive(
        &self,
        meta: &SnapshotMeta,
        parts: &mut Streaming<pb::SnapshotPart>,
    ) -> Result<SnapshotFile, Status> {
        use pb::snapshot_part::Part;
        let number = self.receptions.fetch_add(1, Ordering::Relaxed);
        let snapshots = self.snapshots.clone();
        let head = meta.clone();
        let mut writer =
            blocking(move || snapshots.create(&format!("receive-{number}"), &head)).await?;
        loop {
            match next_part(parts).await? {
                Part::Data(bytes) => {
                    writer = blocking(move || {
                        writer.write(&bytes)?;
                        Ok(writer)
                    })
                    .await?;
                }
                Part::End(end) if end.bytes == writer.bytes() => {
                    return blocking(move || SnapshotWriter::finish(writer)).await;
                }
                Part::End(_) | Part::Head(_) => {
                    return Err(Status::invalid_argument("snapshot has a missing or extra chunk"));
                }
            }
        }
    }
}

#[tonic::async_trait]
impl<M: Machine> raft_server::Raft for RaftService<M> {
    type AppendStream = Pin<Box<dyn Stream<Item = Result<pb::AppendResponse, Status>> + Send>>;

    async fn append(
        &self,
        request: Request<Streaming<pb::AppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let caller = manager(&request)?.clone();
        let connection = connection_of(&request);
        let mut messages = request.into_inner();
        // Check the first message here, so that an unauthorized caller gets a plain error.
        let first = messages.message().await?;
        let first = first.ok_or_else(|| Status::invalid_argument("no raft message"))?;
        self.authorize(&caller, first.route)?;
        let route = first.route;
        let all = futures::stream::once(futures::future::ready(Ok(first))).chain(messages);
        // The input ends at the first invalid message, and the leader opens a new stream.
        let requests = all.scan((), move |(), message| {
            let message = message.ok().filter(|message| message.route == route);
            let taken = message.map(convert::to_append_request).transpose();
            futures::future::ready(taken.unwrap_or_else(|error| {
                tracing::error!(error = %base::chain(&error), "append refused");
                None
            }))
        });
        let last_heartbeat = Arc::clone(&self.last_heartbeat);
        let results = self.raft.stream_append(requests).map(move |result| match result {
            Ok(result) => {
                record_heartbeat(&last_heartbeat, &connection, &result);
                Ok(convert::append_response(result))
            }
            Err(fatal) => Err(Status::unavailable(fatal.to_string())),
        });
        Ok(Response::new(Box::pin(results)))
    }

    async fn heartbeat(
        &self,
        request: Request<pb::AppendRequest>,
    ) -> Result<Response<pb::AppendResponse>, Status> {
        let caller = manager(&request)?;
        self.authorize(caller, request.get_ref().route)?;
        let connection = connection_of(&request);
        let request = convert::to_append_request(request.into_inner()).map_err(malformed)?;
        let response = self.raft.append_entries(request).await;
        let result = response.map_err(|error| Status::unavailable(error.to_string()))?;
        record_heartbeat(&self.last_heartbeat, &connection, &result);
        Ok(Response::new(convert::append_response(result)))
    }

    async fn vote(
        &self,
        request: Request<pb::VoteRequest>,
    ) -> Result<Response<pb::VoteResponse>, Status> {
        let caller = manager(&request)?;
        let message = request.get_ref();
        self.authorize(caller, message.route)?;
        let followed = self.raft.server_metrics().borrow_watched().vote;
        let vote = convert::to_vote_request(message, followed).map_err(malformed)?;
        let response =
            if message.pre { self.raft.pre_vote(vote).await } else { self.raft.vote(vote).await };
        let response = response.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Response::new(convert::to_vote_message(&response)))
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotPart>>,
    ) -> Result<Response<pb::SnapshotResponse>, Status> {
        use pb::snapshot_part::Part;
        let caller = manager(&request)?.clone();
        let mut parts = request.into_inner();
        let Part::Head(head) = next_part(&mut parts).await? else {
            return Err(Status::invalid_argument("snapshot has no header"));
        };
        self.authorize(&caller, head.route)?;
        let ballot: Ballot = convert::required_ballot(head.ballot).map_err(malformed)?;
        let meta = codec::decode_meta(head.meta).map_err(|error| malformed(error.into()))?;
        let snapshot = self.receive(&meta, &mut parts).await?;
        let response = self.raft.install_full_snapshot(ballot, Snapshot { meta, snapshot }).await;
        let response = response.map_err(|fatal| Status::unavailable(fatal.to_string()))?;
        Ok(Response::new(pb::SnapshotResponse { ballot: Some(convert::ballot(&response.vote)) }))
    }

    async fn transfer(
        &self,
        request: Request<pb::TransferRequest>,
    ) -> Result<Response<pb::TransferResponse>, Status> {
        let caller = manager(&request)?;
        let message = *request.get_ref();
        self.authorize(caller, message.route)?;
        let from = convert::required_ballot(message.from).map_err(malformed)?;
        let last = message.last.map(convert::to_log_id);
        let transfer = TransferLeaderRequest::new(from, message.target, last);
        let response = self.raft.handle_transfer_leader(transfer).await;
        let response = response.map_err(|fatal| Status::unavailable(fatal.to_string()))?;
        let rejected = response.err().map_or_else(String::new, |error| error.to_string());
        Ok(Response::new(pb::TransferResponse { refused: rejected }))
    }
}

/// Any append counts, unless it comes from a leader that has been replaced.
fn record_heartbeat(
    last: &Mutex<Option<LeaderCall>>,
    connection: &Weak<NodeIdentity>,
    result: &AppendResult<Types>,
) {
    if !matches!(result, Err(AppendError::HigherVote(_))) {
        let at = tokio::time::Instant::now();
        *last.lock() = Some(LeaderCall { at, connection: Weak::clone(connection) });
    }
}

fn connection_of<T>(request: &Request<T>) -> Weak<NodeIdentity> {
    let peer = request.extensions().get::<pki::PeerInfo>();
    peer.and_then(|peer| peer.identity.as_ref()).map_or_else(Weak::new, Arc::downgrade)
}

pub(crate) fn manager<T>(request: &Request<T>) -> Result<&NodeIdentity, Status> {
    pki::require_role(request, AllowedRoles::Manager, pki::wall_now())
}

async fn next_part(
    parts: &mut Streaming<pb::SnapshotPart>,
) -> Result<pb::snapshot_part::Part, Status> {
    let next = tokio::time::timeout(SNAPSHOT_IDLE, parts.message()).await;
    let next = next.map_err(|_| Status::deadline_exceeded("snapshot transfer has stalled"))??;
    let part = next.and_then(|message| message.part);
    part.ok_or_else(|| Status::invalid_argument("snapshot is truncated"))
}

/// File work, off the raft thread.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> Result<T, Status> {
    let done = interfaces::run_blocking(work).await;
    match done.map_err(|_| Status::internal("snapshot could not be written"))? {
        Ok(value) => Ok(value),
        Err(error) if is_full(&error) => {
            Err(Status::resource_exhausted(format!("no disk space for a snapshot: {error}")))
        }
        Err(error) => Err(Status::internal(format!("snapshot could not be written: {error}"))),
    }
}

fn malformed(error: ConvertError) -> Status {
    Status::invalid_argument(base::chain(&error).to_string())
}
