//! The path of every request: identify the caller, authorize it, route it, and log it if it is a
//! write.
//!
//! This covers clients, requests that followers forward, and the leader's requests about this
//! node's containers. Nothing is answered before authorization.

use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};

use access::Object;
use base::IdSource;
use bytes::Bytes;
use docker_api::{
    Answer, ApiRequest, Body, Origin, fault_of, for_cluster, refused, without_version,
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use manager::{ClusterApi, not_leader};
use membership::Standing;
use node::Node;
use tracing::Instrument as _;
use types::{Caller, ErrorCode, Fault, NodeId, Right};

use crate::router::{At, Found, Table};
use crate::routes::node::builds::Builds;
use crate::routes::{exec, for_services, table};
use crate::{caller, cluster, first_release};

/// Header of an answer to another node: the object of the request, for that node's log.
const OBJECT: HeaderName = HeaderName::from_static("shoal-object");

/// This node's API server. Clones share their state.
#[derive(Clone)]
pub struct Server(Arc<Shared>);

struct Shared {
    node: Arc<Node>,
    builds: Builds,
    table: Table,
    /// Managers may enter containers of this node.
    remote_exec: bool,
    numbers: Mutex<IdSource>,
}

/// Where a request came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum From {
    /// A client of this node.
    Client,
    /// A manager that does not lead.
    Follower(NodeId),
    /// The leader, about a container.
    Leader,
}

impl Server {
    #[must_use]
    pub fn new(node: Arc<Node>, builder: builder::Builder, remote_exec: bool) -> Self {
        let numbers = Mutex::new(node.ids.fork());
        Self(Arc::new(Shared {
            node,
            builds: Builds::new(builder),
            table: table(),
            remote_exec,
            numbers,
        }))
    }

    pub(crate) fn node(&self) -> &Arc<Node> {
        &self.0.node
    }

    pub(crate) fn builds(&self) -> &Builds {
        &self.0.builds
    }

    pub(crate) fn downgrade(&self) -> WeakServer {
        WeakServer(Arc::downgrade(&self.0))
    }

    /// The managers, when this node is one of them.
    pub(crate) async fn cluster(&self) -> Result<ClusterApi, Fault> {
        cluster_of(self.node()).await
    }

    /// Handles a client's request.
    pub(crate) async fn answer(
        &self,
        caller: Arc<Caller>,
        mut request: Request<Body>,
    ) -> Response<Body> {
        let number = self.number();
        caller::mark(&mut request, &caller, &number);
        let span = tracing::info_span!("request", id = number);
        self.answer_as(&caller, From::Client, request).instrument(span).await
    }

    /// Handles a request that a follower has forwarded. Only a leader accepts these.
    pub(crate) async fn answer_follower(
        &self,
        manager: NodeId,
        mut request: Request<Body>,
    ) -> Response<Body> {
        let (caller, number) = caller::marked(&mut request, Some(manager));
        let span = tracing::info_span!("request", id = number, %manager);
        self.answer_as(&caller, From::Follower(manager), request).instrument(span).await
    }

    /// Handles the leader's request about a container on this node.
    pub(crate) async fn answer_leader(&self, mut request: Request<Body>) -> Response<Body> {
        let (caller, number) = caller::marked(&mut request, None);
        let span = tracing::info_span!("request", id = number);
        self.answer_as(&caller, From::Leader, request).instrument(span).await
    }

    /// The last digits of a new ID, which is enough to find a request in a day's log.
    fn number(&self) -> String {
        let mut numbers = self.0.numbers.lock().unwrap_or_else(PoisonError::into_inner);
        let id = numbers.mint().to_string();
        id[id.len() - NUMBER_CHARS..].to_owned()
    }

    async fn answer_as(
        &self,
        caller: &Caller,
        from: From,
        mut request: Request<Body>,
    ) -> Response<Body> {
        if docker_api::is_grpc(&request) {
            let forwarded = matches!(from, From::Follower(_));
            return first_release::answer(self, caller, forwarded, request).await;
        }
        let method = request.method().clone();
        let object = ObjectName::default();
        request.extensions_mut().insert(object.clone());
        let answered = match without_version(request.uri().path()).map(str::to_owned) {
            Ok(path) => {
                let found = self.0.table.find(&method, &path);
                let line = found.as_ref().and_then(|found| Line::of(caller, found));
                let answered = match from {
                    From::Client => self.answer_client(caller, &path, found, request).await,
                    From::Follower(_) => self.answer_here(caller, found, request).await,
                    From::Leader => self.answer_container(found, request).await,
                };
                if let Some(line) = line {
                    line.log(&object, &answered);
                }
                answered
            }
            Err(fault) => Err(fault),
        };
        let origin = if matches!(from, From::Follower(_)) { Origin::Cluster } else { Origin::Node };
        let mut response = answered.unwrap_or_else(|fault| refused(&fault, origin));
        let headers = response.headers_mut();
        headers.remove(OBJECT);
        match from {
            From::Client => add_headers(headers),
            From::Follower(_) | From::Leader => headers.extend(object.header()),
        }
        response
    }

    async fn answer_client(
        &self,
        caller: &Caller,
        path: &str,
        found: Option<Found<'_>>,
        request: Request<Body>,
    ) -> Answer {
        let Some(found) = found else { return self.absent(path, request.method()).await };
        access::decide(caller, found.row.right, object_of(&found))?;
        let cluster = match found.row.at {
            At::Here | At::Node | At::Both => None,
            At::Container => self.elsewhere(path, &found.parameter).await,
            At::Read | At::Leader | At::Write => Some(self.cluster().await?),
        };
        if let Some(cluster) = cluster {
            let changes_service =
                request.method() == Method::POST && found.row.pattern.starts_with("/services");
            let answer = cluster::answer(&cluster, &found, for_cluster(request)).await;
            return match changes_service && answer.status() == StatusCode::NOT_FOUND {
                true => self.explained(answer).await,
                false => Ok(answer),
            };
        }
        let Some(handler) = &found.row.here else { return Err(not_found()) };
        handler(self.clone(), found.request(request)).await
    }

    /// The managers, if this node is one of them and does not have the container.
    async fn elsewhere(&self, path: &str, name: &str) -> Option<ClusterApi> {
        let cluster = self.cluster().await.ok()?;
        let is_service = |name: &str| cluster.snapshot().service_by_name(name).is_some();
        let is_here = exec::is_here(self.node(), path, name, is_service);
        (!is_here).then_some(cluster)
    }

    /// The leader's part of a request that a manager has forwarded.
    async fn answer_here(
        &self,
        caller: &Caller,
        found: Option<Found<'_>>,
        request: Request<Body>,
    ) -> Answer {
        let found = found.filter(|found| found.row.leader.is_some()).ok_or_else(not_found)?;
        access::decide(caller, found.row.right, object_of(&found))?;
        let cluster = self.cluster().await?;
        if !cluster.is_led_here() {
            return Err(not_leader(cluster.leader().address().as_deref()));
        }
        cluster::answer_here(&cluster, &found, request, None).await
    }

    async fn answer_container(&self, found: Option<Found<'_>>, request: Request<Body>) -> Answer {
        let found = found.filter(|found| matches!(found.row.at, At::Container | At::Node));
        let found = found.ok_or_else(not_found)?;
        let reads = request.method() == Method::GET && found.row.right <= Right::View;
        if !reads && !self.0.remote_exec {
            let name = &self.node().options.hostname;
            let message = format!("node {name} does not let others into its containers");
            return Err(Fault::new(ErrorCode::PermissionDenied, message)
                .hint("remote_exec = true in its configuration allows it"));
        }
        let Some(handler) = &found.row.here else { return Err(not_found()) };
        handler(self.clone(), found.request(request)).await
    }

    /// The response for a path that has no route.
    async fn absent(&self, path: &str, method: &Method) -> Answer {
        if IN_CLUSTER.iter().any(|root| is_below(path, root)) {
            self.cluster().await?;
        }
        if ABSENT.iter().any(|root| is_below(path, root)) {
            let message = format!("{method} {path} is not supported by this version of Shoal");
            return Err(Fault::new(ErrorCode::Unimplemented, message));
        }
        Err(not_found())
    }

    /// Improves an error where this node knows more than the managers.
    async fn explained(&self, answer: Response<Body>) -> Answer {
        let (head, body) = answer.into_parts();
        let bytes = docker_api::whole_up_to(body, crate::routes::survey::ANSWER_BYTES_MAX).await?;
        let fault = for_services(self.node(), fault_of(head.status, &bytes));
        Ok(refused(&fault, Origin::Cluster))
    }

    /// Asks the managers for their part of a request that this node answers. `other` are that
    /// request's headers.
    pub(crate) async fn ask(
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
        caller::mark_as(&mut request, other);
        caller::marked(&mut request, None);
        let path = request.uri().path().to_owned();
        let found = self.0.table.find(request.method(), &path).ok_or_else(not_found)?;
        Ok(cluster::answer(cluster, &found, request).await)
    }

    /// Like [`Self::ask`], but reads the whole response and returns its headers too.
    pub(crate) async fn ask_whole(
        &self,
        cluster: &ClusterApi,
        question: (Method, &str),
        other: &HeaderMap,
    ) -> Result<(Bytes, HeaderMap), Fault> {
        let answer = self.ask(cluster, question, Body::default(), other).await?;
        let (head, body) = answer.into_parts();
        let bytes = docker_api::whole(body).await?;
        match head.status.is_success() {
            true => Ok((bytes, head.headers)),
            false => Err(fault_of(head.status, &bytes)),
        }
    }
}

/// A weak reference to the [`Server`].
#[derive(Clone)]
pub(crate) struct WeakServer(Weak<Shared>);

impl WeakServer {
    pub(crate) fn upgrade(&self) -> Option<Server> {
        self.0.upgrade().map(Server)
    }
}

/// The managers, when `node` is one of them.
pub(crate) async fn cluster_of(node: &Node) -> Result<ClusterApi, Fault> {
    match node.status.standing().await {
        Standing::Manager(cluster) => Ok(*cluster),
        other => Err(other.fault()),
    }
}

/// The log line for a write.
struct Line {
    caller: String,
    via: &'static str,
    call: String,
    object: String,
}

impl Line {
    /// Returns `None` for a read.
    fn of(caller: &Caller, found: &Found<'_>) -> Option<Self> {
        let row = found.row;
        // A terminal is resized with every move of its window's edge.
        let writes = row.method != Method::GET
            && row.right > Right::View
            && !row.pattern.ends_with("/resize");
        writes.then(|| Self {
            caller: caller.name.clone(),
            via: caller.via.name(),
            call: format!("{} {}", row.method, row.pattern),
            object: found.parameter.clone(),
        })
    }

    /// `name` is what this node's handler called the object. Without it, another node's name is
    /// used.
    fn log(self, name: &ObjectName, answered: &Answer) {
        let Self { caller, via, call, object } = self;
        if let Some(told) = answered.as_ref().ok().and_then(|answer| answer.headers().get(OBJECT)) {
            name.set(&String::from_utf8_lossy(told.as_bytes()));
        }
        let object = name.0.get().unwrap_or(&object);
        match answered {
            Ok(response) => {
                let result = response.status().as_u16();
                tracing::info!(caller, via, call, object, result, "write");
            }
            Err(fault) => {
                let result = fault.to_string();
                tracing::info!(caller, via, call, object, result, "write refused");
            }
        }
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
        let value = HeaderValue::try_from(self.0.get()?.as_str()).ok()?;
        Some((OBJECT, value))
    }
}

/// Names the object of a request whose path doesn't, before anything can reject it.
pub(crate) fn about(request: &ApiRequest, object: &str) {
    if let Some(name) = request.extensions().get::<ObjectName>() {
        name.set(object);
    }
}

fn object_of<'a>(found: &'a Found<'_>) -> Object<'a> {
    match found.parameter.as_str() {
        "" => Object::None,
        name => Object::One { name, stack: None },
    }
}

fn not_found() -> Fault {
    Fault::new(ErrorCode::NotFound, "page not found")
}

fn is_below(path: &str, root: &str) -> bool {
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
const NUMBER_CHARS: usize = 10;

/// Path prefixes that only managers serve.
const IN_CLUSTER: &[&str] =
    &["/swarm", "/nodes", "/services", "/tasks", "/secrets", "/configs", "/shoal"];

/// Path prefixes of Docker's API that this version doesn't fully support.
const ABSENT: &[&str] =
    &["/build", "/configs", "/containers", "/exec", "/images", "/plugins", "/secrets"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_below_a_root_or_beside_it() {
        assert!(is_below("/volumes", "/volumes") && is_below("/volumes/a", "/volumes"));
        assert!(!is_below("/volumesx", "/volumes"));
    }
}
