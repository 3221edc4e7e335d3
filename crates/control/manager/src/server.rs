//! The gRPC services on the managers' port, and the adapter from gRPC streams to dispatcher
//! sessions.
//!
//! Every call except `Bootstrap` needs a certificate of this cluster, from a node that has not been
//! removed. Manager calls also need the store to list the node as a manager.

use std::pin::Pin;
use std::sync::Arc;

use docker_api::{Body, ErrorOrigin};
use futures::future::BoxFuture;
use interfaces::store::Store;
use interfaces::{AnyClock, AnyStore, Clock};
use pki::{AllowedRoles, PeerInfo, Shares, TlsConn, peer_info};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::service::Routes;
use tonic::transport::server::Connected;
use tonic::{Request, Response, Status, Streaming};
use tracing::Instrument as _;
use types::{Fault, NodeId};
use wire::fault_to_status;
use wire::v1::bootstrap_server::BootstrapServer;
use wire::v1::certificates_server::CertificatesServer;
use wire::v1::control_server::{Control, ControlServer};
use wire::v1::dispatcher_server::{Dispatcher, DispatcherServer};
use wire::v1::membership_server::MembershipServer;
use wire::v1::{self, ManagerMessage, NodeMessage};

use crate::api::LogBroker;
use crate::authorize::{authorize_manager, authorize_node};
use crate::certificates::CertificateApi;
use crate::dispatcher::DispatcherHandle;
use crate::leader::proposal_fault;
use crate::network_connect::NetworkConnector;
use crate::options::OUTBOX_MAX;
use crate::request_limits::RequestLimits;

/// Handles client requests that another manager has forwarded.
pub type ForwardedHandler = Arc<
    dyn Fn(NodeId, http::Request<Body>) -> BoxFuture<'static, http::Response<Body>> + Send + Sync,
>;

/// The parts of a manager that its port serves.
#[derive(Clone)]
pub struct ManagerServices {
    pub store: AnyStore,
    pub clock: AnyClock,
    pub certificates: CertificateApi,
    pub dispatcher: DispatcherHandle,
    pub broker: LogBroker,
    pub forwarded_handler: ForwardedHandler,
    pub relay: crate::relay::PeerRelay,
}

/// All services of the managers' port, Raft's own aside.
pub fn router(managers: ManagerServices) -> Routes {
    let dispatcher = DispatcherServer::new(DispatcherService { managers: managers.clone() })
        .max_decoding_message_size(wire::MESSAGE_BYTES_MAX)
        .max_encoding_message_size(wire::MESSAGE_BYTES_MAX);
    let limits = RequestLimits::default();
    Routes::new(limits.wrap(BootstrapServer::new(managers.certificates.clone())))
        .add_service(limits.wrap(CertificatesServer::new(managers.certificates.clone())))
        .add_service(limits.wrap(MembershipServer::new(managers.certificates.clone())))
        .add_service(limits.wrap(dispatcher))
        .add_service(limits.wrap(ControlServer::new(managers)))
}

/// Serves the Docker API requests that other managers forward, until the stream ends.
pub async fn serve_managers(
    incoming: impl Stream<Item = std::io::Result<TlsConn>>,
    managers: ManagerServices,
) {
    let mut incoming = std::pin::pin!(incoming);
    let mut connections = JoinSet::new();
    let shares = Shares::default();
    while let Some(accepted) = incoming.next().await {
        while connections.try_join_next().is_some() {}
        let Ok(connection) = accepted else { continue };
        if connections.len() >= CONNECTIONS_MAX {
            tracing::warn!("too many connections from managers; closing one");
            continue;
        }
        let managers = managers.clone();
        let peer = connection.connect_info();
        let is_manager = managers.authorize(Some(peer.clone())).is_ok();
        let limit = if is_manager { CONNECTIONS_MAX } else { REJECTED_CONNECTIONS_MAX };
        let Some(share) = shares.take(is_manager, 1, limit) else { continue };

        let span = tracing::info_span!("connection", via = "manager", from = %peer.addr);
        let speaking = async move {
            let _share = share;
            let served = docker_api::serve(connection, move |request| {
                let responded = managers.forwarded(Some(peer.clone()), request);
                async move {
                    let rejected = |status: Status| {
                        docker_api::error_response(
                            &wire::status_to_fault(&status),
                            ErrorOrigin::Cluster,
                        )
                    };
                    responded.await.unwrap_or_else(rejected)
                }
            });
            if let Err(error) = served.await {
                tracing::debug!(%error, "connection from a manager closed");
            }
        };
        connections.spawn(speaking.instrument(span));
    }
}

impl ManagerServices {
    fn authorize(&self, peer: Option<PeerInfo>) -> Result<NodeId, Status> {
        let mut from = Request::new(());
        if let Some(peer) = peer {
            from.extensions_mut().insert(peer);
        }
        authorize_manager(&self.store, &from, self.clock.now())
    }

    /// Authorizes every request, since a connection can outlive its manager's role.
    fn forwarded(
        &self,
        peer: Option<PeerInfo>,
        request: http::Request<Body>,
    ) -> impl Future<Output = Result<http::Response<Body>, Status>> + Send + use<> {
        let node = self.authorize(peer);
        let answerer = Arc::clone(&self.forwarded_handler);
        async move { Ok(answerer(node?, request).await) }
    }
}

#[tonic::async_trait]
impl Control for ManagerServices {
    async fn list_nodes(
        &self,
        request: Request<v1::ListNodesRequest>,
    ) -> Result<Response<v1::NodeList>, Status> {
        authorize_manager(&self.store, &request, self.clock.now())?;
        let confirmed = self.store.read_barrier().await.map_err(|error| proposal_fault(&error));
        let freshness = Some(v1::Freshness { leader_known: true });
        to_response(confirmed.map(|()| v1::NodeList { freshness }))
    }
}

/// Connections from other managers, each of which keeps a few.
const CONNECTIONS_MAX: usize = 1_024;
/// How many of them all other nodes may hold together, only to learn why they are rejected.
const REJECTED_CONNECTIONS_MAX: usize = 32;

/// The `Dispatcher` gRPC service.
struct DispatcherService {
    managers: ManagerServices,
}

impl DispatcherService {
    fn caller<T>(&self, request: &Request<T>) -> Result<NodeId, Status> {
        let now = self.managers.clock.now();
        authorize_node(&self.managers.store, request, AllowedRoles::AnyNode, now)
    }

    fn connections(&self, node: NodeId) -> NetworkConnector<'_> {
        NetworkConnector { store: &self.managers.store, clock: &self.managers.clock, node }
    }
}

fn to_response<T>(result: Result<T, Fault>) -> Result<Response<T>, Status> {
    result.map(Response::new).map_err(|fault| fault_to_status(&fault))
}

type Out = Pin<Box<dyn Stream<Item = Result<ManagerMessage, Status>> + Send>>;

#[tonic::async_trait]
impl Dispatcher for DispatcherService {
    type SessionStream = Out;
    type HeartbeatsStream = Out;

    async fn session(
        &self,
        request: Request<Streaming<NodeMessage>>,
    ) -> Result<Response<Out>, Status> {
        let node = self.caller(&request)?;
        let address =
            peer_info(&request).map_or_else(String::new, |peer| peer.addr.ip().to_string());
        if let Some(identity) = peer_info(&request).and_then(|peer| peer.identity.clone()) {
            let admitted = self.managers.certificates.readmit(&identity).await;
            admitted.map_err(|fault| fault_to_status(&fault))?;
        }
        let (tx, outbox) = mpsc::channel(OUTBOX_MAX);
        let rx = Box::pin(request.into_inner().map_while(Result::ok));
        let mut response = Response::<Out>::new(Box::pin(ReceiverStream::new(outbox).map(Ok)));

        // A follower only redirects the node, which then needs no second stream. It decides that
        // once, because the heartbeats of a session without that stream would get no replies.
        let leadership = self.managers.store.leadership().borrow().clone();
        if leadership.is_elected() {
            let session = self.managers.dispatcher.attach_stream(node, address, tx, rx).await;
            response.metadata_mut().insert(wire::SESSION_HEADER, session.into());
        } else {
            let _ = tx.try_send(crate::dispatcher::redirect(leadership));
        }
        Ok(response)
    }

    async fn heartbeats(
        &self,
        request: Request<Streaming<NodeMessage>>,
    ) -> Result<Response<Out>, Status> {
        let node = self.caller(&request)?;
        let header = request.metadata().get(wire::SESSION_HEADER);
        let Some(session) = header.and_then(|value| value.to_str().ok()?.parse().ok()) else {
            return to_response(Err(Fault::invalid(wire::SESSION_HEADER, "must name a session")));
        };

        let dispatcher = self.managers.dispatcher.clone();
        let beats = futures::StreamExt::take_until(request.into_inner(), dispatcher.stopped());
        let replies = beats
            .map_while(Result::ok)
            .filter_map(move |beat| dispatcher.answer_heartbeat(node, session, beat));
        Ok(Response::new(Box::pin(replies.map(Ok))))
    }

    async fn managers(
        &self,
        request: Request<v1::ManagersRequest>,
    ) -> Result<Response<v1::ManagersResponse>, Status> {
        let node = self.caller(&request)?;
        if let Some(peer) = peer_info(&request).filter(|_| request.get_ref().is_copy) {
            self.managers.dispatcher.report_copy(node, peer.addr.ip().to_string()).await;
        }
        let leader = self.managers.store.leadership().borrow().leader.clone();
        Ok(Response::new(v1::ManagersResponse {
            leader: leader.map(|(_, address)| address).unwrap_or_default(),
            managers: self.managers.store.snapshot().manager_addresses(),
        }))
    }

    async fn find_network(
        &self,
        request: Request<v1::FindNetworkRequest>,
    ) -> Result<Response<v1::FoundNetwork>, Status> {
        let node = self.caller(&request)?;
        to_response(self.connections(node).find(request.get_ref()).await)
    }

    async fn find_volume_users(
        &self,
        request: Request<v1::VolumeUsers>,
    ) -> Result<Response<v1::VolumeUsers>, Status> {
        let leads = self.connections(self.caller(&request)?).check_leads();
        let view = self.managers.store.snapshot();
        to_response(leads.and_then(|()| crate::volume_users::find(&view, request.into_inner())))
    }

    async fn find_data_holder(
        &self,
        request: Request<v1::StartingWriters>,
    ) -> Result<Response<v1::FoundDataHolder>, Status> {
        let node = self.caller(&request)?;
        let found = async {
            self.connections(node).check_leads()?;
            let own = &self.managers;
            crate::data_holders::find(
                &own.store,
                &own.clock,
                &own.dispatcher,
                node,
                request.into_inner(),
            )
            .await
        };
        to_response(found.await)
    }

    async fn connect_task(
        &self,
        request: Request<v1::ConnectTaskRequest>,
    ) -> Result<Response<v1::ConnectTaskResponse>, Status> {
        let node = self.caller(&request)?;
        to_response(self.connections(node).connect(request.into_inner()).await)
    }

    async fn disconnect_task(
        &self,
        request: Request<v1::DisconnectTaskRequest>,
    ) -> Result<Response<v1::Empty>, Status> {
        let node = self.caller(&request)?;
        to_response(self.connections(node).disconnect(request.get_ref()).await)
    }

    async fn set_guest(&self, request: Request<v1::Guest>) -> Result<Response<v1::Guest>, Status> {
        let node = self.caller(&request)?;
        to_response(self.connections(node).set_external_endpoint(request.into_inner()).await)
    }

    async fn report_image(
        &self,
        request: Request<v1::ImageReport>,
    ) -> Result<Response<v1::Empty>, Status> {
        let node = self.caller(&request)?;
        let taken = self.managers.relay.handle_image_report(node, request.into_inner()).await;
        to_response(taken.map(|()| v1::Empty {}))
    }

    async fn publish_logs(
        &self,
        request: Request<Streaming<v1::LogsPublish>>,
    ) -> Result<Response<v1::Empty>, Status> {
        let node = self.caller(&request)?;
        let mut stream = request.into_inner();
        while let Some(published) = stream.message().await? {
            if !self.managers.broker.publish(node, published).await {
                break;
            }
        }
        Ok(Response::new(v1::Empty {}))
    }
}
