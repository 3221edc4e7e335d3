//! Performs one step of a rolling upgrade or reboot, and stores its result.

use std::time::Duration;

use docker_api::ApiRequest;
use http::{HeaderMap, Request, header};
use maintenance::{
    ClusterFacts, HostRequest, NextNodes, NodeStep, Phase, Progress, Restart, Run,
    decide_next_nodes, decide_node_step,
};
use manager::ClusterApi;
use serde_json::{Value as Json, json};
use types::{ErrorCode, Fault, Node};

use super::{NODE_PATH, NODE_TIMEOUT, observe};
use crate::routes::cluster::node_disks::send_to_node_id;

/// A node that has just gone down must not hold up the renewal of the lock.
const OBSERVE_TIMEOUT: Duration = Duration::from_secs(5);

/// `headers` identify the caller in the nodes' logs.
pub(super) async fn advance(
    api: &ClusterApi,
    facts: &ClusterFacts,
    headers: &HeaderMap,
    mut run: Run,
    parallel: usize,
) -> Result<Progress, Fault> {
    let before = run.nodes.clone();
    let mut progress = Progress::default();
    // A command that has missed the response with the failure must not carry on.
    if run.expires == base::Timestamp::ZERO {
        progress.failure = Some("the run has stopped after a failure".to_owned());
        return Ok(progress);
    }

    let steps = decide_steps(api, facts, &run).await;
    if steps.is_empty() {
        start_next(facts, &mut run, parallel, &mut progress);
    }
    for (node, step) in steps {
        let name = node.hostname();
        match perform(api, facts, headers, &mut run, node, step).await {
            Ok(None) => progress.completed.push(name.to_owned()),
            Ok(Some(activity)) => progress.waiting.push(format!("{name}: {activity}")),
            Err(fault) if fault.code == ErrorCode::Unavailable => {
                progress.waiting.push(format!("{name}: {fault}"));
            }
            Err(fault) => {
                let _ = send(api, headers, node, HostRequest::Finish { installed: None }).await;
                run.nodes.insert(node.id.to_string(), Phase::Waiting);
                progress.failure = Some(format!("cannot {} {name}: {fault}", run.job.kind()));
                break;
            }
        }
    }

    match progress.failure {
        Some(_) => run.stop(),
        None => run.renew(api.now()),
    }
    api.store_maintenance(&facts.view, Some(&run)).await?;
    progress.has_advanced = run.nodes != before;
    progress.remaining = run.remaining(&facts.view);
    Ok(progress)
}

/// Asks the nodes that are under way for their state, and returns the next step of each.
pub(super) async fn decide_steps<'a>(
    api: &ClusterApi,
    facts: &'a ClusterFacts,
    run: &Run,
) -> Vec<(&'a Node, NodeStep)> {
    let mut nodes = run.phases(&facts.view);
    nodes.retain(|(_, phase)| phase.is_under_way());
    let mut queries = Vec::new();
    for (node, phase) in &nodes {
        let attempt = if let Phase::Restarting(it) = phase { it.attempt.as_str() } else { "" };
        queries.push((node.id, format!("attempt={attempt}")));
    }

    let hosts = observe(api, queries, OBSERVE_TIMEOUT).await;
    let steps = nodes.into_iter().map(|(node, phase)| {
        (node, decide_node_step(facts, &run.job, node, &phase, hosts.get(&node.id)))
    });
    steps.collect()
}

fn start_next(facts: &ClusterFacts, run: &mut Run, parallel: usize, progress: &mut Progress) {
    match decide_next_nodes(facts, run, parallel) {
        NextNodes::Start(ids) => {
            run.nodes.extend(ids.iter().map(|id| (id.to_string(), Phase::Preparing)));
        }
        NextNodes::Wait(reason) => progress.waiting.push(reason),
        NextNodes::Finished => {
            let skipped = run.skipped(&facts.view);
            progress.is_complete = skipped.is_empty();
            progress.failure = (!skipped.is_empty()).then(|| skipped.join("\n"));
        }
    }
}

/// Returns what the node is doing now, or `None` if it is done.
pub(super) async fn perform(
    api: &ClusterApi,
    facts: &ClusterFacts,
    headers: &HeaderMap,
    run: &mut Run,
    node: &Node,
    step: NodeStep,
) -> Result<Option<String>, Fault> {
    let activity = match step {
        NodeStep::Wait(reason) => reason,
        NodeStep::BeginRestart(from) => {
            let mut restart =
                Restart { attempt: run.holder.clone(), from, unlock_certificate: None };
            if node.manager.is_some() && facts.view.cluster().is_some_and(|it| it.spec.autolock) {
                let certificate = send(api, headers, node, HostRequest::PrepareUnlock).await?;
                restart.unlock_certificate = certificate.as_str().map(str::to_owned);
            }
            run.nodes.insert(node.id.to_string(), Phase::Restarting(restart));
            "ready to restart".to_owned()
        }
        NodeStep::HandOverLeadership => {
            api.hand_over_for_maintenance(facts).await;
            "handing over the leadership".to_owned()
        }
        NodeStep::Send(request) => {
            // The lock may have expired while the nodes were being asked.
            Run::held_by(&api.snapshot(), &run.holder)
                .map_err(|fault| Fault { code: ErrorCode::Unavailable, ..fault })?;
            send(api, headers, node, request).await?;
            format!("starting the {}", run.job.kind())
        }
        NodeStep::Finish { installed } => {
            send(api, headers, node, HostRequest::Finish { installed }).await?;
            run.nodes.insert(node.id.to_string(), Phase::Done);
            return Ok(None);
        }
        NodeStep::Fail(reason) => return Err(Fault::new(ErrorCode::FailedPrecondition, reason)),
    };
    Ok(Some(activity))
}

pub(super) async fn send(
    api: &ClusterApi,
    headers: &HeaderMap,
    node: &Node,
    wanted: HostRequest,
) -> Result<Json, Fault> {
    let mut request = Request::post(NODE_PATH)
        .header(header::CONTENT_TYPE, "application/json")
        .body(docker_api::full(json!(wanted).to_string()))
        .map_err(|error| Fault::new(ErrorCode::Internal, error.to_string()))?;
    crate::caller::inherit_caller(&mut request, headers);
    send_to_node_id(api, node.id, ApiRequest::new(String::new(), request), NODE_TIMEOUT).await
}
