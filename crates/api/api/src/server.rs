//! The path of every request: identify the caller, authorize it, route it, and log it if it is a
//! write.
//!
//! This covers clients, requests that followers forward, and the leader's requests about this
//! node's containers. Nothing is answered before authorization.

use std::sync::{Arc, OnceLock, Weak};

use base::IdGenerator;
use bytes::Bytes;
use docker_api::dashboard::DashboardHandler;
use docker_api::{
    ApiRequest, ApiResult, Body, ErrorOrigin, downgrade_for_managers, error_response,
    parse_error_response, strip_version,
};
use host_maintenance::{HostMaintenance, HostOptions};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use manager::ClusterApi;
use membership::MembershipStatus;
use node::Node;
use parking_lot::Mutex;
use tracing::Instrument as _;
use types::{Caller, ErrorCode, Fault, NodeId, Permission};

use crate::audit::{AuditBudgets, Call};
use crate::router::{RouteMatch, RouteScope, RouteTable};
use crate::routes::node::builds::Builds;
use crate::routes::{exec, explain_local_network, table};
use crate::{caller, forward, token_access};

/// Header of an answer to another node: the object of the request, for that node's log.
const OBJECT: HeaderName = HeaderName::from_static("shoal-object");

/// This node's API server. Clones share their state.
#[derive(Clone)]
pub struct ApiServer(Arc<Shared>);

struct Shared {
    node: Arc<Node>,
    builds: Builds,
    volume_importer: docker_import::VolumeImporter,
    host_maintenance: HostMaintenance,
    table: RouteTable,
    /// Managers may enter containers of this node.
    remote_exec: bool,
    numbers: Mutex<IdGenerator>,
    audit_budgets: AuditBudgets,
    /// This is weak, because the dashboard's sessions refer to the server.
    dashboard: OnceLock<Weak<DashboardHandler>>,
}

/// What the managers may do on this node.
#[derive(Clone, Copy, Debug)]
pub struct RemoteAccess {
    /// Enter its containers.
    pub exec: bool,
    /// Upgrade Shoal, and reboot the host.
    pub maintenance: bool,
}

/// Where a request came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestSource {
    /// A client of this node.
    Client,
    /// A manager that does not lead.
    Follower(NodeId),
    /// The leader, about a container.
    Leader,
}

impl ApiServer {
    #[must_use]
    pub fn new(node: Arc<Node>, builder: builder::Builder, remote: RemoteAccess) -> Self {
        let host_maintenance = HostMaintenance::new(HostOptions {
            dir: node.options.data_dir.join("maintenance"),
            is_enabled: remote.maintenance,
            build: format!("{}-{}", env!("CARGO_PKG_VERSION"), node.options.commit),
            boot_id: node.runtime.boot_id().to_owned(),
            daemon_id: node.ids.generate().to_string(),
        });

        let numbers = Mutex::new(node.ids.fork());
        Self(Arc::new(Shared {
            volume_importer: docker_import::VolumeImporter::new(node.runtime.clone()),
            node,
            builds: Builds::new(builder),
            table: table(),
            host_maintenance,
            remote_exec: remote.exec,
            numbers,
            audit_budgets: AuditBudgets::default(),
            dashboard: OnceLock::new(),
        }))
    }

    /// `true` while a rolling upgrade is replacing this daemon.
    pub async fn is_upgrading(&self) -> bool {
        self.0.host_maintenance.is_upgrading().await
    }

    pub(crate) fn node(&self) -> &Arc<Node> {
        &self.0.node
    }

    pub(crate) fn audit_budgets(&self) -> &AuditBudgets {
        &self.0.audit_budgets
    }

    pub(crate) fn builds(&self) -> &Builds {
        &self.0.builds
    }

    pub(crate) fn volume_importer(&self) -> &docker_import::VolumeImporter {
        &self.0.volume_importer
    }

    pub(crate) fn host_maintenance(&self) -> &HostMaintenance {
        &self.0.host_maintenance
    }

    pub(crate) fn set_dashboard(&self, handler: &Arc<DashboardHandler>) {
        self.0.dashboard.get_or_init(|| Arc::downgrade(handler));
    }

    pub(crate) fn dashboard(&self) -> Option<Arc<DashboardHandler>> {
        self.0.dashboard.get()?.upgrade()
    }

    pub(crate) fn downgrade(&self) -> WeakServer {
        WeakServer(Arc::downgrade(&self.0))
    }

    /// The managers, when this node is one of them.
    pub(crate) async fn cluster(&self) -> Result<ClusterApi, Fault> {
        cluster_of(self.node()).await
    }

    /// Handles a client's request.
    pub(crate) async fn handle(
        &self,
        caller: Arc<Caller>,
        mut request: Request<Body>,
    ) -> Response<Body> {
        let number = self.new_request_id();
        caller::set_caller(&mut request, &caller, &number);
        let span = tracing::info_span!("request", id = number);
        self.handle_as(&caller, RequestSource::Client, request).instrument(span).await
    }

    /// Handles a request that a follower has forwarded. Only a leader accepts these.
    pub(crate) async fn handle_forwarded(
        &self,
        manager: NodeId,
        mut request: Request<Body>,
    ) -> Response<Body> {
        let (caller, number) = caller::read_forwarded_caller(&mut request, Some(manager));
        let span = tracing::info_span!("request", id = number, %manager);
        self.handle_as(&caller, RequestSource::Follower(manager), request).instrument(span).await
    }

    /// Handles the leader's request about a container on this node.
    pub(crate) async fn handle_from_leader(&self, mut request: Request<Body>) -> Response<Body> {
        let (caller, number) = caller::read_forwarded_caller(&mut request, None);
        let span = tracing::info_span!("request", id = number);
        self.handle_as(&caller, RequestSource::Leader, request).instrument(span).await
    }

    /// The last digits of a new ID, which is enough to find a request in a day's log.
    fn new_request_id(&self) -> String {
        let mut numbers = self.0.numbers.lock();
        let id = numbers.generate().to_string();
        id[id.len() - REQUEST_ID_CHARS..].to_owned()
    }

    async fn handle_as(
        &self,
        caller: &Caller,
        from: RequestSource,
        mut request: Request<Body>,
    ) -> Response<Body> {
        let method = request.method().clone();
        let shows_only_message =
            matches!(from, RequestSource::Client) && docker_api::is_docker_cli(request.headers());
        let object = ObjectName::default();
        request.extensions_mut().insert(object.clone());
        // Backups and promotions run on the leader, and need more of it than the cluster's state.
        request.extensions_mut().insert(Arc::clone(&self.node().membership));
        let responded = match strip_version(request.uri().path()).map(str::to_owned) {
            Ok(path) => {
                let found = self.0.table.find(&method, &path);
                let call =
                    found.as_ref().map(|it| Call::new(self, caller, from, it, request.headers()));
                let handling = async {
                    supervision::faults::point(&path);
                    match from {
                        RequestSource::Client => {
                            self.route_client_request(caller, &path, found, request).await
                        }
                        RequestSource::Follower(_) => {
                            self.handle_leader_part(caller, found, request).await
                        }
                        RequestSource::Leader => {
                            self.handle_container_request(found, request).await
                        }
                    }
                };
                let responded = supervision::catch_future(handling).await.unwrap_or_else(|panic| {
                    tracing::error!(path, %panic, "a request failed");
                    Err(Fault::new(ErrorCode::Internal, panic.summary()))
                });
                if let Some(reported) =
                    responded.as_ref().ok().and_then(|it| it.headers().get(OBJECT))
                {
                    object.set(&String::from_utf8_lossy(reported.as_bytes()));
                }
                match call {
                    Some(call) => call.conclude(object.0.get(), responded).await,
                    None => responded,
                }
            }
            Err(fault) => Err(fault),
        };
        let origin = if matches!(from, RequestSource::Follower(_)) {
            ErrorOrigin::Cluster
        } else {
            ErrorOrigin::Node
        };
        let is_redirection = responded.as_ref().is_err_and(forward::is_redirection);
        let mut response = responded.unwrap_or_else(|fault| error_response(&fault, origin));
        let headers = response.headers_mut();
        if is_redirection {
            headers.insert(forward::NOT_LEADER_HEADER, HeaderValue::from_static("true"));
        }
        headers.remove(OBJECT);
        match from {
            RequestSource::Client => add_headers(headers),
            RequestSource::Follower(_) | RequestSource::Leader => headers.extend(object.header()),
        }
        if shows_only_message { docker_api::with_hint_in_message(response).await } else { response }
    }

    async fn route_client_request(
        &self,
        caller: &Caller,
        path: &str,
        found: Option<RouteMatch<'_>>,
        request: Request<Body>,
    ) -> ApiResult {
        let Some(found) = found else { return self.no_route(path, request.method()).await };
        token_access::check_route(caller, found.route)?;
        let cluster = match found.route.scope {
            // Only the managers know which stack a network or a container belongs to.
            RouteScope::Both | RouteScope::Container if !caller.is_admin() => {
                Some(self.cluster().await?)
            }
            RouteScope::Here | RouteScope::Node | RouteScope::Both | RouteScope::Relay => None,
            RouteScope::Container => self.cluster_for_container(path, &found.parameter).await,
            RouteScope::Read | RouteScope::Leader | RouteScope::Write => {
                Some(self.cluster().await?)
            }
        };
        if let Some(cluster) = cluster {
            let changes_service =
                request.method() == Method::POST && found.route.pattern.starts_with("/services");
            let response = forward::handle(&cluster, &found, downgrade_for_managers(request)).await;
            return match changes_service && response.status() == StatusCode::NOT_FOUND {
                true => self.improve_error(response).await,
                false => Ok(response),
            };
        }
        let Some(handler) = &found.route.local else { return Err(not_found()) };
        handler(self.clone(), found.request(request)).await
    }

    /// The managers, if this node is one of them and does not have the container.
    async fn cluster_for_container(&self, path: &str, name: &str) -> Option<ClusterApi> {
        let cluster = self.cluster().await.ok()?;
        let is_service = |name: &str| cluster.snapshot().service_by_name(name).is_some();
        let is_here = exec::is_local(self.node(), path, name, is_service);
        (!is_here).then_some(cluster)
    }

    /// The leader's part of a request that a manager has forwarded.
    async fn handle_leader_part(
        &self,
        caller: &Caller,
        found: Option<RouteMatch<'_>>,
        request: Request<Body>,
    ) -> ApiResult {
        let found = found.filter(|found| found.route.leader.is_some()).ok_or_else(not_found)?;
        token_access::check_route(caller, found.route)?;
        let cluster = self.cluster().await?;
        if !cluster.is_elected() {
            return Err(cluster.leader().redirection().await);
        }
        forward::handle_locally(&cluster, &found, request).await
    }

    async fn handle_container_request(
        &self,
        found: Option<RouteMatch<'_>>,
        request: Request<Body>,
    ) -> ApiResult {
        let found = found
            .filter(|found| matches!(found.route.scope, RouteScope::Container | RouteScope::Node));
        let found = found.ok_or_else(not_found)?;
        let reads = request.method() == Method::GET && found.route.permission <= Permission::View;
        let is_maintenance = found.route.pattern == crate::routes::cluster::maintenance::NODE_PATH;
        if !reads && !is_maintenance && !self.0.remote_exec {
            let name = &self.node().options.hostname;
            let message = format!("node {name} does not allow remote access to its containers");
            return Err(Fault::new(ErrorCode::PermissionDenied, message)
                .hint("to allow it, set remote_exec = true in that node's configuration"));
        }
        let Some(handler) = &found.route.local else { return Err(not_found()) };
        handler(self.clone(), found.request(request)).await
    }

    /// The response for a path that has no route.
    async fn no_route(&self, path: &str, method: &Method) -> ApiResult {
        if CLUSTER_ROOTS.iter().any(|root| is_below(path, root)) {
            self.cluster().await?;
        }
        if UNSUPPORTED_ROOTS.iter().any(|root| is_below(path, root)) {
            let message = format!("{method} {path} is not supported by this version of Shoal");
            return Err(Fault::new(ErrorCode::Unimplemented, message));
        }
        Err(not_found())
    }

    /// Improves an error where this node knows more than the managers.
    async fn improve_error(&self, response: Response<Body>) -> ApiResult {
        let (head, body) = response.into_parts();
        let bytes =
            docker_api::read_body_limited(body, crate::routes::node_queries::ANSWER_BYTES_MAX)
                .await?;
        let fault = explain_local_network(self.node(), parse_error_response(head.status, &bytes));
        Ok(error_response(&fault, ErrorOrigin::Cluster))
    }

    /// Asks the managers for their part of a request that this node answers. `other` are that
    /// request's headers.
    pub(crate) async fn ask_cluster(
        &self,
        cluster: &ClusterApi,
        (method, path): (Method, &str),
        body: Body,
        other: &HeaderMap,
    ) -> Result<Response<Body>, Fault> {
        let request = Request::builder().method(method).uri(path);
        let request = request.header(http::header::CONTENT_TYPE, "application/json").body(body);
        let mut request =
            request.map_err(|error| Fault::new(ErrorCode::Internal, error.to_string()))?;

        // Without the deploy's ID, a stack's new network would count as a manual change.
        if let Some(deploy) = other.get(docker_api::object::DEPLOY_HEADER) {
            request.headers_mut().insert(docker_api::object::DEPLOY_HEADER, deploy.clone());
        }

        caller::inherit_caller(&mut request, other);
        caller::read_forwarded_caller(&mut request, None);
        let path = request.uri().path().to_owned();
        let found = self.0.table.find(request.method(), &path).ok_or_else(not_found)?;
        Ok(forward::handle(cluster, &found, request).await)
    }

    /// Like [`Self::ask_cluster`], but reads the whole response and returns its headers too.
    pub(crate) async fn ask_cluster_buffered(
        &self,
        cluster: &ClusterApi,
        question: (Method, &str),
        other: &HeaderMap,
    ) -> Result<(Bytes, HeaderMap), Fault> {
        let response = self.ask_cluster(cluster, question, Body::default(), other).await?;
        let (head, body) = response.into_parts();
        let bytes = docker_api::read_body(body).await?;
        match head.status.is_success() {
            true => Ok((bytes, head.headers)),
            false => Err(parse_error_response(head.status, &bytes)),
        }
    }
}

/// A weak reference to the [`ApiServer`].
#[derive(Clone)]
pub(crate) struct WeakServer(Weak<Shared>);

impl WeakServer {
    pub(crate) fn upgrade(&self) -> Option<ApiServer> {
        self.0.upgrade().map(ApiServer)
    }
}

/// The managers, when `node` is one of them.
pub(crate) async fn cluster_of(node: &Node) -> Result<ClusterApi, Fault> {
    match node.status.get().await {
        MembershipStatus::Manager(cluster) => Ok(*cluster),
        MembershipStatus::None => {
            let fault = MembershipStatus::None.not_a_manager();
            let dir = membership::SwarmDir::new(&node.options.data_dir);
            Err(dir.advice_for_unused_log().into_iter().fold(fault, Fault::hint))
        }
        other => Err(other.not_a_manager()),
    }
}

/// Name of a request's object, for the log. Clones share it.
#[derive(Clone, Debug, Default)]
struct ObjectName(Arc<OnceLock<String>>);

impl ObjectName {
    fn set(&self, name: &str) {
        if !name.is_empty() {
            // The first one counts.
            let _ = self.0.set(name.to_owned());
        }
    }

    fn header(&self) -> Option<(HeaderName, HeaderValue)> {
        let value = HeaderValue::from_bytes(self.0.get()?.as_bytes()).ok()?;
        Some((OBJECT, value))
    }
}

/// Names the object of a request whose path doesn't, before anything can reject it.
pub(crate) fn set_object_name(request: &ApiRequest, object: &str) {
    if let Some(name) = request.extensions().get::<ObjectName>() {
        name.set(object);
    }
}

fn not_found() -> Fault {
    Fault::new(ErrorCode::NotFound, "page not found")
}

pub(crate) fn is_below(path: &str, root: &str) -> bool {
    path.strip_prefix(root).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

fn add_headers(headers: &mut HeaderMap) {
    let (major, minor) = docker_api::API_VERSION;
    let version = HeaderValue::try_from(format!("{major}.{minor}"));
    headers.extend(version.ok().map(|version| (HeaderName::from_static("api-version"), version)));
    headers.insert("docker-experimental", HeaderValue::from_static("false"));
    headers.insert("ostype", HeaderValue::from_static("linux"));
    headers.insert(http::header::SERVER, HeaderValue::from_static(SERVER));
}

const SERVER: &str = concat!("Shoal/", env!("CARGO_PKG_VERSION"), " (linux)");
const REQUEST_ID_CHARS: usize = 10;

/// Path prefixes that only managers serve.
const CLUSTER_ROOTS: &[&str] =
    &["/swarm", "/nodes", "/services", "/tasks", "/secrets", "/configs", "/shoal"];

/// Path prefixes of Docker's API that this version doesn't fully support.
const UNSUPPORTED_ROOTS: &[&str] =
    &["/build", "/configs", "/containers", "/exec", "/images", "/secrets"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_below_a_root_or_beside_it() {
        assert!(is_below("/volumes", "/volumes") && is_below("/volumes/a", "/volumes"));
        assert!(!is_below("/volumesx", "/volumes"));
    }
}
