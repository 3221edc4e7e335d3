//! `/shoal/problems` and `/shoal/alerts`. A webhook's URL is accepted, but never returned.

use base::Millis;
use docker_api::object::{AlertRequest, AlertSummary, Problem};
use docker_api::{ApiRequest, ApiResult};
use manager::ClusterRequest;
use manager::api::url_origin;
use types::{Alert, AlertFormat, AlertTarget, Fault, RedactedString, limits};

use crate::server::set_object_name;

pub(crate) async fn problems(cluster: ClusterRequest, _: ApiRequest) -> ApiResult {
    cluster.api.wait_for_sessions().await;
    Ok(docker_api::list(current_problems(&cluster).into_iter()))
}

/// A follower only answers by itself if it can't reach a leader.
pub(super) fn current_problems(cluster: &ClusterRequest) -> Vec<Problem> {
    let sees =
        |problem: &manager::api::Problem| crate::token_access::sees_problem(cluster, problem);
    let all = cluster.api.problems(&cluster.view, !cluster.api.is_leader());
    let (mut found, hidden): (Vec<_>, Vec<_>) = all.into_iter().partition(sees);

    // A token for one stack doesn't see a node's problem, but must learn what it does to the stack.
    found.extend(hidden.into_iter().flat_map(|problem| problem.effects).filter(sees));
    found.sort();
    found.dedup();

    let shown = found.into_iter().map(|problem| Problem {
        kind: problem.kind.name().to_owned(),
        object_type: problem.subject.kind.to_owned(),
        object: problem.subject.name,
        object_id: problem.subject.id,
        message: problem.message,
        hint: problem.hint,
        cause: problem.cause,
    });
    shown.collect()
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
