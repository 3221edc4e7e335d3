//! `/shoal/swarm`: cluster backup and restore.
//!
//! The backup's key is sent in a header, which is never logged.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use docker_api::object::{ClusterBackupStatus, RestoredCluster, ScheduledBackup};
use docker_api::{ApiRequest, ApiResult, Body};
use http::Response;
use http_body_util::BodyExt;
use manager::ClusterRequest;
use membership::{BackupContents, JoinOptions, Membership, RestoreMode, RestoreSource};
use node::Node;
use types::volume_policy::KEEP_DEFAULT;
use types::{Availability, ClusterBackup, ErrorCode, Fault, RedactedString};

use crate::routes::node::membership::check_addresses;
use crate::routes::run_to_completion;

fn key(request: &ApiRequest) -> String {
    let header = request.headers().get("shoal-backup-key");
    header.and_then(|key| key.to_str().ok()).unwrap_or_default().to_owned()
}

/// The header has the PEM text in base64, because it can't have line breaks.
fn ca_key(request: &ApiRequest) -> Result<Option<RedactedString>, Fault> {
    let Some(header) = request.headers().get("shoal-ca-key") else { return Ok(None) };
    let text = STANDARD.decode(header).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    let text = text.ok_or_else(|| Fault::invalid("Shoal-Ca-Key", "must be PEM text in base64"))?;
    Ok(Some(RedactedString(text)))
}

fn contents(request: &ApiRequest) -> BackupContents {
    if request.query.flag("no-images") {
        BackupContents::StateOnly
    } else {
        BackupContents::WithImages
    }
}

pub(super) fn membership(request: &ApiRequest) -> Result<Arc<Membership>, Fault> {
    let membership = request.extensions().get().cloned();
    membership.ok_or_else(|| Fault::new(ErrorCode::Internal, "the request has bypassed the server"))
}

fn with_warning(response: Response<Body>, warning: Option<String>) -> Response<Body> {
    docker_api::with_warning(response, warning.map(|text| format!("WARNING: {text}")))
}

pub(crate) async fn backup(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let key = key(&request);
    let contents = contents(&request);
    let membership = membership(&request)?;
    let backup = membership.export_cluster(&cluster, &key, contents).await?;

    // This only runs once the client has read the whole file.
    let trust = manager::api::cluster_record(&cluster.view)?.trust.clone();
    let recorded = futures::stream::once(async move {
        if let Err(fault) = cluster.record_export(trust).await {
            tracing::warn!(%fault, "cannot record the cluster backup");
        }
        Ok(bytes::Bytes::new())
    });
    let file = futures::StreamExt::chain(backup.file, recorded);
    Ok(with_warning(docker_api::stream("application/octet-stream", file), backup.warning))
}

pub(crate) async fn schedule(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let option = |name: &str| request.query.get(name).to_owned();
    let backup = ClusterBackup {
        target: option("target"),
        secret: option("secret"),
        schedule: option("schedule"),
        time_zone: option("timezone"),
        keep: Some(option("keep")).filter(|keep| !keep.is_empty()).unwrap_or(KEEP_DEFAULT.into()),
        key: types::RedactedString(key(&request)),
        skips_images: contents(&request) == BackupContents::StateOnly,
        ..ClusterBackup::default()
    };
    let membership = membership(&request)?;
    let scheduled = async move { membership.schedule_cluster_backup(&cluster, backup).await };
    let (file, warning) = run_to_completion(scheduled).await?;
    Ok(with_warning(docker_api::json(&ScheduledBackup { file }), warning))
}

pub(crate) async fn unschedule(cluster: ClusterRequest, _: ApiRequest) -> ApiResult {
    cluster.set_cluster_backup(None).await?;
    Ok(docker_api::empty())
}

pub(crate) async fn schedule_status(cluster: ClusterRequest, _: ApiRequest) -> ApiResult {
    let now = cluster.api.now();
    let record = manager::api::cluster_record(&cluster.view)?;
    let backup = record.backup.clone();
    Ok(docker_api::json(&backup.map(|backup| ClusterBackupStatus {
        age_ms: backup.done.map(|done| now.since(done).0),
        is_outdated: record.has_outdated_backup() && !cluster.view.is_rehearsal(),
        next_ms: record.next_backup(now).map(|next| next.0),
        target: backup.target,
        schedule: backup.schedule,
        time_zone: backup.time_zone,
        keep: backup.keep,
        file: backup.file,
        error: backup.attempts.error,
    })))
}

pub(crate) async fn restore(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let mode = match request.query.flag("accept-loss") {
        true => RestoreMode::RecoveryAcceptingLoss,
        false => RestoreMode::Recovery,
    };
    restore_as(node, request, mode).await
}

/// It has its own route, because an earlier release would ignore a parameter and really restore.
pub(crate) async fn rehearse(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    restore_as(node, request, RestoreMode::Rehearsal).await
}

/// The body is the file. With `from`, a directory or a bucket, it is the S3 credentials instead.
async fn restore_as(node: Arc<Node>, request: ApiRequest, mode: RestoreMode) -> ApiResult {
    let query = &request.query;
    let availability = Availability::from_name(query.get("availability"))
        .ok_or_else(|| Fault::invalid("availability", "use active, pause or drain"))?;
    let options = JoinOptions {
        token: key(&request),
        remotes: Vec::new(),
        listen_addr: query.get("listen-addr").to_owned(),
        advertise_addr: query.get("advertise-addr").to_owned(),
        data_path_addr: query.get("data-path-addr").to_owned(),
        availability,
    };
    check_addresses(&options.advertise_addr, &options.data_path_addr)?;

    let contents = contents(&request);
    let ca_key = ca_key(&request)?;
    let place = query.get("from").to_owned();
    let directory = Some(query.get("images-from").to_owned()).filter(|path| !path.is_empty());
    let body = request.into_body();
    let source = match place.is_empty() {
        true => {
            let file = Box::pin(body.map_err(std::io::Error::other).into_data_stream());
            RestoreSource::Upload { file, directory }
        }
        false => {
            let credentials = base::decode_text(&docker_api::read_body(body).await?).ok();
            RestoreSource::Target { place, credentials }
        }
    };

    let restored =
        async move { node.membership.restore(options, source, mode, contents, ca_key).await };
    let outcome = run_to_completion(restored).await?;
    let response = docker_api::json(&RestoredCluster {
        address_is_known: outcome.is_address_known,
        source: outcome.source,
        former_nodes: outcome.former_nodes,
    });
    Ok(with_warning(response, outcome.warning))
}

pub(crate) async fn rejoin(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let address = request.query.get("address").to_owned();
    run_to_completion(async move { node.membership.rejoin(&address).await }).await?;
    Ok(docker_api::empty())
}
