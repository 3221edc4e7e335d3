//! `/nodes`: lists, inspects, updates and removes nodes. An update that omits the role leaves it
//! unchanged.

use std::sync::Arc;

use docker_api::{ApiRequest, ApiResult};
use manager::ClusterRequest;
use manager::api::{cluster_record, find, sole_images, sole_volumes};
use serde::Deserialize;
use types::labels::{LabelObject, respell};
use types::site::SITE;
use types::{Availability, ErrorCode, Fault, Labels, Node, NodeRole, NodeSpec};

use super::objects;

const FILTERS: &[&str] = &["id", "label", "membership", "name", "node.label", "role"];

pub(crate) async fn list(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let filters = request.query.filters(FILTERS)?;
    let listed = |node: &&Arc<Node>| {
        filters.prefix("id", &node.id.to_string())
            && filters.prefix("name", node.hostname())
            && filters.exact("role", node.spec.role.name())
            && filters.exact("membership", "accepted")
            && filters.labels("label", &node.description.engine_labels)
            && filters.labels("node.label", &node.spec.labels)
    };
    let root = objects::root(cluster_record(&cluster.view)?);
    let shown =
        |node: &Arc<Node>| objects::node(node, cluster.api.node_facts(&cluster.view, node), &root);
    let nodes: Vec<_> = cluster.view.nodes().filter(listed).map(shown).collect();
    Ok(docker_api::list(nodes.into_iter()))
}

pub(crate) async fn get(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let node = find::node(&cluster.view, &request.parameter)?;
    let root = objects::root(cluster_record(&cluster.view)?);
    Ok(docker_api::json(&objects::node(node, cluster.api.node_facts(&cluster.view, node), &root)))
}

/// A spec whose parts may be missing.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct NodeUpdate {
    name: String,
    labels: Labels,
    role: Option<NodeRole>,
    availability: Option<Availability>,
}

pub(crate) async fn update(cluster: ClusterRequest, mut request: ApiRequest) -> ApiResult {
    let spec_version = request.query.version("node")?;
    let wanted: NodeUpdate = request.json().await?;
    let node = find::node(&cluster.view, &request.parameter)?;
    let missing = |field: &str| Fault::new(ErrorCode::Invalid, format!("invalid {field}: \"\""));
    let mut spec = NodeSpec {
        name: wanted.name,
        labels: wanted.labels,
        role: wanted.role.ok_or_else(|| missing("Role"))?,
        availability: wanted.availability.ok_or_else(|| missing("Availability"))?,
    };
    respell(LabelObject::Node, &mut spec.labels, Some(&node.spec.labels));
    let ignored = docker_api::label_warning(LabelObject::Node, &spec.labels);

    // A node that is down becomes a manager when it returns, so it is neither checked nor awaited.
    let is_promoted_now = spec.role == NodeRole::Manager
        && node.spec.role != spec.role
        && !node.is_lost()
        && cluster.api.call_node(node.id).await.is_ok();
    if is_promoted_now {
        super::sites::check_promotion(&cluster, node).await?;
    }
    // Only a request of known length is repeated for the next leader.
    if spec.role == NodeRole::Worker && request.headers().contains_key(http::header::CONTENT_LENGTH)
    {
        cluster.hand_over_before_demotion(node).await?;
    }
    let has_new_site = spec.labels.get(SITE) != node.spec.labels.get(SITE);
    let is_demoted = spec.role == NodeRole::Worker && node.manager.is_some();
    cluster.update_node(node.id, spec_version, spec).await?;

    // The caller may stop that node next, and the quorum must no longer count on it.
    if is_demoted {
        super::cluster_backup::membership(&request)?.wait_until_demoted(&cluster.api, node).await?;
    }

    // The caller may stop another manager next, and the quorum then needs this one.
    if is_promoted_now {
        super::cluster_backup::membership(&request)?.wait_until_promoted(node).await?;
    }

    let warning = match has_new_site {
        true => super::sites::pending_site_warning(&cluster, node).await,
        false => None,
    };
    Ok(docker_api::with_warning(docker_api::with_warning(docker_api::empty(), ignored), warning))
}

pub(crate) async fn replace_tasks(cluster: ClusterRequest, _: ApiRequest) -> ApiResult {
    let mut hosts = cluster.give_up_awaited_nodes().await?;
    hosts.sort();
    Ok(docker_api::json(&hosts))
}

pub(crate) async fn remove(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let force = request.query.flag("force");
    let node = find::node(&cluster.view, &request.parameter)?;
    cluster.remove_node(node, force).await?;

    // A rehearsal's nodes belong to the real cluster, which has lost nothing.
    if cluster.view.is_rehearsal() {
        return Ok(docker_api::empty());
    }

    let host = node.hostname();
    let mut warnings = Vec::new();
    let volumes = sole_volumes(&cluster.view, node).join(", ");
    if !volumes.is_empty() {
        warnings.push(format!(
            "WARNING: {host} has the only copy of {volumes}. To use that data again, run `shoal \
             swarm leave` and `shoal swarm join` on that host."
        ));
    }
    for record in cluster.view.slot_records().filter(|record| record.removed.is_none()) {
        let own = record.bindings.iter().find(|it| it.data.fixed_node() == Some(node.id));
        warnings.extend(own.map(|binding| {
            let service = &record.service;
            format!(
                "WARNING: {host} has {} of service {service}, which won't start without it. If the \
                 host joins again, run `shoal service accept-data {service} --node {host}`.",
                binding.data
            )
        }));
    }
    let writers = cluster.view.unknown_writers(node.id).iter().filter(|_| node.is_peer());
    for project in std::collections::BTreeSet::from_iter(writers.filter_map(|it| it.project())) {
        warnings.push(format!(
            "WARNING: the Compose project {project} keeps running on {host}, and tasks no longer \
             wait for it. If its data is on a share, run `shoal compose -p {project} down` there."
        ));
    }
    // A restore names the images that it lacks, and its node takes a moment to report the others.
    let has_connected = node.status.state != types::NodeState::Unknown;
    if let Some(images) = sole_images(&cluster.view, node).filter(|_| has_connected) {
        warnings.push(format!(
            "WARNING: {host} has the only available copy of {images}. Run `shoal image save` on \
             that host and `shoal image load` on a manager, or build again."
        ));
    }
    let warning = (!warnings.is_empty()).then(|| warnings.join(" "));
    Ok(docker_api::with_warning(docker_api::empty(), warning))
}
