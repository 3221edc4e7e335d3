//! A node's handlers for rolling upgrades and reboots.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use docker_api::{ApiRequest, ApiResult, object};
use futures::{StreamExt as _, TryStreamExt as _};
use maintenance::{HostRequest, Phase, Restart, Run};
use membership::MembershipStatus;
use node::Node;
use serde_json::Value as Json;
use types::{ErrorCode, Fault};

use super::run_to_completion;
use crate::server::ApiServer;

const UNLOCK_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) async fn inspect(server: ApiServer, request: ApiRequest) -> ApiResult {
    let attempt = request.query.get("attempt").to_owned();
    let checks_reboot = request.query.get("checkReboot") == "true";
    let state = server.host_maintenance().observe(&attempt, checks_reboot).await?;
    Ok(docker_api::json(&state))
}

pub(crate) async fn receive(server: ApiServer, request: ApiRequest) -> ApiResult {
    let sha256 = request.query.get("sha256").to_owned();
    server.host_maintenance().receive(&sha256, content_of(request)).await?;
    Ok(docker_api::json(&Json::Null))
}

fn content_of(
    request: ApiRequest,
) -> futures::stream::BoxStream<'static, io::Result<bytes::Bytes>> {
    let chunks = http_body_util::BodyDataStream::new(request.into_body());
    chunks.map_err(io::Error::other).boxed()
}

pub(crate) async fn handle(server: ApiServer, mut request: ApiRequest) -> ApiResult {
    let wanted: HostRequest = serde_json::from_value(request.document().await?)
        .map_err(|error| Fault::invalid("body", error.to_string()))?;
    // A leader that dies must not interrupt a request between its action and its record.
    let response = run_to_completion(perform(server, wanted)).await?;
    Ok(docker_api::json(&response))
}

async fn perform(server: ApiServer, wanted: HostRequest) -> Result<Json, Fault> {
    let host = server.host_maintenance();
    let membership = &server.node().membership;
    let failed = |error: io::Error| {
        Fault::new(ErrorCode::Internal, format!("cannot change the unlock certificate: {error}"))
    };

    match wanted {
        HostRequest::PrepareUnlock => {
            host.check_enabled()?;
            return membership.prepare_remote_unlock().map(Json::String).map_err(failed);
        }
        HostRequest::Install { attempt, sha256 } => host.install(&attempt, &sha256).await?,
        HostRequest::Reboot { attempt, boot_id } => host.reboot(&attempt, &boot_id).await?,
        HostRequest::CleanUp => {
            membership.cancel_remote_unlock().map_err(failed)?;
            host.remove_package().await?;
        }
        HostRequest::Finish { installed } => {
            membership.cancel_remote_unlock().map_err(failed)?;
            if let Some(sha256) = installed {
                host.record_installed(&sha256).await?;
            }
        }
    }
    Ok(Json::Null)
}

/// Offers the unlock key to the manager that is restarting. This needs no leader, because a cluster
/// with one or two managers has none at that point.
pub(crate) async fn unlock(node: Arc<Node>, mut request: ApiRequest) -> ApiResult {
    let object::UnlockKey { unlock_key } = request.json().await?;
    let key = unlock_key.parse::<pki::UnlockKey>();
    let key = key.map_err(|error| Fault::invalid("UnlockKey", error.to_string()))?;

    let status = node.status.get_now();
    match status {
        MembershipStatus::Locked => {
            run_to_completion(async move { node.membership.unlock(&unlock_key).await }).await?;
        }
        MembershipStatus::Manager(cluster) => offer_key(&cluster.snapshot(), &key).await?,
        other => return Err(other.not_a_manager()),
    }
    Ok(docker_api::json(&Json::Null))
}

async fn offer_key(view: &state::Snapshot, key: &pki::UnlockKey) -> Result<(), Fault> {
    let Some(run) = Run::load(view)? else { return Ok(()) };
    for (node, phase) in run.phases(view) {
        if let Phase::Restarting(Restart { unlock_certificate: Some(certificate), .. }) = phase
            && let Some(manager) = &node.manager
        {
            let sending = async {
                let stream = streams::dial(manager.address.as_str()).await?;
                pki::send_unlock_key(stream, &certificate, key).await
            };
            // This fails until the manager has restarted, and again once it is unlocked.
            let outcome = tokio::time::timeout(UNLOCK_TIMEOUT, sending).await;
            tracing::debug!(node.id = %node.id, ?outcome, "offered the unlock key");
        }
    }
    Ok(())
}
