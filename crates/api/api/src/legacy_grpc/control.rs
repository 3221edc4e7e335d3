//! The legacy `Control` service, which manages the cluster.
//!
//! Followers forward calls to the leader, but never twice. Workers don't forward at all.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::pin::Pin;

use docker_api::Body;
use futures::{Stream, StreamExt};
use http::{Request as HttpRequest, Response as HttpResponse};
use http_body_util::Limited;
use manager::api::{ClusterRequest, Freshness, LogRequest, cluster_record, find};
use manager::leader::{
    FORWARD_ATTEMPTS_MAX, LeaderLocation, leader_unreachable, replaced_meanwhile, unless_replaced,
};
use manager::{ClusterApi, not_leader};
use state::Snapshot;
use tonic::{Request, Status};
use tower::{Service as _, ServiceExt as _};
use types::{ErrorCode, Fault, NetworkSpec, NodeId, NodeRole, NodeSpec, ServiceId, ServiceSpec};
use wire::fault_to_status;
use wire::v1;
use wire::v1::control_server::{Control, ControlServer};

use super::{
    GrpcResult, error_response, fault_in, is_read_only, prune_filter, required, to_response, views,
};
use crate::caller::caller_of;
use crate::routes::explain_local_network;
use crate::server::ApiServer;

/// Handles a call on the leader. A follower forwards it, or answers a read from its own copy if
/// there is no leader.
pub(super) async fn handle(
    server: &ApiServer,
    forwarded: bool,
    request: HttpRequest<Body>,
) -> HttpResponse<Body> {
    let cluster = match server.cluster().await {
        Ok(cluster) => cluster,
        Err(fault) => return error_response(&fault),
    };
    if forwarded {
        return match cluster.is_leader() {
            true => serve(cluster, request).await,
            false => error_response(&not_leader(cluster.leader().address().as_deref())),
        };
    }
    let changes_service = request.uri().path().ends_with("teService");
    let response = match handle_client(&cluster, request).await {
        Ok(response) => response,
        Err(fault) => return error_response(&fault),
    };
    match fault_in(&response).filter(|_| changes_service) {
        Some(fault) => error_response(&explain_local_network(server.node(), fault)),
        None => response,
    }
}

async fn handle_client(
    cluster: &ClusterApi,
    request: HttpRequest<Body>,
) -> Result<HttpResponse<Body>, Fault> {
    let (head, body) = request.into_parts();
    let reads = is_read_only(head.uri.path().rsplit('/').next().unwrap_or_default());
    // Each call sends one message, which may have to be sent again.
    let body = docker_api::boxed(Limited::new(body, wire::MESSAGE_BYTES_MAX));
    let message = docker_api::read_body(body).await?;
    let call = || {
        let mut request = HttpRequest::new(docker_api::full(message.clone()));
        *request.method_mut() = head.method.clone();
        *request.uri_mut() = head.uri.clone();
        *request.headers_mut() = head.headers.clone();
        *request.extensions_mut() = head.extensions.clone();
        request
    };
    for _ in 0..FORWARD_ATTEMPTS_MAX {
        let address = match cluster.leader().locate().await {
            LeaderLocation::Local => return Ok(serve(cluster.clone(), call()).await),
            LeaderLocation::NoLeader => break,
            LeaderLocation::Remote(address) => address,
        };
        let replaced = cluster.leader().wait_until_replaced(&address);
        let channel = cluster.leader().channel(&address)?;
        let requested = channel.oneshot(call().map(tonic::body::Body::new));
        match unless_replaced(requested, replaced).await {
            Some(Ok(response)) => {
                let response = response.map(docker_api::boxed);
                let is_down = fault_in(&response).is_some_and(|fault| is_unavailable(&fault));
                if !(reads && is_down) {
                    return Ok(response);
                }
            }
            Some(Err(_)) if !reads => {
                return Err(leader_unreachable(&address));
            }
            None if !reads => return Err(replaced_meanwhile()),
            Some(Err(_)) => break,
            None => {}
        }
    }
    match reads {
        true => Ok(serve(cluster.clone(), call()).await),
        false => Err(not_leader(None)),
    }
}

fn is_unavailable(fault: &Fault) -> bool {
    matches!(fault.code, ErrorCode::Unavailable | ErrorCode::NoQuorum)
}

async fn serve(cluster: ClusterApi, request: HttpRequest<Body>) -> HttpResponse<Body> {
    let caller = caller_of(request.extensions());
    let mut service = ControlServer::new(ControlApi { cluster, caller })
        .max_decoding_message_size(wire::MESSAGE_BYTES_MAX)
        .max_encoding_message_size(usize::MAX);
    let Ok::<_, Infallible>(response) = service.call(request).await;
    response.map(docker_api::boxed)
}

struct ControlApi {
    cluster: ClusterApi,
    caller: types::Caller,
}

impl ControlApi {
    /// The state for a read.
    async fn read(&self) -> Result<(Snapshot, v1::Freshness), Fault> {
        let (view, Freshness { leader_known, behind }) = self.cluster.read().await?;
        let index = view.index();
        Ok((view, v1::Freshness { leader_known, behind_ms: behind.0, index }))
    }

    /// Starts a request on the current state, for a write or to read its result.
    fn request(&self) -> ClusterRequest {
        self.cluster.request(self.cluster.snapshot(), self.caller.clone())
    }

    async fn read_request(&self) -> Result<(ClusterRequest, v1::Freshness), Fault> {
        let (view, freshness) = self.read().await?;
        Ok((self.cluster.request(view, self.caller.clone()), freshness))
    }

    async fn cluster_view(&self) -> Result<v1::ClusterView, Fault> {
        Ok(views::cluster(cluster_record(&self.read().await?.0)?))
    }

    async fn tokens(&self) -> Result<v1::JoinTokens, Fault> {
        let tokens = self.cluster.join_tokens(&self.read().await?.0)?;
        let worker = tokens.worker;
        let manager = tokens.manager;
        let address = tokens.address;
        Ok(v1::JoinTokens { worker, manager, address })
    }

    fn service_view(&self, id: ServiceId) -> Option<v1::ServiceView> {
        let cluster = self.request();
        let service = cluster.view.service(id)?;
        Some(views::service(&cluster.view, &cluster.reachability_problems(), service))
    }

    async fn node_view(&self, reference: &str) -> Result<v1::NodeView, Fault> {
        let (view, _) = self.read().await?;
        Ok(views::node(&self.cluster, &view, find::node(&view, reference)?))
    }

    async fn update_node_with(
        &self,
        request: v1::UpdateNodeRequest,
    ) -> Result<v1::NodeView, Fault> {
        let id: NodeId = wire::id(&request.id, "id")?;
        let spec = NodeSpec::try_from(required(request.spec)?)?;
        self.request().update_node(id, request.spec_version, spec).await?;
        self.node_view(&id.to_string()).await
    }

    async fn list_tasks_of(&self, request: v1::ListTasksRequest) -> Result<v1::TaskList, Fault> {
        let (view, freshness) = self.read().await?;
        let service = |text: &String| find::service(&view, text).map(|service| service.id);
        let services: BTreeSet<ServiceId> =
            request.services.iter().map(service).collect::<Result<_, _>>()?;
        let node = |text: &String| find::node(&view, text).map(|node| node.id);
        let nodes: BTreeSet<NodeId> = request.nodes.iter().map(node).collect::<Result<_, _>>()?;
        let listed = |task: &&std::sync::Arc<types::Task>| {
            (nodes.is_empty() || task.node.is_some_and(|node| nodes.contains(&node)))
                && (services.is_empty() || services.contains(&task.service))
                && views::is_task_listed(&view, &request, task)
        };
        let tasks = view.tasks().filter(listed).map(|task| views::task(&view, task)).collect();
        Ok(v1::TaskList { tasks, freshness: Some(freshness) })
    }

    async fn network_view(&self, request: v1::GetNetworkRequest) -> Result<v1::NetworkView, Fault> {
        let (view, _) = self.read().await?;
        let network = find::network(&view, &request.r#ref)?;
        let mut shown = views::network(&view, network);
        if request.verbose {
            let peers = self.cluster.peers(&view, network);
            shown.peers = peers.into_iter().map(views::peer).collect();
            let services = view.services_on_network(network.id);
            shown.services = services.map(|item| views::on_network(network, item)).collect();
            let tasks = view.tasks_on_network(network.id);
            shown.tasks = tasks.map(|task| views::attached(&view, network, task)).collect();
        }
        Ok(shown)
    }
}

type Items<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl Control for ControlApi {
    async fn get_cluster(&self, _: Request<v1::GetClusterRequest>) -> GrpcResult<v1::ClusterView> {
        to_response(self.cluster_view().await)
    }

    async fn update_cluster(
        &self,
        request: Request<v1::UpdateClusterRequest>,
    ) -> GrpcResult<v1::ClusterView> {
        let v1::UpdateClusterRequest { spec_version, spec, add_address_pools } =
            request.into_inner();
        let spec = required(spec).map_err(|fault| fault_to_status(&fault))?.into();
        let ca = manager::SuppliedCa::default();
        let updated =
            self.request().update_cluster(spec_version, spec, add_address_pools, &ca).await;
        updated.map_err(|fault| fault_to_status(&fault))?;
        to_response(self.cluster_view().await)
    }

    async fn rotate_join_token(
        &self,
        request: Request<v1::RotateJoinTokenRequest>,
    ) -> GrpcResult<v1::JoinTokens> {
        let role = match request.into_inner().role {
            role if role == NodeRole::Worker as i32 => NodeRole::Worker,
            role if role == NodeRole::Manager as i32 => NodeRole::Manager,
            role => {
                return to_response(Err(Fault::invalid("role", format!("unknown role {role}"))));
            }
        };
        self.request().rotate_join_token(role).await.map_err(|fault| fault_to_status(&fault))?;
        to_response(self.tokens().await)
    }

    async fn get_join_tokens(
        &self,
        _: Request<v1::GetJoinTokensRequest>,
    ) -> GrpcResult<v1::JoinTokens> {
        to_response(self.tokens().await)
    }

    async fn rotate_network_key(
        &self,
        _: Request<v1::RotateNetworkKeyRequest>,
    ) -> GrpcResult<v1::NetworkKeyProgress> {
        let rotated = self.request().rotate_network_key().await;
        to_response(rotated.map(|()| views::key_progress(&self.cluster.snapshot())))
    }

    async fn get_network_key_progress(
        &self,
        _: Request<v1::GetNetworkKeyProgressRequest>,
    ) -> GrpcResult<v1::NetworkKeyProgress> {
        to_response(self.read().await.map(|(view, _)| views::key_progress(&view)))
    }

    async fn list_nodes(&self, request: Request<v1::ListNodesRequest>) -> GrpcResult<v1::NodeList> {
        let request = request.into_inner();
        to_response(self.read().await.map(|(view, freshness)| {
            let nodes = view.nodes().filter(|node| views::is_node_listed(&request, node));
            let nodes = nodes.map(|node| views::node(&self.cluster, &view, node)).collect();
            v1::NodeList { nodes, freshness: Some(freshness) }
        }))
    }

    async fn get_node(&self, request: Request<v1::ObjectRef>) -> GrpcResult<v1::NodeView> {
        to_response(self.node_view(&request.into_inner().r#ref).await)
    }

    async fn update_node(
        &self,
        request: Request<v1::UpdateNodeRequest>,
    ) -> GrpcResult<v1::NodeView> {
        to_response(self.update_node_with(request.into_inner()).await)
    }

    async fn remove_node(&self, request: Request<v1::RemoveNodeRequest>) -> GrpcResult<v1::Empty> {
        let cluster = self.request();
        let request = request.into_inner();
        let node =
            find::node(&cluster.view, &request.r#ref).map_err(|fault| fault_to_status(&fault))?;
        to_response(cluster.remove_node(node, request.force).await.map(|()| v1::Empty {}))
    }

    async fn create_service(
        &self,
        request: Request<v1::CreateServiceRequest>,
    ) -> GrpcResult<v1::CreateServiceResponse> {
        let spec = required(request.into_inner().spec).and_then(ServiceSpec::try_from);
        let spec = spec.map_err(|fault| fault_to_status(&fault))?;
        to_response(
            self.request().create_service(spec).await.map(|id| v1::CreateServiceResponse {
                id: wire::id_bytes(id.0),
                warnings: Vec::new(),
            }),
        )
    }

    async fn list_services(
        &self,
        request: Request<v1::ListServicesRequest>,
    ) -> GrpcResult<v1::ServiceList> {
        let request = request.into_inner();
        to_response(self.read_request().await.map(|(cluster, freshness)| {
            let view = &cluster.view;
            let problems = cluster.reachability_problems();
            let services = view.services().filter(|item| views::is_service_listed(&request, item));
            let services = services.map(|item| views::service(view, &problems, item)).collect();
            v1::ServiceList { services, freshness: Some(freshness) }
        }))
    }

    async fn get_service(&self, request: Request<v1::ObjectRef>) -> GrpcResult<v1::ServiceView> {
        let (cluster, _) = self.read_request().await.map_err(|fault| fault_to_status(&fault))?;
        let found = find::service(&cluster.view, &request.into_inner().r#ref);
        to_response(found.map(|service| {
            views::service(&cluster.view, &cluster.reachability_problems(), service)
        }))
    }

    async fn update_service(
        &self,
        request: Request<v1::UpdateServiceRequest>,
    ) -> GrpcResult<v1::UpdateServiceResponse> {
        let v1::UpdateServiceRequest { id, spec_version, spec } = request.into_inner();
        let id: ServiceId = wire::id(&id, "id").map_err(|fault| fault_to_status(&fault))?;
        let spec = required(spec).and_then(ServiceSpec::try_from);
        let spec = spec.map_err(|fault| fault_to_status(&fault))?;
        let updated = self.request().update_service(id, spec_version, spec).await;
        to_response(updated.map(|()| v1::UpdateServiceResponse {
            service: self.service_view(id),
            warnings: Vec::new(),
        }))
    }

    async fn remove_service(&self, request: Request<v1::ObjectRef>) -> GrpcResult<v1::Empty> {
        let cluster = self.request();
        let found = find::service(&cluster.view, &request.into_inner().r#ref);
        let id = found.map_err(|fault| fault_to_status(&fault))?.id;
        to_response(cluster.remove_service(id).await.map(|()| v1::Empty {}))
    }

    async fn list_tasks(&self, request: Request<v1::ListTasksRequest>) -> GrpcResult<v1::TaskList> {
        to_response(self.list_tasks_of(request.into_inner()).await)
    }

    async fn get_task(&self, request: Request<v1::ObjectRef>) -> GrpcResult<v1::TaskView> {
        let (view, _) = self.read().await.map_err(|fault| fault_to_status(&fault))?;
        let found = find::task(&view, &request.into_inner().r#ref);
        to_response(found.map(|task| views::task(&view, task)))
    }

    async fn create_network(
        &self,
        request: Request<v1::CreateNetworkRequest>,
    ) -> GrpcResult<v1::CreateNetworkResponse> {
        let spec = required(request.into_inner().spec).and_then(NetworkSpec::try_from);
        let spec = spec.map_err(|fault| fault_to_status(&fault))?;
        to_response(
            self.request().create_network(spec).await.map(|id| v1::CreateNetworkResponse {
                id: wire::id_bytes(id.0),
                warnings: Vec::new(),
            }),
        )
    }

    async fn list_networks(
        &self,
        request: Request<v1::ListNetworksRequest>,
    ) -> GrpcResult<v1::NetworkList> {
        let request = request.into_inner();
        to_response(self.read().await.map(|(view, freshness)| {
            let listed = view.networks().filter(|n| views::is_network_listed(&view, &request, n));
            let networks = listed.map(|network| views::network(&view, network)).collect();
            v1::NetworkList { networks, freshness: Some(freshness) }
        }))
    }

    async fn get_network(
        &self,
        request: Request<v1::GetNetworkRequest>,
    ) -> GrpcResult<v1::NetworkView> {
        to_response(self.network_view(request.into_inner()).await)
    }

    async fn remove_network(&self, request: Request<v1::ObjectRef>) -> GrpcResult<v1::Empty> {
        let cluster = self.request();
        let found = find::network(&cluster.view, &request.into_inner().r#ref);
        let id = found.map_err(|fault| fault_to_status(&fault))?.id;
        to_response(cluster.remove_network(id).await.map(|()| v1::Empty {}))
    }

    async fn prune_networks(
        &self,
        request: Request<v1::PruneNetworksRequest>,
    ) -> GrpcResult<v1::PruneNetworksResponse> {
        let filter = prune_filter(request.into_inner());
        let names = self.request().prune_networks(&filter).await;
        to_response(names.map(|names| v1::PruneNetworksResponse { names }))
    }

    type CheckNetworksStream = Items<v1::CheckNetworksItem>;

    async fn check_networks(
        &self,
        request: Request<v1::CheckNetworksRequest>,
    ) -> GrpcResult<Self::CheckNetworksStream> {
        let request = request.into_inner();
        let items = self.request().check_networks(request.refs, request.only_bad).await;
        to_response(items.map(|items| -> Self::CheckNetworksStream {
            Box::pin(items.map(|item| Ok(views::check_item(item))))
        }))
    }

    type LogsStream = Items<v1::LogsItem>;

    async fn logs(&self, request: Request<v1::LogsRequest>) -> GrpcResult<Self::LogsStream> {
        let v1::LogsRequest { services: targets, follow, tail, since, until } =
            request.into_inner();
        let request = LogRequest { targets, follow, tail, since, until };
        let items = self.cluster.log_chunks(request).await;
        to_response(items.map(|items| -> Self::LogsStream {
            let item = |item: Result<_, Fault>| {
                item.map(views::log_item).map_err(|fault| fault_to_status(&fault))
            };
            Box::pin(items.map(item))
        }))
    }
}
