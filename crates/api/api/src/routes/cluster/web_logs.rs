//! `/shoal/web/logs`: merges the request logs of all nodes.
//!
//! A client follows the log by asking again with the cursor of the last response. The leader keeps
//! nothing in between, so its successor can continue from the same place.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use docker_api::{ApiRequest, ApiResult, percent_encode};
use futures::StreamExt as _;
use manager::ClusterRequest;
use manager::api::find;
use serde_json::json;
use state::Snapshot;
use types::request_log::{
    ClusterRequests, NodeRequests, RequestCursor, RequestEntry, RequestQuery, Severity, TAIL_MAX,
};
use types::{ErrorCode, Fault, NodeId, Service};

use crate::routes::node_queries::{NODE_TIMEOUT, ask_each_node};
use crate::token_access::{check_stack, is_visible, sees_cluster};

const TAIL_DEFAULT: usize = 100;
const FOLLOWED_MAX: usize = 5 * TAIL_MAX;
const EXPLAINED_MAX: usize = 5;
const EXPLAINED_PERIOD_MS: u64 = 15 * 60 * 1_000;
const EXPLAIN_TIMEOUT: Duration = Duration::from_secs(1);

type Cursors = BTreeMap<NodeId, RequestCursor>;

pub(crate) async fn node_logs(node: Arc<node::Node>, request: ApiRequest) -> ApiResult {
    let query: RequestQuery = serde_json::from_str(request.query.get("query"))
        .map_err(|error| Fault::invalid("query", error.to_string()))?;
    let unknown = || Fault::new(ErrorCode::Unavailable, "its proxy is not responding");
    Ok(docker_api::json(&node.network.web().requests(query).await.ok_or_else(unknown)?))
}

pub(crate) async fn logs(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let given = &request.query;
    let query = RequestQuery {
        statuses: parse_statuses(given.get("status"))?,
        severity: if given.flag("errors") { Severity::ClientError } else { Severity::Normal },
        since_ms: docker_api::time_param(given, "since", cluster.api.now())?,
        tail: given.number("tail")?.unwrap_or(TAIL_DEFAULT),
        ..select(&cluster, given.get("name"))?
    };
    if query.tail > TAIL_MAX {
        return Err(Fault::invalid("tail", format!("use at most {TAIL_MAX}")));
    }
    let cursors = parse_cursors(given.get("cursor"))
        .ok_or_else(|| Fault::invalid("cursor", "use the Cursor of an earlier response"))?;

    Ok(docker_api::json(&collect(&cluster, query, cursors, NODE_TIMEOUT).await?))
}

/// Returns the lines that `shoal explain` shows about a service's failed requests.
pub(crate) async fn recent_errors(
    cluster: &ClusterRequest,
    service: &Service,
) -> Result<Vec<String>, Fault> {
    let mut lines = Vec::new();
    if !service.spec.uses_proxy(cluster.view.label_dialect()) {
        return Ok(lines);
    }
    let query = RequestQuery {
        services: Some(BTreeSet::from([service.id.to_string()])),
        severity: Severity::ServerError,
        since_ms: cluster.api.now().0.saturating_sub(EXPLAINED_PERIOD_MS),
        tail: EXPLAINED_MAX,
        ..RequestQuery::default()
    };
    let found = collect(cluster, query, Cursors::new(), EXPLAIN_TIMEOUT).await?;

    if !found.entries.is_empty() {
        let name = &service.spec.name;
        lines.push(format!("Recent HTTP errors (see `shoal web logs --errors {name}`):"));
        lines.extend(found.entries.iter().map(|entry| format!("  {entry}")));
    }
    let missing = found.missing.iter().take(EXPLAINED_MAX);
    lines.extend(missing.map(|node| format!("Cannot read the HTTP errors of node {node}")));
    Ok(lines)
}

/// Selects the requests for a service or host name that the caller may see. Stacks can share a
/// host name, so it is always the service that decides.
fn select(cluster: &ClusterRequest, name: &str) -> Result<RequestQuery, Fault> {
    let view = &cluster.view;
    let mut query = RequestQuery::default();
    if !sees_cluster(&cluster.caller) {
        let own = view.services().filter(|it| is_visible(&cluster.caller, &it.spec.labels));
        query.services = Some(own.map(|service| service.id.to_string()).collect());
    }
    if name.is_empty() {
        return Ok(query);
    }

    let host = name.trim_end_matches('.').to_ascii_lowercase();
    match find::service(view, name) {
        Ok(service) => {
            check_stack(&cluster.caller, name, service.spec.stack())?;
            query.services = Some(BTreeSet::from([service.id.to_string()]));
        }
        // Requests for a name that nothing serves are logged too.
        Err(_) if name.contains('.') || view.web_certificate(&host).is_some() => {
            let parsed = types::web::parse_host(&host);
            query.host = Some(parsed.map_err(|problem| Fault::invalid("name", problem))?);
        }
        Err(fault) => return Err(fault.hint("run `shoal web ls` to see the names and services")),
    }
    Ok(query)
}

async fn collect(
    cluster: &ClusterRequest,
    query: RequestQuery,
    mut cursors: Cursors,
    timeout: Duration,
) -> Result<ClusterRequests, Fault> {
    let is_following = !cursors.is_empty();
    let limit = if is_following { FOLLOWED_MAX } else { query.tail };
    let path = |node: NodeId| {
        let query = RequestQuery { after: cursors.get(&node).copied(), ..query.clone() };
        format!("/shoal/node/web/logs?query={}", percent_encode(&json!(query).to_string()))
    };
    let mut responses = ask_each_node::<NodeRequests>(cluster, "", &path, timeout)?;

    let mut all = ClusterRequests::default();
    let mut skipped = 0;
    while let Some(response) = responses.next().await {
        let (node, page) = match response {
            Ok(response) => response,
            Err(reason) => {
                all.missing.push(reason.to_string().replace(char::is_control, " "));
                continue;
            }
        };
        let name = cluster.view.node_name(node);
        let before = cursors.insert(node, page.cursor).unwrap_or_default();
        if before.log != 0 && before.log != page.cursor.log {
            all.gaps.push(format!("{name}: its proxy has restarted, so requests may be missing"));
        }
        if page.dropped > 0 {
            all.gaps.push(format!("{name}: up to {} log entries were dropped", page.dropped));
        }

        let entries = page.entries.into_iter().filter(|it| query.has_service(&it.service));
        all.entries.extend(entries.map(|entry| with_names(&cluster.view, &name, entry)));
        all.entries.sort_by(|a, b| a.time.cmp(&b.time));
        let excess = all.entries.len().saturating_sub(limit);
        all.entries.drain(..excess);
        skipped += excess;
    }

    if is_following && skipped > 0 {
        all.gaps.push(format!("{skipped} log entries were dropped; use a narrower filter"));
    }
    all.missing.sort();
    all.cursor = format_cursors(&cursors);
    Ok(all)
}

fn with_names(view: &Snapshot, node: &str, mut entry: RequestEntry) -> RequestEntry {
    node.clone_into(&mut entry.node);
    if let Some(service) = entry.service.parse().ok().and_then(|id| view.service(id)) {
        entry.service.clone_from(&service.spec.name);
    }
    if let Some(task) = entry.task.parse().ok().and_then(|id| view.task(id)) {
        entry.task = find::task_name(view, task);
    }
    entry
}

fn parse_statuses(text: &str) -> Result<Option<RangeInclusive<u16>>, Fault> {
    match (text.parse::<u16>(), text.strip_suffix("xx").map(str::parse::<u16>)) {
        _ if text.is_empty() => Ok(None),
        (Ok(status @ 100..=999), _) => Ok(Some(status..=status)),
        (_, Some(Ok(class @ 1..=5))) => Ok(Some(class * 100..=class * 100 + 99)),
        _ => Err(Fault::invalid("status", "use a code such as 502, or a class such as 5xx")),
    }
}

fn format_cursors(cursors: &Cursors) -> String {
    let texts = cursors.iter().map(|(node, cursor)| {
        let [normal, client, server] = cursor.next;
        format!("{node}.{}.{normal}.{client}.{server}", cursor.log)
    });
    texts.collect::<Vec<_>>().join("_")
}

fn parse_cursors(text: &str) -> Option<Cursors> {
    let parse = |text: &str| {
        let mut fields = text.splitn(5, '.');
        let node = fields.next()?.parse::<NodeId>().ok()?;
        let mut number = || fields.next()?.parse::<u64>().ok();
        Some((node, RequestCursor { log: number()?, next: [number()?, number()?, number()?] }))
    };
    text.split_terminator('_').map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statuses_are_codes_or_classes() {
        assert_eq!(parse_statuses("5xx").unwrap(), Some(500..=599));
        assert_eq!(parse_statuses("404").unwrap(), Some(404..=404));
        assert!(["5", "999xx", "xx"].iter().all(|text| parse_statuses(text).is_err()));
    }
}
