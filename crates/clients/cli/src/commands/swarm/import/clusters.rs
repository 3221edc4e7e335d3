//! Sends requests to Swarm, to Shoal, and through Shoal's leader to a node.
//!
//! Each request has its own connection to a local socket, so requests can run at the same time.

use docker_api::Body;
use http::{HeaderValue, Method, Response};
use serde::de::DeserializeOwned;
use serde_json::Value as Json;
use swarm_import::json::{id_of, items, name_of};
use swarm_import::{DOCKER_SOCKET, NodePair, NodeRequest, Side};
use types::labels;

use crate::client::{self, Daemon, Host, ListFilters};
use crate::error::CliError;
use crate::output::printable;

pub(super) struct Clusters {
    swarm: Daemon,
    shoal: Daemon,
}

impl Clusters {
    pub(super) async fn connect(daemon: &Daemon) -> Result<Self, CliError> {
        let wrong_host = |problem: &str| {
            CliError::failed(problem).hint("run this as root on a manager of both clusters")
        };
        let shoal = daemon.parallel().await;
        let shoal = shoal.ok_or_else(|| wrong_host("an import needs Shoal's local socket"))?;
        let swarm = client::connect(&Host::Unix(DOCKER_SOCKET.into())).await;
        let swarm = swarm
            .map_err(|_| wrong_host(&format!("cannot connect to Docker at {DOCKER_SOCKET}")))?;
        let clusters = Self { swarm, shoal };

        let own = clusters.get(Side::Shoal, "/swarm").await?;
        if id_of(&clusters.get(Side::Swarm, "/swarm").await?) == id_of(&own) {
            return Err(wrong_host(&format!("{DOCKER_SOCKET} leads to Shoal, not to Docker")));
        }
        Ok(clusters)
    }

    pub(super) async fn open(&self, side: Side) -> Result<Daemon, CliError> {
        match side {
            Side::Swarm => self.swarm.reconnect().await.map_err(|error| error.hint("start Docker")),
            Side::Shoal => self.shoal.reconnect().await,
        }
    }

    pub(super) async fn get(&self, side: Side, path: &str) -> Result<Json, CliError> {
        let mut daemon = self.open(side).await?;
        let response = daemon.send(client::request(Method::GET, path, Body::default())?).await;
        let response =
            response.and_then(reject_stale).map_err(|error| about(side.name(), error))?;
        client::read_json(response).await
    }

    pub(super) async fn list(&self, side: Side, path: &str) -> Result<Vec<Json>, CliError> {
        Ok(items(&self.get(side, path).await?).to_vec())
    }

    /// Looks an object up by its exact name. The API would also accept the prefix of an ID.
    pub(super) async fn find(
        &self,
        side: Side,
        kind: &str,
        name: &str,
    ) -> Result<Option<Json>, CliError> {
        let mut filters = ListFilters::default();
        filters.add("name", name);
        let objects = self.list(side, &filters.append_to(&format!("/{kind}s"))).await?;
        Ok(objects.into_iter().find(|object| name_of(object) == name))
    }

    pub(super) async fn require(
        &self,
        side: Side,
        kind: &str,
        name: &str,
    ) -> Result<Json, CliError> {
        let missing =
            || CliError::failed(format!("{} no longer has the {kind} {name}", side.name()));
        self.find(side, kind, name).await?.ok_or_else(missing)
    }

    /// `true` if the cluster has a stack or a service with this name.
    pub(super) async fn has(&self, side: Side, name: &str) -> Result<bool, CliError> {
        let is_named =
            |it: &Json| name_of(it) == name || it["Spec"]["Labels"][labels::STACK] == name;
        Ok(self.list(side, "/services").await?.iter().any(is_named))
    }

    /// Returns the tasks of a service. A service that has been removed has none.
    pub(super) async fn tasks(&self, side: Side, name: &str) -> Result<Vec<Json>, CliError> {
        let Some(service) = self.find(side, "service", name).await? else { return Ok(Vec::new()) };
        let mut filters = ListFilters::default();
        filters.add("service", id_of(&service));
        self.list(side, &filters.append_to("/tasks")).await
    }

    pub(super) async fn post(&self, side: Side, path: &str, body: &Json) -> Result<Json, CliError> {
        self.open(side).await?.post(path, body).await.map_err(|error| about(side.name(), error))
    }

    /// Replaces an object's spec, unless the object has changed since it was read.
    pub(super) async fn update(
        &self,
        side: Side,
        kind: &str,
        object: &Json,
        spec: &Json,
    ) -> Result<(), CliError> {
        let version = &object["Version"]["Index"];
        let path = format!("/{kind}s/{}/update?version={version}", id_of(object));
        self.post(side, &path, spec).await.map(drop)
    }

    pub(super) async fn remove(&self, side: Side, kind: &str, id: &str) -> Result<(), CliError> {
        let path = format!("/{kind}s/{id}");
        match self.open(side).await?.execute(Method::DELETE, &path).await {
            Err(error) if !error.is_not_found() => Err(about(side.name(), error)),
            _ => Ok(()),
        }
    }

    pub(super) async fn ask<T: DeserializeOwned>(
        &self,
        node: &NodePair,
        request: &NodeRequest,
        login: Option<&HeaderValue>,
    ) -> Result<T, CliError> {
        let path = format!("/shoal/nodes/{}/import", node.shoal);
        let response = self.open(Side::Shoal).await?.post_with_login(&path, request, login).await;
        response.and_then(typed).map_err(|error| about(&format!("node {}", node.hostname), error))
    }
}

pub(super) fn typed<T: DeserializeOwned>(response: Json) -> Result<T, CliError> {
    serde_json::from_value(response).map_err(|error| CliError::invalid_response(&error))
}

/// An outdated response could hide a running task, or a newer command that has taken over.
fn reject_stale(response: Response<Body>) -> Result<Response<Body>, CliError> {
    if client::is_stale(response.headers()) {
        return Err(CliError::failed("no leader is reachable").hint("check `shoal status`"));
    }
    Ok(response)
}

/// Says which cluster or node an error comes from.
fn about(source: &str, mut error: CliError) -> CliError {
    error.message = printable(&format!("{source}: {}", error.message));
    error.hint = printable(&error.hint);
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_that_no_leader_has_confirmed_is_rejected() {
        let stale = Response::builder().header("shoal-leader", "none").body(Body::default());
        assert!(reject_stale(stale.unwrap()).is_err());
        assert!(reject_stale(Response::new(Body::default())).is_ok());
    }
}
