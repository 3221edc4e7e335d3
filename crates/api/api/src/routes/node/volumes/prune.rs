//! `POST /volumes/prune`: removes this node's unused volumes, except the data of any service.

use std::sync::Arc;
use std::time::Duration;

use docker_api::{ApiRequest, ApiResult};
use interfaces::runtime_errors::blocking;
use interfaces::runtime_faults::{FaultStyle, OrFault};
use membership::{MembershipStatus, VolumeUsers};
use node::Node;
use runtime::Volume;
use serde_json::json;
use types::last_copy::{self, Deletion};
use types::{ErrorCode, Fault};

const FILTERS: &[&str] = &["all", "label", "label!"];
const MANAGERS_TIMEOUT: Duration = Duration::from_secs(10);

/// An unused volume that the request selects.
struct Candidate {
    volume: Volume,
    /// It is a service's data if any of these exists or is mounted.
    users: VolumeUsers,
}

/// As in Docker, removes anonymous volumes only, unless `all` is set or the API version is below
/// 1.42.
pub(crate) async fn prune(node: Arc<Node>, request: ApiRequest) -> ApiResult {
    let filters = request.query.filters(FILTERS)?;
    let all = filters.flag("all")?.unwrap_or(false) || request.version() < (1, 42);
    let mut volumes = node.runtime.volumes().list().or_fault(FaultStyle::Node)?;
    // A plugin's volume may be in use on other hosts.
    volumes.retain(|volume| {
        (all || volume.anonymous || volume.is_expiring())
            && !volume.is_from_plugin()
            && filters.labels("label", &volume.labels)
            && (filters.values("label!").is_empty() || !filters.labels("label!", &volume.labels))
            && !node.runtime.is_volume_used(&volume.name)
    });
    let mut candidates = with_users(&node, volumes).await?;
    // A slot's data counts as a named volume, although it has no name.
    candidates.retain(|candidate| all || candidate.users.services.is_empty());
    // It would be retained if the mount that it was meant for went first.
    candidates.sort_by_key(|candidate| candidate.users.services.is_empty());
    let existing = existing_users(&node, &candidates).await;

    let mut removed = Vec::new();
    let mut bytes = 0;
    for Candidate { volume, users } in &candidates {
        let name = &volume.name;
        let is_followed = node.volumes.is_volume_followed(name)
            || existing.as_ref().map_or(!users.is_empty(), |existing| existing.overlaps(users));
        let is_retained = volume.kept.is_some() && !volume.is_expiring();
        let Ok(permit) = last_copy::check(Deletion::Prune { is_followed, is_retained }) else {
            continue;
        };
        let size = node.runtime.volumes().size(name).await;
        if node.runtime.is_volume_used(name)
            || docker_import::is_being_imported(&node.runtime, name)
        {
            continue;
        }
        match node.runtime.remove_volume(volume, false, permit).await {
            Err(fault) if fault.code == ErrorCode::NotFound => continue,
            other => other?,
        }
        removed.push(name.clone());
        bytes += size;
    }

    node.events.pruned("volume", bytes);
    let report = json!({ "VolumesDeleted": removed, "SpaceReclaimed": bytes });
    let warning = existing.err().map(|fault| {
        format!("kept all named volumes, because the managers can't say which are in use: {fault}")
    });
    Ok(docker_api::with_warning(docker_api::pruned(&request, &removed, &report), warning))
}

async fn with_users(node: &Node, volumes: Vec<Volume>) -> Result<Vec<Candidate>, Fault> {
    let store = Arc::clone(node.runtime.volumes());
    let describe = move |volume: Volume| {
        let mut users = VolumeUsers::default();
        let is_data = volume.had_slot_data() || store.is_slot_data(&volume);
        let task = volume.task.as_ref().filter(|_| is_data);
        let container = || volume.container_origin().filter(|_| store.has_container_data(&volume));
        if let Some(origin) = task.or_else(container) {
            users.services.extend(task.map(|task| task.service.clone()));
            let mounts = origin.overlap.iter().flat_map(|overlap| overlap.directories());
            users.volumes.extend(mounts.filter_map(|mount| store.name_of(&mount.root)));
        } else if !volume.anonymous && volume.kept.is_none() {
            users.volumes.insert(volume.name.clone());
        }
        Candidate { volume, users }
    };
    let described = move || Ok(volumes.into_iter().map(describe).collect());
    blocking("cannot inspect the volumes", described).await.or_fault(FaultStyle::Node)
}

/// Asks the leader, because a node knows only the services that have a task on it.
async fn existing_users(node: &Node, candidates: &[Candidate]) -> Result<VolumeUsers, Fault> {
    let mut asked = VolumeUsers::default();
    for candidate in candidates {
        asked.volumes.extend(candidate.users.volumes.iter().cloned());
        asked.services.extend(candidate.users.services.iter().cloned());
    }
    if asked.is_empty() || matches!(node.status.get_now(), MembershipStatus::None) {
        return Ok(VolumeUsers::default());
    }

    let found = tokio::time::timeout(MANAGERS_TIMEOUT, node.status.find_volume_users(&asked)).await;
    found.unwrap_or_else(|_| Err(Fault::new(ErrorCode::Unavailable, "timed out")))
}
