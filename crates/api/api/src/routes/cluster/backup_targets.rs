//! `/shoal/backup-targets`: the named targets for volume backups.

use docker_api::object::BackupTargetObject;
use docker_api::{ApiRequest, ApiResult};
use manager::ClusterRequest;
use types::backup_target::NamedBackupTarget;

pub(crate) async fn list(cluster: ClusterRequest, _: ApiRequest) -> ApiResult {
    let targets = cluster.view.backup_targets().cloned();
    let shown = targets.map(|NamedBackupTarget { name, location, secret, stacks }| {
        BackupTargetObject { name, location, secret, stacks }
    });
    Ok(docker_api::json(&Vec::from_iter(shown)))
}

pub(crate) async fn set(cluster: ClusterRequest, mut request: ApiRequest) -> ApiResult {
    let BackupTargetObject { location, secret, stacks, .. } = request.json().await?;
    let name = request.parameter;
    let target = NamedBackupTarget { name, location, secret, stacks };
    let warnings = cluster.set_backup_target(target).await?;
    Ok(super::volumes::with_warnings(docker_api::empty(), &warnings))
}

pub(crate) async fn remove(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    cluster.remove_backup_target(&request.parameter).await?;
    Ok(docker_api::no_content())
}
