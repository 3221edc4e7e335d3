//! Carries the calls between managers over gRPC and mutual TLS.
//!
//! A connection is only used if its certificate names the node that the membership expects, and a
//! call is only accepted from a manager of this cluster.

use std::io::ErrorKind;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use base::Id;
use futures::{Stream, StreamExt};
use pki::{
    AllowedRoles, DivertedConnection, ExpectedPeer, NodeIdentity, NodeTls, ProtocolDivert,
    TlsDialer,
};
use tokio::sync::mpsc;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};
use wire::raft_v1::raft_client::RaftClient;
use wire::raft_v1::raft_server::{Raft, RaftServer};
use wire::raft_v1::{self as pb};

use super::{Acceptor, Caller, Dialer, Listener, Messages, Rpcs};
use crate::errors::OpenError;
use crate::limits::{CONNECTIONS_QUEUED, MESSAGE_BYTES_MAX};
use crate::pacing::Pacing;
use crate::raft_types::Peer;
use crate::tasks;

/// The protocol that marks a connection as Raft's.
const PROTOCOL: &[u8] = b"shoal-raft";
/// Large enough for one big read in flight, so that round trips don't stall a stream.
const WINDOW_BYTES: u32 = 8 * 1024 * 1024;
const FRAME_BYTES: u32 = 256 * 1024;

pub(crate) struct GrpcDialer {
    pub(crate) tls: Arc<NodeTls>,
    pub(crate) pacing: Arc<Pacing>,
}

impl GrpcDialer {
    fn open(
        &self,
        peer: &Peer,
        configure: impl FnOnce(TlsDialer) -> TlsDialer,
    ) -> Result<Arc<dyn Rpcs>, Status> {
        let expected = ExpectedPeer { node: Id::from_u128(peer.node) };
        let connector = pki::connector_for(&self.tls, expected, PROTOCOL)
            .map_err(|error| Status::internal(base::chain(&error).to_string()))?;
        let channel = pki::channel(&peer.address, configure(connector))
            .map_err(|error| Status::internal(error.to_string()))?;

        let client = RaftClient::new(channel)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        Ok(Arc::new(Connection(client)))
    }
}

#[tonic::async_trait]
impl Dialer for GrpcDialer {
    fn connect(&self, peer: &Peer) -> Result<Arc<dyn Rpcs>, Status> {
        let pacing = Arc::clone(&self.pacing);
        self.open(peer, |dialer| dialer.urgent(Arc::new(move || pacing.lease())))
    }

    fn connect_for_snapshot(&self, peer: &Peer) -> Result<Arc<dyn Rpcs>, Status> {
        self.open(peer, std::convert::identity)
    }

    async fn is_port_closed(&self, address: &str) -> bool {
        streams::dial(address).await.is_err_and(|it| it.kind() == ErrorKind::ConnectionRefused)
    }
}

struct Connection(RaftClient<Channel>);

#[tonic::async_trait]
impl Rpcs for Connection {
    async fn append(
        &self,
        requests: Messages<pb::AppendRequest>,
    ) -> Result<Messages<pb::AppendResponse>, Status> {
        Ok(self.0.clone().append(UntilError(requests)).await?.into_inner().boxed())
    }

    async fn heartbeat(&self, request: pb::AppendRequest) -> Result<pb::AppendResponse, Status> {
        self.0.clone().heartbeat(request).await.map(Response::into_inner)
    }

    async fn vote(&self, request: pb::VoteRequest) -> Result<pb::VoteResponse, Status> {
        self.0.clone().vote(request).await.map(Response::into_inner)
    }

    async fn snapshot(
        &self,
        parts: Messages<pb::SnapshotPart>,
    ) -> Result<pb::SnapshotResponse, Status> {
        self.0.clone().snapshot(UntilError(parts)).await.map(Response::into_inner)
    }

    async fn transfer(&self, request: pb::TransferRequest) -> Result<pb::TransferResponse, Status> {
        self.0.clone().transfer(request).await.map(Response::into_inner)
    }

    async fn check(&self, request: pb::CheckRequest) -> Result<pb::CheckResponse, Status> {
        self.0.clone().check(request).await.map(Response::into_inner)
    }
}

/// A gRPC client can't send an error, so its stream ends there.
struct UntilError<T>(Messages<T>);

impl<T> Stream for UntilError<T> {
    type Item = T;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<T>> {
        self.0.poll_next_unpin(context).map(|next| next?.ok())
    }
}

/// Serves the connections that the manager's port hands over.
pub(crate) struct GrpcListener {
    tls: Arc<NodeTls>,
    diverted: mpsc::Receiver<DivertedConnection>,
}

impl GrpcListener {
    pub(crate) fn new(tls: Arc<NodeTls>) -> (Self, ProtocolDivert) {
        let (sender, diverted) = mpsc::channel(CONNECTIONS_QUEUED);
        (Self { tls, diverted }, ProtocolDivert::new(PROTOCOL, sender))
    }
}

impl Listener for GrpcListener {
    fn serve(self: Box<Self>, accept: Acceptor) -> Result<(), OpenError> {
        let server = RaftServer::new(Service(accept))
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        // The handlers check the caller too, but only after its whole message has been buffered.
        let server = InterceptedService::new(server, |request| {
            manager(&request)?;
            Ok(request)
        });

        let incoming = pki::diverted_stream(self.diverted, &self.tls, PROTOCOL)?;
        let serving = pki::grpc::server()
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES)
            .max_frame_size(FRAME_BYTES)
            .add_service(server)
            .serve_with_incoming(pki::grpc::incoming(incoming));
        tasks::spawn("raft-server", async move {
            if let Err(error) = serving.await {
                supervision::fail("raft-server", &base::chain(&error));
            }
        });
        Ok(())
    }
}

struct Service(Acceptor);

impl Service {
    fn accept<T>(&self, request: &Request<T>) -> Result<Box<dyn Rpcs>, Status> {
        let node = manager(request)?.node;

        let peer = request.extensions().get::<pki::PeerInfo>();
        let connection = peer.ok_or_else(|| Status::internal("no connection"))?.closed.clone();
        Ok(self.0(Caller { node, connection }))
    }
}

#[tonic::async_trait]
impl Raft for Service {
    type AppendStream = Messages<pb::AppendResponse>;

    async fn append(
        &self,
        request: Request<Streaming<pb::AppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        self.accept(&request)?.append(request.into_inner().boxed()).await.map(Response::new)
    }

    async fn heartbeat(
        &self,
        request: Request<pb::AppendRequest>,
    ) -> Result<Response<pb::AppendResponse>, Status> {
        self.accept(&request)?.heartbeat(request.into_inner()).await.map(Response::new)
    }

    async fn vote(
        &self,
        request: Request<pb::VoteRequest>,
    ) -> Result<Response<pb::VoteResponse>, Status> {
        self.accept(&request)?.vote(request.into_inner()).await.map(Response::new)
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotPart>>,
    ) -> Result<Response<pb::SnapshotResponse>, Status> {
        self.accept(&request)?.snapshot(request.into_inner().boxed()).await.map(Response::new)
    }

    async fn transfer(
        &self,
        request: Request<pb::TransferRequest>,
    ) -> Result<Response<pb::TransferResponse>, Status> {
        self.accept(&request)?.transfer(request.into_inner()).await.map(Response::new)
    }

    async fn check(
        &self,
        request: Request<pb::CheckRequest>,
    ) -> Result<Response<pb::CheckResponse>, Status> {
        self.accept(&request)?.check(request.into_inner()).await.map(Response::new)
    }
}

fn manager<T>(request: &Request<T>) -> Result<&NodeIdentity, Status> {
    pki::require_role(request, AllowedRoles::Manager, pki::wall_now())
}
