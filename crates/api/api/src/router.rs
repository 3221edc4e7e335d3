//! The route table type, and matching requests against it. The first matching route wins.

use std::sync::Arc;

use docker_api::{Answer, ApiRequest, Body, parameter};
use futures::future::BoxFuture;
use http::{Method, Request};
use manager::Turn;
use node::Node;
use types::Right;

use crate::server::Server;

/// Which node handles a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum At {
    /// The node that receives it.
    Here,
    /// The node that receives it. The leader may send it too.
    Node,
    /// The node that has the container.
    Container,
    /// The node that is asked, together with the managers.
    Both,
    /// The leader, or this manager from its own copy if there is none.
    Read,
    /// The leader only.
    Leader,
    /// The leader only, for a change.
    Write,
}

pub(crate) type Handler<S> = Box<dyn Fn(S, ApiRequest) -> BoxFuture<'static, Answer> + Send + Sync>;

/// A route's handlers: one for the receiving node, and one for the leader.
pub(crate) type Handlers = (Option<Handler<Server>>, Option<Handler<Turn>>);

/// Functions that can be route handlers. `S` is their first argument, which decides where they run.
pub(crate) trait IntoHandlers<S> {
    fn into_handlers(self) -> Handlers;
}

impl<F, R> IntoHandlers<Arc<Node>> for F
where
    F: Fn(Arc<Node>, ApiRequest) -> R + Send + Sync + 'static,
    R: Future<Output = Answer> + Send + 'static,
{
    fn into_handlers(self) -> Handlers {
        let handler = move |server: Server, request| -> BoxFuture<'static, Answer> {
            Box::pin(self(Arc::clone(server.node()), request))
        };
        (Some(Box::new(handler)), None)
    }
}

impl<F, R> IntoHandlers<Server> for F
where
    F: Fn(Server, ApiRequest) -> R + Send + Sync + 'static,
    R: Future<Output = Answer> + Send + 'static,
{
    fn into_handlers(self) -> Handlers {
        (Some(Box::new(move |server, request| Box::pin(self(server, request)))), None)
    }
}

impl<F, R> IntoHandlers<Turn> for F
where
    F: Fn(Turn, ApiRequest) -> R + Send + Sync + 'static,
    R: Future<Output = Answer> + Send + 'static,
{
    fn into_handlers(self) -> Handlers {
        (None, Some(Box::new(move |turn, request| Box::pin(self(turn, request)))))
    }
}

/// One function for the node, and one for the leader.
impl<S, F: IntoHandlers<S>, G: IntoHandlers<Turn>> IntoHandlers<(S, Turn)> for (F, G) {
    fn into_handlers(self) -> Handlers {
        (self.0.into_handlers().0, self.1.into_handlers().1)
    }
}

pub(crate) struct Row {
    pub(crate) method: Method,
    pub(crate) pattern: &'static str,
    pub(crate) at: At,
    pub(crate) right: Right,
    pub(crate) here: Option<Handler<Server>>,
    pub(crate) leader: Option<Handler<Turn>>,
}

#[derive(Default)]
pub(crate) struct Table {
    rows: Vec<Row>,
}

/// The route that matched a request, with its path parameter.
#[derive(Clone)]
pub(crate) struct Found<'a> {
    pub(crate) row: &'a Row,
    /// Text in the place of `{}`; empty without one.
    pub(crate) parameter: String,
}

impl Table {
    /// Adds a route. `{}` marks the path parameter.
    #[must_use]
    pub(crate) fn on<S>(
        mut self,
        method: Method,
        pattern: &'static str,
        at: At,
        right: Right,
        handlers: impl IntoHandlers<S>,
    ) -> Self {
        let (here, leader) = handlers.into_handlers();
        self.rows.push(Row { method, pattern, at, right, here, leader });
        self
    }

    /// Matches a path without its version prefix. `HEAD` matches `GET` routes.
    #[must_use]
    pub(crate) fn find(&self, method: &Method, path: &str) -> Option<Found<'_>> {
        let method = if method == Method::HEAD { &Method::GET } else { method };
        self.rows.iter().filter(|row| row.method == *method).find_map(|row| {
            let parameter = parameter(row.pattern, path)?;
            Some(Found { row, parameter })
        })
    }

    #[cfg(test)]
    pub(crate) fn rows(&self) -> &[Row] {
        &self.rows
    }
}

impl Found<'_> {
    /// `true` if the leader's part only reads the state, so that a follower can do it too.
    pub(crate) fn reads(&self) -> bool {
        self.row.at == At::Read || self.row.at == At::Both && self.row.method == Method::GET
    }

    pub(crate) fn request(&self, request: Request<Body>) -> ApiRequest {
        ApiRequest::new(self.parameter.clone(), request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_hold_slashes_and_the_first_row_answers() {
        async fn none(_: Arc<Node>, _: ApiRequest) -> Answer {
            Ok(docker_api::empty())
        }
        let table = Table::default()
            .on(Method::GET, "/images/json", At::Here, Right::View, none)
            .on(Method::GET, "/images/{}/json", At::Here, Right::View, none)
            .on(Method::DELETE, "/images/{}", At::Here, Right::Admin, none);
        let found = |method: Method, path: &str| {
            table.find(&method, path).map(|found| (found.row.pattern, found.parameter))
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
