//! The routes for stacks that follow Git.

use docker_api::object::{FollowStatus, SyncState};
use docker_api::{ApiRequest, ApiResult};
use manager::ClusterRequest;
use types::git_follow::{FollowSettings, GitFollow};

use crate::git_sync::{drift, secrets};

pub(crate) async fn inspect(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    Ok(docker_api::json(&status(&cluster, cluster.git_follow(&request.parameter)?)))
}

pub(crate) async fn follow(mut cluster: ClusterRequest, mut request: ApiRequest) -> ApiResult {
    let mut settings: FollowSettings = request.json().await?;
    cluster.check_follow(&request.parameter, &settings)?;
    secrets::prepare(&cluster, &request.parameter, &mut settings).await?;
    cluster.follow_git(&request.parameter, settings).await?;

    cluster.view = cluster.api.snapshot();
    inspect(cluster, request).await
}

pub(crate) async fn sync(mut cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    cluster.request_sync(&request.parameter).await?;
    cluster.view = cluster.api.snapshot();
    inspect(cluster, request).await
}

pub(crate) async fn unfollow(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    cluster.unfollow_git(&request.parameter).await?;
    Ok(docker_api::no_content())
}

pub(super) fn status(cluster: &ClusterRequest, follow: &GitFollow) -> FollowStatus {
    let ClusterRequest { view, caller, .. } = cluster;
    let mut error =
        if follow.error.is_empty() { &follow.deploy.error } else { &follow.error }.clone();
    if error.is_empty() {
        error = rollout::git::late_failure(view, follow).unwrap_or_default();
    }
    // An error may quote a decrypted value.
    if !error.is_empty() && access::authorize_whole_stack(view, caller, &follow.name).is_err() {
        error = "only callers who may change the whole stack can see the reason".to_owned();
    }

    let state = if view.is_follow_paused(follow) {
        SyncState::Paused
    } else if follow.requested > follow.completed || follow.deploy.is_running && error.is_empty() {
        SyncState::Syncing
    } else if error.is_empty() {
        SyncState::Synced
    } else {
        SyncState::Failed
    };
    FollowStatus {
        settings: follow.settings.clone(),
        state,
        commit: follow.commit.clone(),
        rejected_commit: follow.rejected_commit.clone(),
        error,
        drift: drift::find(view, follow),
        waiting: rollout::git::pending_steps(view, follow, cluster.api.now()),
        warnings: follow.deploy.warnings.clone(),
        recipients: secrets::recipients(view, &follow.settings).unwrap_or_default(),
        requested: follow.requested,
        completed: follow.completed,
    }
}
