//! The route table type, and matching requests against it. The first matching route wins.

use std::sync::Arc;

use docker_api::{ApiRequest, ApiResult, Body, match_path};
use futures::future::BoxFuture;
use http::{Method, Request};
use manager::ClusterRequest;
use node::Node;
use types::Permission;

use crate::server::ApiServer;

/// Which node handles a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RouteScope {
    /// The node that receives it.
    Here,
    /// The node that receives it. The leader may send it too.
    Node,
    /// The node that has the container.
    Container,
    /// The node that is asked, together with the managers.
    Both,
    /// The manager that receives it, for any caller. Its handler may pass it on to the leader.
    Relay,
    /// The leader, or this manager from its own copy if there is none.
    Read,
    /// The leader only.
    Leader,
    /// The leader only, for a change.
    Write,
}

pub(crate) type Handler<S> =
    Box<dyn Fn(S, ApiRequest) -> BoxFuture<'static, ApiResult> + Send + Sync>;

/// A route's handlers: one for the receiving node, and one for the leader.
pub(crate) type Handlers = (Option<Handler<ApiServer>>, Option<Handler<ClusterRequest>>);

/// Functions that can be route handlers. `S` is their first argument, which decides where they run.
pub(crate) trait IntoHandlers<S> {
    fn into_handlers(self) -> Handlers;
}

impl<F, R> IntoHandlers<Arc<Node>> for F
where
    F: Fn(Arc<Node>, ApiRequest) -> R + Send + Sync + 'static,
    R: Future<Output = ApiResult> + Send + 'static,
{
    fn into_handlers(self) -> Handlers {
        let handler = move |server: ApiServer, request| -> BoxFuture<'static, ApiResult> {
            Box::pin(self(Arc::clone(server.node()), request))
        };
        (Some(Box::new(handler)), None)
    }
}

impl<F, R> IntoHandlers<ApiServer> for F
where
    F: Fn(ApiServer, ApiRequest) -> R + Send + Sync + 'static,
    R: Future<Output = ApiResult> + Send + 'static,
{
    fn into_handlers(self) -> Handlers {
        (Some(Box::new(move |server, request| Box::pin(self(server, request)))), None)
    }
}

impl<F, R> IntoHandlers<ClusterRequest> for F
where
    F: Fn(ClusterRequest, ApiRequest) -> R + Send + Sync + 'static,
    R: Future<Output = ApiResult> + Send + 'static,
{
    fn into_handlers(self) -> Handlers {
        (None, Some(Box::new(move |cluster, request| Box::pin(self(cluster, request)))))
    }
}

/// One function for the node, and one for the leader.
impl<S, F: IntoHandlers<S>, G: IntoHandlers<ClusterRequest>> IntoHandlers<(S, ClusterRequest)>
    for (F, G)
{
    fn into_handlers(self) -> Handlers {
        (self.0.into_handlers().0, self.1.into_handlers().1)
    }
}

pub(crate) struct Route {
    pub(crate) method: Method,
    pub(crate) pattern: &'static str,
    pub(crate) scope: RouteScope,
    pub(crate) permission: Permission,
    pub(crate) local: Option<Handler<ApiServer>>,
    pub(crate) leader: Option<Handler<ClusterRequest>>,
}

#[derive(Default)]
pub(crate) struct RouteTable {
    rows: Vec<Route>,
}

/// The route that matched a request, with its path parameter.
#[derive(Clone)]
pub(crate) struct RouteMatch<'a> {
    pub(crate) route: &'a Route,
    /// Text in the place of `{}`; empty without one.
    pub(crate) parameter: String,
}

impl RouteTable {
    /// Adds a route. `{}` marks the path parameter.
    #[must_use]
    pub(crate) fn on<S>(
        mut self,
        method: Method,
        pattern: &'static str,
        scope: RouteScope,
        permission: Permission,
        handlers: impl IntoHandlers<S>,
    ) -> Self {
        let (local, leader) = handlers.into_handlers();
        self.rows.push(Route { method, pattern, scope, permission, local, leader });
        self
    }

    /// Matches a path without its version prefix. `HEAD` matches `GET` routes.
    #[must_use]
    pub(crate) fn find(&self, method: &Method, path: &str) -> Option<RouteMatch<'_>> {
        let method = if method == Method::HEAD { &Method::GET } else { method };
        self.rows.iter().filter(|route| route.method == *method).find_map(|route| {
            let parameter = match_path(route.pattern, path)?;
            Some(RouteMatch { route, parameter })
        })
    }

    #[cfg(test)]
    pub(crate) fn rows(&self) -> &[Route] {
        &self.rows
    }
}

impl RouteMatch<'_> {
    /// `true` if the leader's part only reads the state, so that a follower can do it too.
    pub(crate) fn is_read(&self) -> bool {
        self.route.scope == RouteScope::Read
            || self.route.scope == RouteScope::Both && self.route.method == Method::GET
    }

    pub(crate) fn request(&self, request: Request<Body>) -> ApiRequest {
        ApiRequest::new(self.parameter.clone(), request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_may_contain_slashes_and_the_first_route_wins() {
        async fn none(_: Arc<Node>, _: ApiRequest) -> ApiResult {
            Ok(docker_api::empty())
        }
        let table = RouteTable::default()
            .on(Method::GET, "/images/json", RouteScope::Here, Permission::View, none)
            .on(Method::GET, "/images/{}/json", RouteScope::Here, Permission::View, none)
            .on(Method::DELETE, "/images/{}", RouteScope::Here, Permission::Admin, none);
        let found = |method: Method, path: &str| {
            table.find(&method, path).map(|found| (found.route.pattern, found.parameter))
        };
        let image = "reg.local:5000/a/b@sha256:1";
        assert_eq!(found(Method::GET, "/images/json"), Some(("/images/json", String::new())));
        let path = format!("/images/{image}/json");
        assert_eq!(found(Method::HEAD, &path), Some(("/images/{}/json", image.into())));
        assert_eq!(found(Method::DELETE, "/images/a%2Fb"), Some(("/images/{}", "a/b".into())));
        assert_eq!(found(Method::GET, "/images/"), None);
        assert_eq!(found(Method::GET, "/images//json"), None);
    }
}
