//! The calls between managers, behind traits so that the simulation can carry them.

mod grpc;

use std::sync::Arc;

use base::Id;
use futures::stream::BoxStream;
use tonic::Status;
use wire::raft_v1 as pb;

use crate::errors::OpenError;
use crate::raft_types::Peer;

pub(crate) use grpc::{GrpcDialer, GrpcListener};

pub(crate) type Messages<T> = BoxStream<'static, Result<T, Status>>;

/// The calls of `proto/raft.proto`, as one caller makes them to one manager.
#[tonic::async_trait]
pub(crate) trait Rpcs: Send + Sync {
    async fn append(
        &self,
        requests: Messages<pb::AppendRequest>,
    ) -> Result<Messages<pb::AppendResponse>, Status>;

    async fn heartbeat(&self, request: pb::AppendRequest) -> Result<pb::AppendResponse, Status>;

    async fn vote(&self, request: pb::VoteRequest) -> Result<pb::VoteResponse, Status>;

    async fn snapshot(
        &self,
        parts: Messages<pb::SnapshotPart>,
    ) -> Result<pb::SnapshotResponse, Status>;

    async fn transfer(&self, request: pb::TransferRequest) -> Result<pb::TransferResponse, Status>;

    async fn check(&self, request: pb::CheckRequest) -> Result<pb::CheckResponse, Status>;
}

#[tonic::async_trait]
pub(crate) trait Dialer: Send + Sync {
    /// The connection is dialled at the first call, and again after each break. Any manager may
    /// respond if the peer's node is zero.
    fn connect(&self, peer: &Peer) -> Result<Arc<dyn Rpcs>, Status>;

    /// Like [`Self::connect`], but the connection outlasts a longer outage, because a snapshot has
    /// to start again if it breaks.
    fn connect_for_snapshot(&self, peer: &Peer) -> Result<Arc<dyn Rpcs>, Status> {
        self.connect(peer)
    }

    /// `true` if a connection is refused. It may never return if the host doesn't respond.
    async fn is_port_closed(&self, address: &str) -> bool;
}

/// A manager of this cluster whose certificate has been checked.
pub(crate) struct Caller {
    pub(crate) node: Id,
    /// Its sender is dropped with the connection.
    pub(crate) connection: tokio::sync::watch::Receiver<()>,
}

pub(crate) type Acceptor = Arc<dyn Fn(Caller) -> Box<dyn Rpcs> + Send + Sync>;

pub(crate) trait Listener: Send {
    /// Serves calls in the background, on the current runtime.
    fn serve(self: Box<Self>, accept: Acceptor) -> Result<(), OpenError>;
}
