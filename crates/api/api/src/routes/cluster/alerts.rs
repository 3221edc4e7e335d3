//! `/shoal/problems` and `/shoal/alerts`. A webhook's URL is accepted, but never returned.

use base::Millis;
use docker_api::object::{AlertRequest, AlertSummary, Problem};
use docker_api::{ApiRequest, ApiResult};
use futures::future::join_all;
use manager::ClusterRequest;
use manager::api::{Finding, Topic, url_origin};
use types::{Alert, AlertFormat, AlertTarget, Diagnosis, Fault, RedactedString, limits};

use crate::server::set_object_name;

/// Each may read a log, and the dashboard asks every few seconds. Later problems keep their message
/// and hint.
const DIAGNOSES_MAX: usize = 20;

pub(crate) async fn problems(cluster: ClusterRequest, _: ApiRequest) -> ApiResult {
    cluster.api.wait_for_sessions().await;
    Ok(docker_api::list(diagnosed_problems(&cluster).await.into_iter()))
}

/// The caller's problems, with a diagnosis for those of services.
pub(super) async fn diagnosed_problems(cluster: &ClusterRequest) -> Vec<Problem> {
    let found = visible_problems(cluster);
    let mut findings = Vec::new();
    {
        let reachability = cluster.reachability_problems();
        let diagnosable = found.iter().enumerate().filter_map(|(index, problem)| {
            let topics = Topic::of_problem(problem.kind);
            let is_diagnosable = problem.subject.kind == "service" && !topics.is_empty();
            let service = cluster.view.service_by_name(&problem.subject.name);
            Some((index, service.filter(|_| is_diagnosable)?, topics))
        });
        for (index, service, topics) in diagnosable.take(DIAGNOSES_MAX) {
            let finding = cluster.diagnose(service, &reachability.reasons(service), topics);
            findings.extend(finding.map(|finding| complete(cluster, index, finding)));
        }
    }

    let mut shown = Vec::from_iter(found.iter().cloned().map(show));
    for (index, mut diagnosis) in join_all(findings).await {
        let step = &mut diagnosis.next_step;
        match &found[index].command {
            // For example, a job's problem stays after its cause is gone, until it has run again.
            Some(command) if step.command.is_empty() => {
                step.text = format!("{}; then run {command}", step.text);
                step.command.clone_from(&command.words);
            }
            _ => shown[index].command_node = None,
        }
        shown[index].hint.clone_from(&step.text);
        shown[index].command.clone_from(&step.command);
        shown[index].diagnosis = Some(diagnosis);
    }
    shown
}

async fn complete(cluster: &ClusterRequest, index: usize, finding: Finding) -> (usize, Diagnosis) {
    // Only the leader has sessions with the nodes.
    match cluster.api.is_leader() {
        true => (index, cluster.quote_log(finding).await),
        false => (index, finding.with_log(&[])),
    }
}

pub(super) fn current_problems(cluster: &ClusterRequest) -> Vec<Problem> {
    visible_problems(cluster).into_iter().map(show).collect()
}

/// A follower only answers by itself if it can't reach a leader.
fn visible_problems(cluster: &ClusterRequest) -> Vec<manager::api::Problem> {
    let sees =
        |problem: &manager::api::Problem| crate::token_access::sees_problem(cluster, problem);
    let all = cluster.api.problems(&cluster.view, !cluster.api.is_leader());
    let (mut found, hidden): (Vec<_>, Vec<_>) = all.into_iter().partition(sees);

    // A token for one stack doesn't see a node's problem, but must learn what it does to the stack.
    found.extend(hidden.into_iter().flat_map(|problem| problem.effects).filter(sees));
    found.sort();
    found.dedup();
    found
}

fn show(problem: manager::api::Problem) -> Problem {
    Problem {
        kind: problem.kind.name().to_owned(),
        object_type: problem.subject.kind.to_owned(),
        object: problem.subject.name,
        object_id: problem.subject.id,
        message: problem.message,
        hint: problem.hint,
        command_node: problem.command.as_ref().and_then(|it| it.node.clone()),
        command: problem.command.map(|it| it.words).unwrap_or_default(),
        cause: problem.cause,
        diagnosis: None,
    }
}

pub(crate) async fn list(cluster: ClusterRequest, _: ApiRequest) -> ApiResult {
    let summary = |alert: &Alert| {
        let target = &alert.target;
        let status = cluster.api.alert_status(&target.name);
        AlertSummary {
            name: target.name.clone(),
            origin: url_origin(&target.url.0),
            format: target.format.name().to_owned(),
            period_ms: target.period.0,
            open: alert.open.len() as u64,
            queued: alert.queue.len() as u64,
            last_sent_age_ms: status.last_success.map(|at| cluster.api.now().since(at).0),
            error: status.error.unwrap_or_default(),
        }
    };
    Ok(docker_api::json(&cluster.view.alerts().map(|alert| summary(alert)).collect::<Vec<_>>()))
}

pub(crate) async fn create(cluster: ClusterRequest, mut request: ApiRequest) -> ApiResult {
    let AlertRequest { name, url, format, period_ms } = request.json().await?;
    set_object_name(&request, &name);
    let wanted = if format.is_empty() { AlertFormat::Json.name() } else { &format };
    let format = AlertFormat::ALL.into_iter().find(|known| known.name() == wanted);
    let format = format
        .ok_or_else(|| Fault::invalid("Format", "use json, slack, discord, ntfy or heartbeat"))?;
    let period = period_ms.map_or(limits::ALERT_DELAY_DEFAULT, Millis);
    cluster.add_alert(AlertTarget { name, url: RedactedString(url), format, period }).await?;
    Ok(docker_api::no_content())
}

pub(crate) async fn test(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    cluster.test_alert(&request.parameter).await?;
    Ok(docker_api::no_content())
}

pub(crate) async fn remove(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    cluster.remove_alert(&request.parameter).await?;
    Ok(docker_api::no_content())
}
