//! Asks the managers for the cluster volumes (CSI) that `/volumes` shows beside this node's own.

use docker_api::object::csi::CsiVolumeObject;
use docker_api::{ApiRequest, ApiResult, Body, percent_encode};
use http::{Method, StatusCode};
use manager::ClusterApi;
use serde_json::Value;
use types::{Fault, PluginKind};

use crate::server::ApiServer;

const PATH: &str = "/shoal/csi-volumes";

/// Returns the managers if the cluster may have such volumes. In all other clusters, `/volumes`
/// must not depend on a leader.
fn managers(server: &ApiServer) -> Option<ClusterApi> {
    let membership::MembershipStatus::Manager(cluster) = server.node().status.get_now() else {
        return None;
    };
    let view = cluster.snapshot();
    let mut plugins = view.managers().flat_map(|node| &node.description.plugins);
    let may_have_volumes = view.csi_volumes().next().is_some()
        || plugins.any(|plugin| plugin.kind == PluginKind::CsiController);
    may_have_volumes.then_some(*cluster)
}

pub(super) fn list<'a>(
    server: &'a ApiServer,
    request: &ApiRequest,
) -> impl Future<Output = Result<Vec<CsiVolumeObject>, Fault>> + use<'a> {
    let headers = request.headers().clone();
    async move {
        let Some(cluster) = managers(server) else { return Ok(Vec::new()) };
        let (bytes, _) =
            server.ask_cluster_buffered(&cluster, (Method::GET, PATH), &headers).await?;
        Ok(docker_api::decode_json(&bytes)?)
    }
}

pub(super) async fn create(server: &ApiServer, request: ApiRequest, body: &Value) -> ApiResult {
    let headers = request.headers().clone();
    let cluster = server.cluster().await?;
    let body = docker_api::full(body.to_string());
    server.ask_cluster(&cluster, (Method::POST, PATH), body, &headers).await
}

/// Repeats a `GET` or `DELETE` for a name that this node doesn't have. Returns `None` if the
/// cluster has no such volume either.
pub(super) async fn forward(server: &ApiServer, request: ApiRequest) -> Option<ApiResult> {
    let method = request.method().clone();
    let headers = request.headers().clone();
    let name = percent_encode(&request.parameter);
    let path = format!("{PATH}/{name}?force={}", request.query.flag("force"));

    let cluster = managers(server)?;
    let response = server.ask_cluster(&cluster, (method, &path), Body::default(), &headers).await;
    Some(response).filter(|it| !it.as_ref().is_ok_and(|it| it.status() == StatusCode::NOT_FOUND))
}
