//! The requests that `shoal swarm import` sends to a node: the leader's route, which passes them
//! on, and that node's handler. The plan's request to the scheduler is here too.
//!
//! A secret goes from its node to the leader, and never reaches the client.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use docker_api::object::SecretOrConfigRequest;
use docker_api::{ApiRequest, ApiResult, Body, percent_encode};
use http::Response;
use http_body_util::BodyExt;
use manager::ClusterRequest;
use node::Node;
use serde_json::{Value as Json, json};
use swarm_import::{ImportRecord, NodeRequest, Phase};
use types::{ErrorCode, Fault, SecretOrConfigKind, ServiceSpec, labels};

use super::node_disks::{redirect, send_to_node};
use crate::routes::node::{image_transfer, images};
use crate::server::ApiServer;

pub(crate) async fn forward(cluster: ClusterRequest, mut request: ApiRequest) -> ApiResult {
    let document = request.document().await?;
    let body = docker_api::full(document.to_string());
    let wanted = parse(document)?;

    let request = redirect(request, "/shoal/node/import", body)?;
    let response = send_to_node(&cluster, request, NODE_TIMEOUT).await?;
    if let NodeRequest::CopySecret { spec, .. } = wanted {
        store_secret(&cluster, spec, &response).await?;
        return Ok(docker_api::json(&Json::Null));
    }
    Ok(docker_api::json(&response))
}

pub(crate) async fn check_placement(cluster: ClusterRequest, mut request: ApiRequest) -> ApiResult {
    Ok(docker_api::json(&cluster.check_placement(request.json().await?).await?))
}

pub(crate) async fn handle(server: ApiServer, mut request: ApiRequest) -> ApiResult {
    let node = Arc::clone(server.node());
    let volumes = server.volume_importer();
    let wanted = parse(request.document().await?)?;

    let response = match wanted {
        NodeRequest::Inventory => {
            let inventory = docker_import::observe_inventory(node.runtime.clone()).await?;
            json!(inventory)
        }
        NodeRequest::Containers => {
            let containers = docker_import::observe_containers().await?;
            json!(containers)
        }
        NodeRequest::FindAnonymousData => {
            Json::from(docker_import::find_anonymous_data(node.runtime.clone()).await?)
        }
        NodeRequest::CopySecret { id, .. } => {
            let content = docker_import::read_secret(id).await?;
            Json::String(STANDARD.encode(&content.0))
        }
        NodeRequest::LoadImage(name) => load_image(&node, &name).await.map(|_| Json::Null)?,
        NodeRequest::LoadImageAs { id, name } => {
            let loaded = load_image(&node, &id).await?;
            images::add_name(&node, &loaded, &name).await.map(|_| Json::Null)?
        }
        NodeRequest::PullImage(name) => {
            let path = format!("/images/create?fromImage={}", percent_encode(&name));
            let request = redirect(request, &path, Body::default())?;
            let progress = image_transfer::pull(node, request).await.map_err(rejected)?;
            wait_for_image(progress).await.map(|()| Json::Null)?
        }
        NodeRequest::DefineVolume(name) => volumes.define(&name).await.map(|()| Json::Null)?,
        NodeRequest::SyncVolume(sync) => Json::from(volumes.sync(sync).await?),
        NodeRequest::CheckVolume(volume, side) => {
            volumes.check(volume, side).await.map(|()| Json::Null)?
        }
        NodeRequest::RetireVolume(volume) => Json::from(volumes.retire(volume).await?),
        NodeRequest::ReleaseVolume(volume) => volumes.release(volume).await.map(|()| Json::Null)?,
    };
    Ok(docker_api::json(&response))
}

/// Returns the phase of the unfinished import that the service belongs to.
pub(crate) fn phase_of(view: &state::Snapshot, spec: &ServiceSpec) -> Option<Phase> {
    let mark = spec.labels.get(labels::IMPORT)?;
    let config = view.import_records().find(|it| mark.starts_with(&it.id.to_string()))?;
    let (_, phase) = labels::import_progress(&config.spec.labels)?;
    Phase::from_name(phase)
}

/// Only an import may create its services. Another one could run beside Swarm's, or lack its data.
pub(crate) fn check_create(view: &state::Snapshot, spec: &ServiceSpec) -> Result<(), Fault> {
    let name = &spec.name;
    let is_reserved = view
        .import_records()
        .filter(|it| {
            labels::import_progress(&it.spec.labels)
                .is_some_and(|(_, phase)| phase != Phase::Finishing.name())
        })
        .filter_map(|it| serde_json::from_slice::<ImportRecord>(&it.spec.content.0).ok())
        .any(|record| record.services.iter().any(|service| service.name == *name));

    if is_reserved && phase_of(view, spec) != Some(Phase::Preparing) {
        let message = format!("service {name} belongs to an unfinished import");
        let hint = format!("run `shoal swarm import --back {name}`, and import it again");
        return Err(Fault::new(ErrorCode::FailedPrecondition, message).hint(hint));
    }
    Ok(())
}

pub(super) fn check_rollback(view: &state::Snapshot, current: &ServiceSpec) -> Result<(), Fault> {
    swarm_import::check_rollback(current, phase_of(view, current))
}

/// Rejects a return to the label and the pin of an import that has ended.
pub(super) fn check_previous(current: &ServiceSpec, previous: &ServiceSpec) -> Result<(), Fault> {
    if previous.labels.contains_key(labels::IMPORT) && !current.labels.contains_key(labels::IMPORT)
    {
        let message = format!("service {} has not changed since its import", current.name);
        let hint = "deploy the version that you want instead";
        return Err(Fault::new(ErrorCode::FailedPrecondition, message).hint(hint));
    }
    Ok(())
}

fn parse(document: Json) -> Result<NodeRequest, Fault> {
    serde_json::from_value(document).map_err(|error| Fault::invalid("body", error.to_string()))
}

/// Creates the secret, unless Shoal already has it with the same content.
async fn store_secret(cluster: &ClusterRequest, spec: Json, content: &Json) -> Result<(), Fault> {
    let mut wanted: SecretOrConfigRequest = docker_api::decode_value(spec)?;
    wanted.data = content.as_str().map(str::to_owned);
    let spec = wanted.into_spec(None)?;

    let kind = SecretOrConfigKind::Secret;
    let existing = cluster.view.secret_or_config_by_name(kind, &spec.name);
    match existing.map(|secret| secret.spec.content == spec.content) {
        None => cluster.create_secret_or_config(kind, spec).await.map(drop),
        Some(true) => Ok(()),
        Some(false) => {
            let message = format!("Shoal has a different secret named {}: remove it", spec.name);
            Err(Fault::new(ErrorCode::Conflict, message))
        }
    }
}

/// Returns the image's ID in Shoal, which may differ from its ID in Docker.
async fn load_image(node: &Arc<Node>, image: &str) -> Result<String, Fault> {
    let archive = docker_import::save_image(image).await?;
    image_transfer::load_one(node, archive).await.map_err(rejected)
}

/// The leader would take status 404 for a node that lacks this route.
fn rejected(fault: Fault) -> Fault {
    Fault { code: ErrorCode::FailedPrecondition, ..fault }
}

/// Reads the progress of a pull, whose last line reports a failure.
async fn wait_for_image(progress: Response<Body>) -> Result<(), Fault> {
    let mut body = progress.into_body();
    let mut tail: Vec<u8> = Vec::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| Fault::new(ErrorCode::Internal, error.to_string()))?;
        if let Some(bytes) = frame.data_ref() {
            tail.extend_from_slice(bytes);
        }
        if let Some(end) = tail.trim_ascii_end().iter().rposition(|byte| *byte == b'\n') {
            tail.drain(..=end);
        }
    }

    let last: Json = serde_json::from_slice(&tail).unwrap_or_default();
    match last["error"].as_str() {
        Some(message) => Err(Fault::new(ErrorCode::FailedPrecondition, message)),
        None => Ok(()),
    }
}

/// Enough for the first copy of a volume with terabytes of data.
const NODE_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);
