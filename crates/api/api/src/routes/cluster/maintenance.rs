//! The leader's routes for `shoal swarm upgrade` and `shoal node reboot`.
//!
//! `core/maintenance` makes the decisions. A node is only drained or restarted while a command
//! holds the lock and keeps asking for the next step.

mod steps;
mod unattended;

use std::collections::BTreeSet;
use std::time::Duration;

use docker_api::{ApiRequest, ApiResult, Body};
use futures::StreamExt as _;
use http::HeaderMap;
use maintenance::{
    ClusterFacts, HostRequest, HostState, Inventory, Job, Run, RunRequest, SkipReason,
    check_identifier, decide_plan, select_nodes,
};
use manager::{ClusterApi, ClusterRequest};
use serde_json::{Value as Json, json};
use types::audit::{AuditClass, AuditRecord};
use types::{ErrorCode, Fault, NodeId};

use super::node_disks::{redirect, send_to_node};
use crate::routes::node_queries::{NODES_AT_ONCE, QueryFailure, ask};

/// The node's routes, which `remote_maintenance` controls instead of `remote_exec`.
pub(crate) const NODE_PATH: &str = "/shoal/node/maintenance";
const NODE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long an upload may make no progress.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(300);

pub(crate) async fn handle(cluster: ClusterRequest, mut request: ApiRequest) -> ApiResult {
    let wanted: RunRequest = serde_json::from_value(request.document().await?)
        .map_err(|error| Fault::invalid("body", error.to_string()))?;
    let headers = request.headers().clone();
    let api = &cluster.api;

    let hosts = match &wanted {
        RunRequest::Plan { job, .. } | RunRequest::Begin { job, .. } => inventory(api, job).await,
        _ => Inventory::new(),
    };
    let facts = api.maintenance_facts().await?;

    let mut response = Json::Null;
    match wanted {
        RunRequest::Plan { job, last } => {
            let (_, plan) = decide_plan(&facts, &hosts, job, last, String::new())?;
            response = json!(plan);
        }
        RunRequest::Begin { job, last, holder } => {
            check_identifier("holder", &holder)?;
            let action = job.kind().to_owned();
            let (run, plan) = decide_plan(&facts, &hosts, job, last, holder)?;
            if let Some(upload) = plan.uploads.first() {
                let message = format!("node {} has not received its package", upload.node_name);
                return Err(Fault::new(ErrorCode::FailedPrecondition, message)
                    .hint("run the command again"));
            }
            api.store_maintenance(&facts.view, Some(&run)).await?;
            api.record(AuditRecord {
                class: AuditClass::Access,
                caller: cluster.caller.name.clone(),
                client: cluster.client.clone(),
                action,
                r#type: "cluster".to_owned(),
                ..AuditRecord::default()
            });
        }
        RunRequest::Step { holder, parallel } => {
            let run = Run::held_by(&facts.view, &holder)?;
            let progress = steps::advance(api, &facts, &headers, run, parallel).await?;
            response = json!(progress);
        }
        RunRequest::Stop { holder } => {
            let mut run = Run::held_by(&facts.view, &holder)?;
            run.stop();
            api.store_maintenance(&facts.view, Some(&run)).await?;
        }
        RunRequest::End { holder, kind } => {
            check_end(&facts, &holder, &kind)?;
            api.store_maintenance(&facts.view, None).await?;
            let left = clean_up(api, &facts, &headers).await;
            response = json!(left);
        }
    }
    Ok(docker_api::json(&response))
}

/// Streams a package to the node that the request names.
pub(crate) async fn upload(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    check_identifier("sha256", request.query.get("sha256"))?;
    let path = format!("{NODE_PATH}?sha256={}", request.query.get("sha256"));
    let name = request.parameter.clone();

    let mut request = request.into_request();
    let body: Body = std::mem::take(request.body_mut());
    let request = redirect(ApiRequest::new(name, request), &path, body)?;
    Ok(docker_api::json(&send_to_node(&cluster, request, UPLOAD_TIMEOUT).await?))
}

/// A record that can't be read may always be removed.
fn check_end(facts: &ClusterFacts, holder: &str, kind: &str) -> Result<(), Fault> {
    let Ok(Some(run)) = Run::load(&facts.view) else { return Ok(()) };
    if run.job.kind() != kind {
        let message = format!("the unfinished run belongs to `{}`", run.job.command());
        return Err(Fault::new(ErrorCode::FailedPrecondition, message));
    }
    run.check_lock(holder, facts.now)
}

/// Has the nodes remove their temporary files, and returns the names of those that haven't.
///
/// It asks all nodes, because they receive their packages before a run is stored.
async fn clean_up(api: &ClusterApi, facts: &ClusterFacts, headers: &HeaderMap) -> Vec<String> {
    let mut left = BTreeSet::new();
    let mut requests = Vec::new();
    for node in facts.view.nodes() {
        left.insert(node.id);
        if facts.connected.contains(&node.id) {
            let api = api.clone();
            let headers = headers.clone();
            let node = std::sync::Arc::clone(node);
            requests.push(async move {
                (node.id, steps::send(&api, &headers, &node, HostRequest::CleanUp).await)
            });
        }
    }

    let deadline = tokio::time::Instant::now() + NODE_TIMEOUT;
    let mut responses = futures::stream::iter(requests).buffer_unordered(NODES_AT_ONCE);
    while let Ok(Some((node, result))) = tokio::time::timeout_at(deadline, responses.next()).await {
        if result.is_ok() {
            left.remove(&node);
        }
    }
    left.into_iter().map(|node| facts.view.node_name(node)).collect()
}

async fn inventory(api: &ClusterApi, job: &Job) -> Inventory {
    let query = format!("checkReboot={}", matches!(job, Job::Reboot { if_required: true, .. }));
    let view = api.snapshot();
    let selected: BTreeSet<NodeId> = select_nodes(&view, job).iter().map(|it| it.id).collect();

    let mut queries = Vec::new();
    for node in view.nodes() {
        if selected.contains(&node.id) {
            queries.push((node.id, query.clone()));
        } else if !node.is_lost() {
            // An aborted run may have left it about to restart.
            queries.push((node.id, "checkReboot=false".to_owned()));
        }
    }
    observe(api, queries, NODE_TIMEOUT).await
}

/// Sends each node its query, and leaves out those that don't respond.
async fn observe(api: &ClusterApi, queries: Vec<(NodeId, String)>, limit: Duration) -> Inventory {
    let mut requests = Vec::new();
    for (node, query) in queries {
        let api = api.clone();
        requests.push(async move {
            let path = format!("{NODE_PATH}?{query}");
            (node, tokio::time::timeout(limit, ask::<HostState>(&api, node, &path)).await)
        });
    }

    let mut hosts = Inventory::new();
    let mut responses = futures::stream::iter(requests).buffer_unordered(NODES_AT_ONCE);
    while let Some((node, response)) = responses.next().await {
        let host = match response {
            Ok(Ok(host)) => host,
            Ok(Err(QueryFailure::OlderRelease)) => {
                HostState { refusal: Some(SkipReason::OlderRelease), ..HostState::default() }
            }
            _ => continue,
        };
        hosts.insert(node, host);
    }
    hosts
}
