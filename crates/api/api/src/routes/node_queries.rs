//! Queries that the leader sends to every node, for usage and volumes, and the nodes' handlers for
//! them.
//!
//! A node that doesn't respond in time is listed in the response, but doesn't fail the request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use docker_api::object::{FollowedVolume, NodeVolume, NodeVolumeTask, VolumesByNode};
use docker_api::{ApiRequest, ApiResult, Body, HttpConnection};
use futures::{Stream, StreamExt};
use http::{Request, StatusCode};
use interfaces::runtime_faults::{FaultStyle, OrFault};
use manager::api::find;
use manager::{ClusterApi, ClusterRequest};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout_at};
use types::{Fault, NodeId};
use usage::{ClusterReport, NodeReport, Span, UsageReport};

use crate::server::ApiServer;

/// A node has not responded to a query.
#[derive(Debug, thiserror::Error)]
#[error("{name}: {failure}")]
pub(crate) struct NodeQueryError {
    pub(crate) node: NodeId,
    name: String,
    pub(crate) failure: QueryFailure,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum QueryFailure {
    /// The node doesn't have the route.
    #[error("it runs an older release")]
    OlderRelease,
    #[error("timed out")]
    TimedOut,
    #[error(transparent)]
    Rejected(Fault),
    /// The connection failed, or the response is invalid.
    #[error(transparent)]
    Broken(#[from] anyhow::Error),
}

pub(crate) async fn node_usage(server: ApiServer, request: ApiRequest) -> ApiResult {
    let service = Some(request.query.get("service")).filter(|id| !id.is_empty());
    Ok(docker_api::json(&server.node().usage.report(span(&request)?, service)))
}

/// The sum of all services on all nodes, unless `service` or `node` names one.
pub(crate) async fn usage(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let usage = UsageReport::empty(span(&request)?, cluster.api.now());
    let service = match request.query.get("service") {
        "" => String::new(),
        name => find::service(&cluster.view, name)?.id.to_string(),
    };
    let path = format!("/shoal/node/usage?span={}&service={service}", request.query.get("span"));
    let mut answers = ask_nodes::<NodeReport>(&cluster, request.query.get("node"), path)?;
    let mut sum = ClusterReport { usage, ..ClusterReport::default() };
    while let Some(response) = answers.next().await {
        match response {
            Ok((node, report)) => {
                sum.usage.add(&report.usage);
                sum.hosts.insert(node.to_string(), report.host);
            }
            Err(reason) => sum.missing.push(reason.to_string()),
        }
    }
    sum.missing.sort();
    Ok(docker_api::json(&sum))
}

/// Without their options, which may hold the password of a file server.
pub(crate) async fn node_volumes(node: Arc<node::Node>, _: ApiRequest) -> ApiResult {
    let volumes = node.runtime.volumes().list().or_fault(FaultStyle::Node)?;
    Ok(docker_api::list(volumes.into_iter().map(move |volume| {
        let in_use = node.runtime.is_volume_used(&volume.name);
        let task = volume.task.filter(|_| volume.kept.is_none()).map(|task| NodeVolumeTask {
            is_slot_data: task.is_known_as_slot_data(),
            target: task.target.display().to_string(),
            service: task.service,
        });
        NodeVolume { name: volume.name, created: volume.created_at_ms, in_use, task }
    })))
}

pub(crate) async fn followed_volumes(node: Arc<node::Node>, _: ApiRequest) -> ApiResult {
    let shown =
        |volume: types::Volume| FollowedVolume { name: volume.name, services: volume.owners };
    Ok(docker_api::list(node.volumes.followed_volumes().into_iter().map(shown)))
}

pub(crate) async fn volumes(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let path = "/shoal/node/volumes".to_owned();
    let mut answers = ask_nodes::<Vec<NodeVolume>>(&cluster, request.query.get("node"), path)?;
    let mut nodes = BTreeMap::new();
    let mut missing = Vec::new();
    while let Some(response) = answers.next().await {
        match response {
            Ok((node, volumes)) => drop(nodes.insert(node.to_string(), volumes)),
            Err(reason) => missing.push(reason.to_string()),
        }
    }
    missing.sort();
    Ok(docker_api::json(&VolumesByNode { nodes, missing }))
}

fn span(request: &ApiRequest) -> Result<Span, Fault> {
    match request.query.get("span") {
        "" | "day" => Ok(Span::Day),
        "hour" => Ok(Span::Hour),
        other => Err(Fault::invalid("span", format!("`{other}` is not valid: use day or hour"))),
    }
}

/// Asks the node of that name, or all without one. An error names its node.
pub(crate) fn ask_nodes<T: DeserializeOwned>(
    cluster: &ClusterRequest,
    name: &str,
    path: String,
) -> Result<impl Stream<Item = Result<(NodeId, T), NodeQueryError>> + Unpin + use<T>, Fault> {
    ask_nodes_within::<T>(cluster, name, path, NODE_TIMEOUT)
}

/// Like [`ask_nodes`], for a query that makes the node wait for something else.
pub(crate) fn ask_nodes_within<T: DeserializeOwned>(
    cluster: &ClusterRequest,
    name: &str,
    path: String,
    node_timeout: Duration,
) -> Result<impl Stream<Item = Result<(NodeId, T), NodeQueryError>> + Unpin + use<T>, Fault> {
    ask_each_node::<T>(cluster, name, &|_| path.clone(), node_timeout)
}

/// Like [`ask_nodes_within`], with a different query for each node.
pub(crate) fn ask_each_node<T: DeserializeOwned>(
    cluster: &ClusterRequest,
    name: &str,
    path: &dyn Fn(NodeId) -> String,
    node_timeout: Duration,
) -> Result<impl Stream<Item = Result<(NodeId, T), NodeQueryError>> + Unpin + use<T>, Fault> {
    let nodes: Vec<NodeId> = match name {
        "" => cluster.view.nodes().map(|node| node.id).collect(),
        name => vec![find::node(&cluster.view, name)?.id],
    };
    let queries: Vec<_> = nodes.into_iter().map(|node| (node, path(node))).collect();

    let api = cluster.api.clone();
    let view = cluster.view.clone();
    let end = Instant::now() + TOTAL_TIMEOUT;
    let answers = futures::stream::iter(queries).map(move |(node, path)| {
        let api = api.clone();
        let name = view.node_name(node);
        async move {
            match timeout_at(end.min(Instant::now() + node_timeout), ask(&api, node, &path)).await {
                Ok(Ok(response)) => Ok((node, response)),
                Ok(Err(failure)) => Err(NodeQueryError { node, name, failure }),
                Err(_) => Err(NodeQueryError { node, name, failure: QueryFailure::TimedOut }),
            }
        }
    });
    Ok(answers.buffer_unordered(NODES_AT_ONCE))
}

pub(crate) async fn ask<T: DeserializeOwned>(
    api: &ClusterApi,
    node: NodeId,
    path: &str,
) -> Result<T, QueryFailure> {
    let exchange = async {
        let mut line =
            HttpConnection::open(api.call_node(node).await.map_err(anyhow::Error::msg)?).await?;
        let request = Request::get(path).body(Body::default())?;
        let (head, body) = line.send(request).await.map_err(|unsent| unsent.error)?.into_parts();
        anyhow::Ok((head.status, docker_api::read_body_limited(body, ANSWER_BYTES_MAX).await?))
    };
    let (status, body) = exchange.await?;
    parse_response(status, &body)
}

fn parse_response<T: DeserializeOwned>(status: StatusCode, body: &[u8]) -> Result<T, QueryFailure> {
    match status {
        StatusCode::NOT_FOUND => Err(QueryFailure::OlderRelease),
        _ if status.is_success() => Ok(serde_json::from_slice(body).map_err(anyhow::Error::new)?),
        _ => Err(QueryFailure::Rejected(docker_api::parse_error_response(status, body))),
    }
}

pub(crate) const NODES_AT_ONCE: usize = 32;
pub(crate) const NODE_TIMEOUT: Duration = Duration::from_secs(3);
const TOTAL_TIMEOUT: Duration = Duration::from_secs(15);
/// The most that a manager reads of one node's answer. It holds 30,000 volumes.
pub(crate) const ANSWER_BYTES_MAX: usize = 4 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_route_means_an_older_release() {
        let older = parse_response::<()>(StatusCode::NOT_FOUND, b"").unwrap_err();
        assert!(matches!(older, QueryFailure::OlderRelease));

        let imitation = parse_response::<()>(StatusCode::BAD_GATEWAY, older.to_string().as_bytes());
        assert!(matches!(imitation, Err(QueryFailure::Rejected(_))));
    }
}
