//! `/shoal/volumes`: lists, moves, backs up and restores the volumes of all nodes. A command only
//! returns once it has taken effect.

use std::sync::Arc;

use backup::{BackupList, BackupSnapshot};
use docker_api::object::{BackupKey, UNREADABLE_HEADER, VolumeBackup, VolumeOutcome};
use docker_api::{ApiRequest, ApiResult, Body, HttpConnection, percent_encode};
use http::Response;
use manager::ClusterRequest;
use manager::api::{JobRequest, cluster_record, find};
use node::Node;
use types::{ErrorCode, Fault, NodeId, Permission, Volume, VolumeAction};

fn message_response(message: Result<String, Fault>) -> ApiResult {
    Ok(docker_api::json(&VolumeOutcome { message: message? }))
}

pub(crate) async fn list(cluster: ClusterRequest, _: ApiRequest) -> ApiResult {
    if !crate::token_access::sees_cluster(&cluster.caller) {
        return Ok(docker_api::json(&cluster.volumes_of_own_stacks()));
    }
    let local = cluster.api.volumes().into_iter().map(|(volume, _)| volume);
    Ok(docker_api::list(local.chain(cluster.csi_volume_rows())))
}

pub(crate) async fn relocate(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let node = match request.query.get("node") {
        "" => return Err(Fault::invalid("node", "specify the node to move the volume to")),
        name => find::node(&cluster.view, name)?,
    };
    message_response(cluster.move_volume(&request.parameter, node).await)
}

pub(crate) async fn start(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let accepts_loss = request.query.strict_flag("accept-loss")?;
    let volume = cluster.volume(&request.parameter)?;
    message_response(cluster.start_volume(&volume, accepts_loss).await)
}

pub(crate) async fn dismiss_loss(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let volume = cluster.volume(&request.parameter)?;
    message_response(cluster.dismiss_volume_loss(&volume).await)
}

pub(crate) async fn use_retained(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let is_alone = request.query.strict_flag("only")?;
    message_response(cluster.use_volume(&request.parameter, is_alone).await)
}

pub(crate) async fn backup(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let volume = cluster.backed_up_volume(&request.parameter)?;
    run_job(&cluster, &volume, request, VolumeAction::Backup).await
}

pub(crate) async fn cancel(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let volume = cluster.backed_up_volume(&request.parameter)?;
    message_response(cluster.cancel_volume_job(&volume).await)
}

pub(crate) async fn verify(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let volume = cluster.backed_up_volume(&request.parameter)?;
    run_job(&cluster, &volume, request, VolumeAction::Verify).await
}

async fn run_job(
    cluster: &ClusterRequest,
    volume: &Volume,
    request: ApiRequest,
    action: VolumeAction,
) -> ApiResult {
    let job = job_request(&request, action)?;
    let response = message_response(cluster.run_volume_job(volume, &job).await)?;

    let mut warnings = Vec::from_iter(cluster.view.data_missed_by(volume));
    if job.action == VolumeAction::Backup {
        warnings.extend(cluster.backup_warnings(volume));
    }
    Ok(with_warnings(response, &warnings))
}

pub(super) fn with_warnings(response: Response<Body>, warnings: &[String]) -> Response<Body> {
    let warning = (!warnings.is_empty()).then(|| format!("WARNING: {}", warnings.join("; ")));
    docker_api::with_warning(response, warning)
}

fn job_request(request: &ApiRequest, action: VolumeAction) -> Result<JobRequest, Fault> {
    Ok(JobRequest {
        is_alone: request.query.strict_flag("only")?,
        accepts_repository: request.query.strict_flag("new-repository")?,
        ..JobRequest::new(action)
    })
}

fn backup_time(request: &ApiRequest) -> Result<Option<base::Timestamp>, Fault> {
    let text = Some(request.query.get("at")).filter(|text| !text.is_empty());
    let at = text.map(|text| text.parse().map(base::Timestamp)).transpose();
    at.map_err(|_| Fault::invalid("at", "expected a Unix time in milliseconds"))
}

/// This is no parameter of `restore`, which an earlier release would ignore. It would then restore
/// the volume's own backup.
pub(crate) async fn restore_from(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let source = match request.query.get("source") {
        "" => return Err(Fault::invalid("source", "specify the volume whose backup to restore")),
        source => source.to_owned(),
    };
    let job =
        job_request(&request, VolumeAction::Restore { at: backup_time(&request)?, name: None })?;
    let restored = cluster.restore_volume_from(&request.parameter, &source, job).await;
    let volume = cluster.volume(&request.parameter).ok();
    let missed = volume.and_then(|volume| cluster.view.data_missed_by(&volume));
    Ok(with_warnings(message_response(restored)?, missed.as_slice()))
}

pub(crate) async fn restore(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let at = backup_time(&request)?;
    let name = Some(request.query.get("as").to_owned()).filter(|text| !text.is_empty());
    if let Some(name) = &name {
        // The check below would tell anyone else which volumes exist.
        access::authorize(&cluster.caller, Permission::Admin, access::AccessTarget::None)?;
        types::validate_volume_name("--as", name)?;
    }
    let is_taken = |name: &&String| cluster.view.volumes_named(name).next().is_some();
    if let Some(name) = name.as_ref().filter(is_taken) {
        let source = request.parameter.replace('@', " --from-node ");
        let fault =
            Fault::invalid("--as", format!("volume {name} already exists: choose a new name"));
        return Err(fault.hint(format!(
            "to replace its data, run `shoal volume restore {name} --from {source}`"
        )));
    }

    // A restore in place replaces data, so the user has to say whose.
    let volume = match name {
        Some(_) => cluster.backed_up_volume(&request.parameter)?,
        None => cluster.volume(&request.parameter)?,
    };
    run_job(&cluster, &volume, request, VolumeAction::Restore { at, name }).await
}

pub(crate) async fn key(cluster: ClusterRequest, _: ApiRequest) -> ApiResult {
    let record = cluster_record(&cluster.view)?;
    let former = record.former_backup_keys.iter().flat_map(|key| ["\n", &key.0]);
    match record.backup_key.0.as_str() {
        "" => Err(Fault::new(
            ErrorCode::FailedPrecondition,
            "the backup key is not available until all managers are upgraded",
        )),
        key => Ok(docker_api::json(&BackupKey { key: [key].into_iter().chain(former).collect() })),
    }
}

pub(crate) async fn confirm_key(cluster: ClusterRequest, _: ApiRequest) -> ApiResult {
    cluster.confirm_backup_key().await?;
    Ok(docker_api::empty())
}

pub(crate) async fn use_key(cluster: ClusterRequest, mut request: ApiRequest) -> ApiResult {
    let BackupKey { key } = request.json().await?;
    cluster.use_backup_key(types::RedactedString(key)).await?;
    Ok(docker_api::empty())
}

pub(crate) async fn backups(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let volume = cluster.backed_up_volume(&request.parameter)?;
    let response = read_backups(&cluster, &volume, request).await?;
    let note = node_volumes::earlier_targets(&volume).map(|note| format!("NOTE: {note}"));
    Ok(docker_api::with_warning(response, note))
}

/// Asks the primary, because a directory of backups may be mounted there alone. While the primary
/// is unreachable, the leader reads the repository itself.
async fn read_backups(cluster: &ClusterRequest, volume: &Volume, request: ApiRequest) -> ApiResult {
    let away = |reason: &dyn std::fmt::Display| {
        Fault::new(
            ErrorCode::Unavailable,
            format!("cannot reach the node that has {}: {reason}", volume.name),
        )
    };
    let is_up = |node: &NodeId| cluster.view.node(*node).is_some_and(|node| !node.is_lost());
    let connection = match volume.primary.filter(is_up) {
        Some(primary) => cluster.api.call_node(primary).await.ok(),
        None => None,
    };
    let Some(connection) = connection else {
        let read = node_volumes::list_backups(volume.clone(), cluster.backup_keys(volume)).await;
        let hint = "the volume's node is unreachable, so the leader tried to read the backups";
        return listed(&read.map_err(|fault| fault.hint(hint))?);
    };
    let mut line = HttpConnection::open(connection).await.map_err(|error| away(&error))?;
    let mut request = request.into_request();
    *request.uri_mut() = format!("/shoal/node/backups/{}", percent_encode(&volume.name))
        .parse()
        .map_err(|error| away(&error))?;
    line.send(request).await.map_err(|unsent| away(&unsent.error))
}

pub(crate) async fn local_backups(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    listed(&node.volumes.volume_backups(&request.parameter).await?)
}

fn listed(snapshots: &BackupList) -> ApiResult {
    let backup = |snapshot: &BackupSnapshot| VolumeBackup {
        id: snapshot.id(),
        time_ms: snapshot.time_ms,
        size_bytes: snapshot.size_bytes,
        added_bytes: snapshot.added_bytes,
        is_after_empty_start: snapshot.is_after_empty_start,
        cluster: snapshot.cluster.clone().unwrap_or_default(),
        is_foreign: snapshot.is_foreign,
        is_unrelated: snapshot.is_unrelated,
        group: snapshot.group.clone(),
    };

    let mut response = docker_api::json(&snapshots.all.iter().map(backup).collect::<Vec<_>>());
    if let Some(names) = snapshots.name_unreadable().and_then(|names| names.parse().ok()) {
        response.headers_mut().insert(UNREADABLE_HEADER, names);
    }
    Ok(response)
}
