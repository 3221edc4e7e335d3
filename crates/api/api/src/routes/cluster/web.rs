//! `/shoal/web`: the host names that the proxy serves, their certificates and their traffic.

use std::collections::BTreeMap;
use std::sync::Arc;

use docker_api::object::{
    NameTraffic, WebCa, WebImport, WebKeys, WebPorts, WebRouteSummary, WebStats,
};
use docker_api::{ApiRequest, ApiResult};
use futures::StreamExt as _;
use manager::ClusterRequest;
use node_network::{LATENCY_BOUNDS_MS, NameStats};
use types::web::RouteTarget;
use types::{ErrorCode, Fault};

use crate::routes::node_queries::ask_nodes;
use crate::token_access::is_visible;

pub(crate) async fn list(cluster: ClusterRequest, _: ApiRequest) -> ApiResult {
    Ok(docker_api::json(&routes(&cluster)))
}

/// The routes and certificates that the caller may see.
pub(super) fn routes(cluster: &ClusterRequest) -> Vec<WebRouteSummary> {
    let view = &cluster.view;
    let plan = cluster.api.web_plan(view);
    let settings = view.web_settings();
    let policy = plan.key_policy(view);
    let certificate = |host: &str| {
        let name = plan.certificate_name(host);
        let wanted = plan.certificates.get(name).map(|wanted| wanted.request(&settings));
        let record = view.web_certificate(name).filter(|_| wanted.is_some());
        let served = plan.served_certificate(view, host);
        WebRouteSummary {
            host: host.to_owned(),
            certificate: name.to_owned(),
            issuer: served.map(|it| it.current.issuer.clone()).unwrap_or_default(),
            expires_at: served.map(|it| it.current.not_after).unwrap_or_default(),
            is_pending: wanted.is_some_and(|it| policy.due(record, &it) <= cluster.api.now()),
            error: record.map(|it| it.error.clone()).unwrap_or_default(),
            ..WebRouteSummary::default()
        }
    };

    let summaries = plan.listed_routes().filter_map(|planned| {
        let route = &planned.route;
        let spec = planned.service.and_then(|id| view.service(id)).map(|service| &service.spec);
        spec.is_none_or(|spec| is_visible(&cluster.caller, &spec.labels)).then(|| WebRouteSummary {
            path: route.path.clone(),
            service: spec.map(|spec| spec.name.clone()).unwrap_or_default(),
            target: match &route.target {
                RouteTarget::Service { port, .. } => format!("port {port}"),
                RouteTarget::Redirect(host) => format!("redirect to {host}"),
                RouteTarget::Api => "API".to_owned(),
                RouteTarget::Noop => "middlewares only".to_owned(),
                RouteTarget::Blocked => "blocked".to_owned(),
            },
            ..certificate(&route.host)
        })
    });

    let sees_all = crate::token_access::sees_cluster(&cluster.caller);
    let wildcards = plan.certificates.keys().filter(|name| sees_all && !plan.has_routes(name));
    let wildcards = wildcards
        .map(|name| WebRouteSummary { target: "certificate only".to_owned(), ..certificate(name) });
    summaries.chain(wildcards).collect()
}

pub(crate) async fn preview(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    let labels = Some(request.query.get("labels")).filter(|it| !it.is_empty()).unwrap_or("{}");
    let labels = serde_json::from_str(labels)
        .map_err(|_| Fault::invalid("labels", "use a JSON object whose values are strings"))?;
    Ok(docker_api::json(&cluster.preview_web(labels)?))
}

pub(crate) async fn import(cluster: ClusterRequest, mut request: ApiRequest) -> ApiResult {
    let body: WebImport = request.json().await?;
    Ok(docker_api::json(&cluster.import_certificates(&body.content, body.dry_run).await?))
}

pub(crate) async fn node_ports(node: Arc<node::Node>, _: ApiRequest) -> ApiResult {
    let ports = node.network.web().listening_ports().borrow().clone();
    let unknown = || Fault::new(ErrorCode::Unavailable, "its proxy is not up to date");
    Ok(docker_api::json(&ports.ok_or_else(unknown)?))
}

pub(crate) async fn ports(cluster: ClusterRequest, _: ApiRequest) -> ApiResult {
    let mut responses = ask_nodes::<Vec<u16>>(&cluster, "", "/shoal/node/web/ports".to_owned())?;
    let mut found = WebPorts::default();
    while let Some(response) = responses.next().await {
        match response {
            Ok((_, ports)) if ports.is_empty() => {}
            Ok((node, _)) => found.listening.push(cluster.view.node_name(node)),
            Err(reason) => found.missing.push(reason.to_string()),
        }
    }

    found.listening.sort();
    found.missing.sort();
    Ok(docker_api::json(&found))
}

pub(crate) async fn ca(cluster: ClusterRequest, _: ApiRequest) -> ApiResult {
    Ok(docker_api::json(&WebCa { certificate: cluster.api.web_ca().await?.certificate }))
}

pub(crate) async fn renew(cluster: ClusterRequest, request: ApiRequest) -> ApiResult {
    cluster.renew_certificate(&request.parameter).await?;
    Ok(docker_api::no_content())
}

pub(crate) async fn rotate_keys(cluster: ClusterRequest, _: ApiRequest) -> ApiResult {
    Ok(docker_api::json(&cluster.rotate_web_keys().await?))
}

pub(crate) async fn node_keys(node: Arc<node::Node>, _: ApiRequest) -> ApiResult {
    let unknown = || Fault::new(ErrorCode::Unavailable, "its proxy is not up to date");
    Ok(docker_api::json(&node.network.web().key_ids().await.ok_or_else(unknown)?))
}

/// Compares the keys that each node has with the current ones.
pub(crate) async fn keys(cluster: ClusterRequest, _: ApiRequest) -> ApiResult {
    let keys = cluster.web_key_ids();
    let path = "/shoal/node/web/keys".to_owned();
    let mut responses = ask_nodes::<BTreeMap<String, String>>(&cluster, "", path)?;

    let mut unconfirmed = Vec::new();
    while let Some(response) = responses.next().await {
        match response {
            Ok((_, held)) if held.iter().all(|(name, id)| keys.get(name) == Some(id)) => {}
            Ok((node, _)) => {
                unconfirmed.push(format!("{}: it has an old key", cluster.view.node_name(node)));
            }
            Err(reason) => unconfirmed.push(reason.to_string()),
        }
    }
    unconfirmed.sort();
    Ok(docker_api::json(&WebKeys { keys, unconfirmed }))
}

pub(crate) async fn node_stats(node: Arc<node::Node>, _: ApiRequest) -> ApiResult {
    Ok(docker_api::json(&node.network.web().stats().await))
}

/// Adds up the counters of all nodes.
pub(crate) async fn stats(cluster: ClusterRequest, _: ApiRequest) -> ApiResult {
    let plan = cluster.api.web_plan(&cluster.view);
    let mut sums: BTreeMap<&str, NameStats> =
        plan.routes.keys().map(|(host, _)| (host.as_str(), NameStats::default())).collect();
    let mut missing = Vec::new();
    let mut responses = ask_nodes::<Vec<NameStats>>(&cluster, "", "/shoal/node/web".to_owned())?;
    while !sums.is_empty()
        && let Some(response) = responses.next().await
    {
        let names = response.map_or_else(
            |reason| {
                missing.push(reason.to_string());
                Vec::new()
            },
            |(_, names)| names,
        );
        for stats in names {
            let Some(sum) = sums.get_mut(stats.name.as_str()) else { continue };
            let totals = sum.responses.iter_mut().chain(&mut sum.latency);
            for (total, count) in totals.zip(stats.responses.into_iter().chain(stats.latency)) {
                *total = total.saturating_add(count);
            }
        }
    }
    missing.sort();
    let names = sums.iter().map(|(name, sum)| ((*name).to_owned(), traffic(sum))).collect();
    Ok(docker_api::json(&WebStats { names, missing }))
}

fn traffic(stats: &NameStats) -> NameTraffic {
    let requests = stats.responses.into_iter().fold(0, u64::saturating_add);
    let percentile = |share: f64| {
        let mut seen = 0.0;
        let reaches = |count: &u64| {
            seen += *count as f64;
            seen >= requests as f64 * share
        };
        LATENCY_BOUNDS_MS.get(stats.latency.iter().position(reaches)?).copied()
    };
    NameTraffic {
        requests,
        errors: stats.responses[4],
        median_ms: percentile(0.5),
        p99_ms: percentile(0.99),
    }
}
