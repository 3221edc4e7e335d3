//! `/shoal/swarm`: cluster backup and restore.
//!
//! The backup's key is sent in a header, which is never logged.

use std::sync::Arc;

use docker_api::object::ClusterBackupStatus;
use docker_api::{ApiRequest, ApiResult};
use http_body_util::{BodyExt, Limited};
use manager::ClusterRequest;
use membership::JoinOptions;
use node::Node;
use serde_json::json;
use types::volume_policy::KEEP_DEFAULT;
use types::{Availability, ClusterBackup, Fault};

use crate::routes::node::membership::check_addresses;
use crate::routes::run_to_completion;

/// Several times the state of the largest cluster.
const FILE_BYTES_MAX: usize = 2 << 30;

fn key(request: &ApiRequest) -> String {
    let header = request.headers().get("shoal-backup-key");
    header.and_then(|key| key.to_str().ok()).unwrap_or_default().to_owned()
}

pub(crate) async fn backup(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let key = key(&request);
    let file = membership::export_cluster(&cluster.api, &key).await?;
    Ok(docker_api::stream(
        "application/octet-stream",
        futures::stream::iter([std::io::Result::Ok(file.into())]),
    ))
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
        ..ClusterBackup::default()
    };
    let file =
        run_to_completion(
            async move { membership::schedule_cluster_backup(&cluster, backup).await },
        );
    Ok(docker_api::json(&json!({ "File": file.await? })))
}

pub(crate) async fn unschedule(cluster: ClusterRequest, _: ApiRequest) -> ApiResult {
    cluster.set_cluster_backup(None).await?;
    Ok(docker_api::empty())
}

pub(crate) async fn schedule_status(cluster: ClusterRequest, _: ApiRequest) -> ApiResult {
    let now = cluster.api.now();
    let backup = manager::api::cluster_record(&cluster.view)?.backup.clone();
    Ok(docker_api::json(&backup.map(|backup| ClusterBackupStatus {
        age_ms: backup.done.map(|done| now.since(done).0),
        next_ms: backup.next(now).map(|next| next.0),
        target: backup.target,
        schedule: backup.schedule,
        time_zone: backup.time_zone,
        keep: backup.keep,
        file: backup.file,
        error: backup.attempts.error,
    })))
}

/// The body is the file. With `from`, a directory or a bucket, it is the S3 credentials instead.
pub(crate) async fn restore(node: Arc<Node>, request: ApiRequest) -> ApiResult {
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
    let from = query.get("from").to_owned();
    let file = docker_api::boxed(Limited::new(request.into_body(), FILE_BYTES_MAX)).collect().await;
    let file = file.map_err(|error| Fault::invalid("FILE", error.to_string()))?.to_bytes();
    check_addresses(&options.advertise_addr, &options.data_path_addr)?;
    let (file, source) = match from.is_empty() {
        true => (file.into(), String::new()),
        false => {
            let credentials = base::decode_text(&file).ok();
            membership::fetch_cluster_backup(from, credentials, &options.token).await?
        }
    };
    let is_known =
        run_to_completion(async move { node.membership.restore(options, file).await }).await?;
    Ok(docker_api::json(&json!({ "AddressIsKnown": is_known, "Source": source })))
}

pub(crate) async fn rejoin(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let address = request.query.get("address").to_owned();
    run_to_completion(async move { node.membership.rejoin(&address).await }).await?;
    Ok(docker_api::empty())
}
