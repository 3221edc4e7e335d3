//! The legacy `Local` service: this node's info, membership and images. It works with or without a
//! cluster.

use std::pin::Pin;
use std::sync::Arc;

use futures::{Stream, StreamExt};
use interfaces::runtime::{
    ContainerBackend, ContainerState, ImageRecord, PullItem, RegistryAuth, RuntimeError,
};
use interfaces::runtime_faults::{FaultStyle, OrFault};
use tonic::{Request, Response, Status, Streaming};
use types::{Availability, ClusterSpec, Fault, NetworkSpec};
use wire::fault_to_status;
use wire::v1::local_server::Local;
use wire::v1::{self, LocalState};

use interfaces::membership::MembershipView as _;
use membership::{InitOptions, JoinOptions, MembershipStatus};
use node::Node;
use node_network::{
    ConnectSettings, NetworkContainer, NetworkFilter, NetworkView, TunnelCheckResult,
};

use super::{prune_filter, required, to_response};
use crate::routes::run_to_completion;

/// The service `Local`.
#[derive(Clone)]
pub(super) struct LocalApi {
    pub(super) node: Arc<Node>,
}

type Events = Pin<Box<dyn Stream<Item = Result<v1::ImageEvent, Status>> + Send>>;

fn image(record: ImageRecord) -> v1::Image {
    v1::Image {
        id: record.id,
        references: record.references,
        digests: record.digests,
        architecture: record.architecture,
        os: record.os,
        size_bytes: record.size_bytes,
        created_at: record.created.map_or(0, |at| at.0),
        config_json: record.config_json,
    }
}

fn event(item: Result<PullItem, RuntimeError>) -> Result<v1::ImageEvent, Status> {
    use v1::image_event::Event;
    let event = match item.map_err(|error| fault_to_status(&FaultStyle::Node.fault(error)))? {
        PullItem::Done(record) => Event::Done(image(record)),
        PullItem::Progress(progress) => Event::Progress(v1::ImageProgress {
            id: progress.id,
            status: progress.status,
            current: progress.current,
            total: progress.total,
        }),
    };
    Ok(v1::ImageEvent { event: Some(event) })
}

impl LocalApi {
    async fn describe(&self) -> v1::InfoResponse {
        let node = &self.node;
        let facts = self.node.status.info().await;
        let running = node.runtime.observe().await.unwrap_or_default();
        let is_running = |state: &ContainerState| matches!(state, ContainerState::Running { .. });
        let state = match () {
            () if !facts.error.is_empty() || facts.removed => LocalState::Error,
            () if facts.is_starting => LocalState::Pending,
            () if !facts.member => LocalState::Inactive,
            () if !facts.connected && !facts.manager => LocalState::Pending,
            () => LocalState::Active,
        };
        let error = match facts.removed {
            true => "this node was removed from the cluster; run `shoal swarm leave`".to_owned(),
            false => facts.error,
        };
        let mut info = v1::InfoResponse {
            hostname: node.options.hostname.clone(),
            data_dir: node.options.data_dir.display().to_string(),
            state: state as i32,
            error,
            node_id: facts.node.map(|id| wire::id_bytes(id.0)).unwrap_or_default(),
            cluster_id: facts.cluster.map(|id| wire::id_bytes(id.0)).unwrap_or_default(),
            manager: facts.manager,
            node_address: facts.address,
            manager_addresses: facts.managers,
            cpus: node.machine.cpus,
            memory_bytes: node.machine.memory_bytes,
            kernel: node.machine.kernel.clone(),
            os: node.machine.os.clone(),
            architecture: node.machine.architecture.clone(),
            cgroup_version: node.machine.cgroup_version.clone(),
            containers_running: running.iter().filter(|item| is_running(&item.state)).count()
                as u64,
            images: node.runtime.list_images().await.map_or(0, |images| images.len() as u64),
            version: env!("CARGO_PKG_VERSION").into(),
            metrics_address: node.options.metrics_addr.map(|at| at.to_string()).unwrap_or_default(),
            ..v1::InfoResponse::default()
        };
        if let MembershipStatus::Manager(cluster) = node.status.get().await
            && cluster.is_caught_up()
        {
            let view = cluster.snapshot();
            info.nodes = view.node_count() as u64;
            info.managers = view.nodes().filter(|node| node.manager.is_some()).count() as u64;
            if let Some(cluster) = view.cluster() {
                info.spec = Some((&cluster.spec).into());
                info.data_path_port = cluster.data_path_port;
                info.encryption_ports = cluster.encryption_ports.map(u32::from).to_vec();
                info.address_pools.clone_from(&cluster.address_pools);
                info.address_pool_mask = cluster.address_pool_mask;
            }
            if info.managers == 2 {
                info.warnings.push(
                    "Running Swarm in a two-manager configuration. This configuration provides no \
                     fault tolerance, and poses a high risk to lose control over the cluster."
                        .into(),
                );
            }
        }
        info
    }
}

#[tonic::async_trait]
impl Local for LocalApi {
    async fn version(
        &self,
        _: Request<v1::VersionRequest>,
    ) -> Result<Response<v1::VersionResponse>, Status> {
        Ok(Response::new(v1::VersionResponse {
            version: env!("CARGO_PKG_VERSION").into(),
            commit: self.node.options.commit.into(),
            os: "linux".into(),
            architecture: self.node.machine.architecture.clone(),
            kernel: self.node.machine.kernel.clone(),
            protocol: wire::PROTOCOL_VERSION,
        }))
    }

    async fn info(
        &self,
        _: Request<v1::InfoRequest>,
    ) -> Result<Response<v1::InfoResponse>, Status> {
        Ok(Response::new(self.describe().await))
    }

    async fn init(
        &self,
        request: Request<v1::InitRequest>,
    ) -> Result<Response<v1::InitResponse>, Status> {
        let node = Arc::clone(&self.node);
        let request = request.into_inner();
        let options = InitOptions {
            listen_addr: request.listen_addr,
            advertise_addr: request.advertise_addr,
            data_path_addr: request.data_path_addr,
            data_path_port: request.data_path_port,
            address_pools: request.address_pools,
            address_pool_mask: request.address_pool_mask,
            availability: availability(request.availability)
                .map_err(|fault| fault_to_status(&fault))?,
            spec: request.spec.map(ClusterSpec::from).unwrap_or_default(),
            encryption_ports: request.encryption_ports,
            force_new_cluster: request.force_new_cluster,
            accept_loss: false,
        };
        let created = run_to_completion(async move { node.membership.init(options).await }).await;
        to_response(created.map(|created| v1::InitResponse {
            node_id: wire::id_bytes(created.node.0),
            worker_token: created.worker_token,
            address: created.address,
        }))
    }

    async fn join(
        &self,
        request: Request<v1::JoinRequest>,
    ) -> Result<Response<v1::JoinResponse>, Status> {
        let node = Arc::clone(&self.node);
        let request = request.into_inner();
        let options = JoinOptions {
            token: request.token,
            remotes: request.remotes,
            listen_addr: request.listen_addr,
            advertise_addr: request.advertise_addr,
            data_path_addr: request.data_path_addr,
            availability: availability(request.availability)
                .map_err(|fault| fault_to_status(&fault))?,
        };
        let joined = run_to_completion(async move { node.membership.join(options).await }).await;
        to_response(joined.map(|joined| v1::JoinResponse {
            node_id: wire::id_bytes(joined.node.0),
            manager: joined.is_manager,
        }))
    }

    async fn leave(
        &self,
        request: Request<v1::LeaveRequest>,
    ) -> Result<Response<v1::LeaveResponse>, Status> {
        let node = Arc::clone(&self.node);
        let left =
            run_to_completion(
                async move { node.membership.leave(request.into_inner().force).await },
            )
            .await;
        to_response(left.map(|()| v1::LeaveResponse {}))
    }

    async fn list_images(
        &self,
        request: Request<v1::ListImagesRequest>,
    ) -> Result<Response<v1::ImageList>, Status> {
        let wanted = request.into_inner().reference;
        if !wanted.is_empty() {
            let found = self.node.runtime.find_image(&wanted).await;
            let found = found.map_err(|error| fault_to_status(&FaultStyle::Node.fault(error)))?;
            let images = found.into_iter().map(image).collect();
            return Ok(Response::new(v1::ImageList { images }));
        }
        let images = self.node.runtime.list_images().await.or_fault(FaultStyle::Node);
        to_response(
            images.map(|all| v1::ImageList { images: all.into_iter().map(image).collect() }),
        )
    }

    type PullImageStream = Events;

    async fn pull_image(
        &self,
        request: Request<v1::PullImageRequest>,
    ) -> Result<Response<Events>, Status> {
        let request = request.into_inner();
        let reference = request.reference.clone();
        let items = self.node.runtime.pull_image(&reference, registry_auth(request));
        Ok(Response::new(Box::pin(items.map(event))))
    }

    type LoadImageStream = Events;

    async fn load_image(
        &self,
        request: Request<Streaming<v1::LoadImageRequest>>,
    ) -> Result<Response<Events>, Status> {
        let chunks = request.into_inner().map(|chunk| match chunk {
            Ok(chunk) => Ok(chunk.chunk),
            Err(status) => Err(std::io::Error::other(status.message().to_owned())),
        });
        let items = self.node.runtime.load_image(Box::pin(chunks));
        Ok(Response::new(Box::pin(items.map(event))))
    }

    async fn remove_image(
        &self,
        request: Request<v1::RemoveImageRequest>,
    ) -> Result<Response<v1::RemoveImageResponse>, Status> {
        let request = request.into_inner();
        let lines = self.node.runtime.remove_image(&request.reference, request.force).await;
        let lines = lines.or_fault(FaultStyle::Node);
        to_response(lines.map(|lines| v1::RemoveImageResponse {
            lines: lines.iter().map(ToString::to_string).collect(),
        }))
    }

    async fn create_network(
        &self,
        request: Request<v1::CreateNetworkRequest>,
    ) -> Result<Response<v1::CreateNetworkResponse>, Status> {
        let node = Arc::clone(&self.node);
        let spec = required(request.into_inner().spec).and_then(NetworkSpec::try_from);
        let spec = spec.map_err(|fault| fault_to_status(&fault))?;
        let created =
            run_to_completion(async move { node.attacher.create_network(spec).await }).await;
        let warnings = Vec::new();
        to_response(
            created.map(|id| v1::CreateNetworkResponse { id: wire::id_bytes(id.0), warnings }),
        )
    }

    async fn list_networks(
        &self,
        request: Request<v1::ListNetworksRequest>,
    ) -> Result<Response<v1::NodeNetworkList>, Status> {
        let request = request.into_inner();
        let filter = NetworkFilter {
            ids: request.ids,
            names: request.names,
            drivers: request.drivers,
            labels: request.labels.into_iter().collect(),
            scopes: request.scopes,
            types: request.types,
            dangling: request.dangling,
        };
        let networks = self.node.network.list(&filter).into_iter().map(network_view).collect();
        Ok(Response::new(v1::NodeNetworkList { networks }))
    }

    async fn get_network(
        &self,
        request: Request<v1::GetNetworkRequest>,
    ) -> Result<Response<v1::NodeNetworkView>, Status> {
        let request = request.into_inner();
        let text = network_ref(&request.r#ref).map_err(|fault| fault_to_status(&fault))?;
        to_response(self.node.network.get(text).await.map(network_view))
    }

    async fn remove_network(
        &self,
        request: Request<v1::ObjectRef>,
    ) -> Result<Response<v1::Empty>, Status> {
        let node = Arc::clone(&self.node);
        let wanted = request.into_inner().r#ref;
        let removed = run_to_completion(async move {
            let network = &node.network;
            network.remove(network_ref(&wanted)?).await
        });
        to_response(removed.await.map(|()| v1::Empty {}))
    }

    async fn prune_networks(
        &self,
        request: Request<v1::PruneNetworksRequest>,
    ) -> Result<Response<v1::PruneNetworksResponse>, Status> {
        let node = Arc::clone(&self.node);
        let filter = prune_filter(request.into_inner());
        let names = run_to_completion(async move { node.network.prune(&filter).await });
        to_response(names.await.map(|names| v1::PruneNetworksResponse { names }))
    }

    async fn connect_network(
        &self,
        request: Request<v1::ConnectNetworkRequest>,
    ) -> Result<Response<v1::Empty>, Status> {
        let v1::ConnectNetworkRequest { network, container, ip, ip6, aliases } =
            request.into_inner();
        let options =
            ConnectSettings::parse(&ip, &ip6, aliases).map_err(|fault| fault_to_status(&fault))?;
        let node = Arc::clone(&self.node);
        let done = run_to_completion(async move {
            node.attacher.connect_network(&node.runtime, &network, &container, options).await
        });
        to_response(done.await.map(|()| v1::Empty {}))
    }

    async fn disconnect_network(
        &self,
        request: Request<v1::DisconnectNetworkRequest>,
    ) -> Result<Response<v1::Empty>, Status> {
        let v1::DisconnectNetworkRequest { network, container, force } = request.into_inner();
        let node = Arc::clone(&self.node);
        let done = run_to_completion(async move {
            node.attacher.disconnect_network(&network, &container, force).await
        });
        to_response(done.await.map(|()| v1::Empty {}))
    }
}

fn network_ref(text: &str) -> Result<&str, Fault> {
    match text.is_empty() {
        true => Err(Fault::invalid("network", "specify a network")),
        false => Ok(text),
    }
}

fn availability(number: i32) -> Result<Availability, Fault> {
    match number {
        0 | 1 => Ok(Availability::Active),
        2 => Ok(Availability::Pause),
        3 => Ok(Availability::Drain),
        _ => Err(Fault::invalid("--availability", "is unknown")),
    }
}

fn network_view(view: NetworkView) -> v1::NodeNetworkView {
    let container = |item: NetworkContainer| v1::NetworkContainer {
        id: item.id,
        name: item.name,
        hardware: item.mac,
        addresses: item.addresses,
        connected: item.connected,
    };
    let tunnel = |to: TunnelCheckResult| v1::NetworkTunnel {
        node: wire::id_bytes(to.node.0),
        name: to.name,
        address: to.address.to_string(),
        tunnel: Some((&to.check).into()),
    };
    v1::NodeNetworkView {
        swarm: view.network.swarm,
        network: Some((&view.network).into()),
        in_use: view.in_use,
        vni: view.vni,
        mtu: view.mtu,
        containers: view.containers.into_iter().map(container).collect(),
        tunnels: view.tunnels.into_iter().map(tunnel).collect(),
    }
}

fn registry_auth(request: v1::PullImageRequest) -> Option<RegistryAuth> {
    let given = |text: &String| !text.is_empty();
    if given(&request.registry_token) {
        return Some(RegistryAuth::RegistryToken(request.registry_token));
    }
    if given(&request.identity_token) {
        return Some(RegistryAuth::IdentityToken(request.identity_token));
    }
    let username = request.username;
    let password = request.password;
    given(&username).then_some(RegistryAuth::Password { username, password })
}
