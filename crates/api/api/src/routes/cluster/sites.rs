//! The paths between sites, and the check that the managers can reach a node that is promoted.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use docker_api::{ApiRequest, ApiResult};
use futures::StreamExt as _;
use manager::ClusterRequest;

use types::site::PeerPath;
use types::{ErrorCode, Fault, Node};

use crate::routes::node_queries::{QueryFailure, ask_nodes, ask_nodes_within};

/// Before it responds, the node makes two calls to the leader, and each can take two seconds.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) async fn node_paths(node: Arc<node::Node>, _: ApiRequest) -> ApiResult {
    Ok(docker_api::json(&node.network.far_paths().await))
}

/// Asks one node for its paths.
pub(crate) async fn paths(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let mut responses =
        ask_nodes::<Vec<PeerPath>>(&cluster, &request.parameter, "/shoal/node/paths".to_owned())?;
    let response = responses.next().await.transpose();
    let response =
        response.map_err(|reason| Fault::new(ErrorCode::Unavailable, reason.to_string()))?;
    Ok(docker_api::json(&response.map(|(_, paths)| paths).unwrap_or_default()))
}

pub(crate) async fn open_trial_port(node: Arc<node::Node>, request: ApiRequest) -> ApiResult {
    let secret: base::Id =
        request.parameter.parse().map_err(|_| Fault::invalid("secret", "is not an ID"))?;
    let address = node.membership.open_trial_port(secret.as_u128()).await;
    let address =
        address.map_err(|error| Fault::new(ErrorCode::Unavailable, format!("{error:#}")))?;
    Ok(docker_api::json(&address))
}

/// Checks a connected node. One that runs an older release can't be asked, and passes.
pub(crate) async fn check_promotion(cluster: &ClusterRequest, node: &Node) -> Result<(), Fault> {
    if node.manager.is_some() {
        return Ok(());
    }
    let secret = cluster.api.new_id();
    let path = format!("/shoal/node/trial-port/{secret}");
    let mut responses =
        ask_nodes_within::<Option<SocketAddr>>(cluster, &node.id.to_string(), path, TRIAL_TIMEOUT)?;
    let address = match responses.next().await {
        Some(Ok((_, Some(address)))) => address,
        Some(Err(reason)) if !matches!(reason.failure, QueryFailure::OlderRelease) => {
            let fault =
                Fault::new(ErrorCode::FailedPrecondition, format!("cannot promote {reason}"));
            return Err(fault.hint("managers must reach each other at their advertised addresses"));
        }
        _ => return Ok(()),
    };
    manager::check_reachable(node.hostname(), address, secret.as_u128()).await
}

/// Returns a warning if a node whose site has just changed can't know about that yet.
pub(crate) async fn pending_site_warning(cluster: &ClusterRequest, node: &Node) -> Option<String> {
    let path = "/shoal/node/paths".to_owned();
    let mut responses = ask_nodes::<Vec<PeerPath>>(cluster, &node.id.to_string(), path).ok()?;
    let reason = responses.next().await?.err()?;
    Some(format!(
        "WARNING: the new site is not in effect yet, and the node may still send unencrypted \
         traffic to other sites ({reason})."
    ))
}
