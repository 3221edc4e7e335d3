//! Reports what the proxy would do with each Traefik router under other cluster settings.

use std::collections::BTreeSet;

use base::Timestamp;
use state::Snapshot;
use types::web::{
    CertificateOutlook, EntryPoints, HTTP, ProxyRoute, RouteTarget, RouterOutlook, WebPreview,
};
use types::{ClusterSpec, Service, ServiceSpec};

use crate::certificates::WantedCertificate;
use crate::checks::proxy_ports;
use crate::plan::Owner;
use crate::refresh::Rules;
use crate::{KeyPolicy, WebPlan, WebProblem};

#[must_use]
pub fn preview(view: &Snapshot, spec: &ClusterSpec, now: Timestamp) -> WebPreview {
    let plan = WebPlan::with_settings(view, spec);
    let mut report = WebPreview::default();
    for service in view.services() {
        let routers: Vec<_> = router_names(&service.spec)
            .iter()
            .map(|(protocol, name)| outlook(view, &plan, service, protocol, name))
            .collect();
        let others = plan
            .problems(view, service.id)
            .into_iter()
            .filter(|problem| !routers.iter().any(|it| it.reason.contains(&problem.message)));
        report.warnings.extend(others.map(|it| format!("{}: {}", service.spec.name, it.message)));
        report.routers.extend(routers);
        if is_old_proxy(&service.spec) {
            report.warnings.extend(removal_warnings(view, spec, &plan, service));
        }
    }
    report.routers.sort_by(|a, b| a.service.cmp(&b.service));
    report.warnings.sort();

    let policy = KeyPolicy::new(view);
    let request = WantedCertificate::Acme.request(&spec.web_settings());
    let names: BTreeSet<_> = plan.certificates.keys().chain(plan.covered.keys()).collect();
    for name in names {
        let record = view.web_certificate(name).filter(|it| it.current.is_from_acme());
        let (needs_order, source) = match (plan.certificates.get(name), record) {
            (None, _) => (false, format!("covered by {}", plan.certificate_name(name))),
            (Some(WantedCertificate::ClusterCa), _) => (false, "the cluster's CA".to_owned()),
            (Some(WantedCertificate::Secret { name, .. }), _) => (false, format!("secret {name}")),
            (_, Some(it)) if it.failures == 0 && policy.due(record, &request) > now => {
                (false, format!("valid until {}", it.current.not_after))
            }
            (_, Some(it)) => (true, format!("would be renewed, expires {}", it.current.not_after)),
            _ if name.starts_with('*') => (true, "would be ordered with acme_dns_hook".to_owned()),
            _ => (true, "would be ordered".to_owned()),
        };
        report.certificates.push(CertificateOutlook { name: name.clone(), needs_order, source });
    }
    report
}

fn is_old_proxy(spec: &ServiceSpec) -> bool {
    let image = spec.task.container.image.rsplit('/').next().unwrap_or_default();
    image.split([':', '@']).next() == Some("traefik") || proxy_ports(spec).next().is_some()
}

/// Describes what other services lose together with the middlewares in the old proxy's labels.
fn removal_warnings(
    view: &Snapshot,
    cluster: &ClusterSpec,
    plan: &WebPlan,
    proxy: &Service,
) -> Vec<String> {
    let mut bare = ServiceSpec::clone(&proxy.spec);
    bare.labels.clear();
    let change = Some(Owner { id: proxy.id, spec: &bare });
    let after = WebPlan::derive(view, Rules::with_settings(view, cluster), change);

    let mut warnings = Vec::new();
    for service in view.services() {
        let known = plan.problems(view, service.id);
        let new = after.problems(view, service.id).into_iter().filter(|it| !known.contains(it));
        warnings.extend(new.map(|it| {
            format!("{}: once you remove {}, {}", service.spec.name, bare.name, it.message)
        }));
    }
    warnings
}

/// Returns each router's protocol and name. The plan lacks routers that can't be parsed.
fn router_names(spec: &ServiceSpec) -> BTreeSet<(String, String)> {
    if spec.labels.get("traefik.enable").is_some_and(|it| it.eq_ignore_ascii_case("false")) {
        return BTreeSet::new();
    }

    let read = |label: &String| {
        let label = label.to_ascii_lowercase();
        let (protocol, rest) = label.strip_prefix("traefik.")?.split_once(".routers.")?;
        Some((protocol.to_owned(), rest.split('.').next()?.to_owned()))
    };
    spec.labels.keys().filter_map(read).collect()
}

fn outlook(
    view: &Snapshot,
    plan: &WebPlan,
    service: &Service,
    protocol: &str,
    router: &str,
) -> RouterOutlook {
    let mut outlook = RouterOutlook {
        service: service.spec.name.clone(),
        router: router.to_owned(),
        ..RouterOutlook::default()
    };
    if protocol != "http" {
        outlook.reason = format!("{protocol} routers are not supported: publish the port instead");
        return outlook;
    }

    let id = format!("{}/{router}", service.spec.name);
    let all = plan.routes.values().map(|it| &it.route);
    let routes: Vec<_> = all.filter(|it| it.router.eq_ignore_ascii_case(&id)).collect();
    outlook.names = routes.iter().map(|it| format!("{}{}", it.host, it.path)).collect();
    outlook.is_served = !routes.is_empty() && routes.iter().all(|it| works(plan, it));

    if routes.is_empty() && service.spec.labels.contains_key(HTTP) {
        outlook.reason = format!("{HTTP} takes precedence: remove the router's labels");
    } else if !outlook.is_served {
        outlook.reason = reason(&plan.problems(view, service.id), &outlook);
    }
    outlook
}

fn works(plan: &WebPlan, route: &ProxyRoute) -> bool {
    let is_plain = |it: &ProxyRoute| it.options.entry_points == EntryPoints::Plain;
    let mut others = plan.routes.values().map(|it| &it.route).filter(|it| it.host == route.host);
    if route.target == RouteTarget::Blocked {
        // Such a router still redirects to its twin for HTTPS.
        return is_plain(route)
            && !route.options.allows_http
            && others.any(|it| !is_plain(it) && it.path == route.path);
    }

    !others.any(|it| {
        it.target == RouteTarget::Blocked
            && it.rule.is_none()
            && it.rank > route.rank
            && is_plain(it) == is_plain(route)
            && route.path.starts_with(&it.path)
    })
}

/// Shows the most specific of the service's problems. The rest are listed as warnings.
fn reason(problems: &[WebProblem], router: &RouterOutlook) -> String {
    let relevance = |problem: &&WebProblem| {
        let text = &problem.message;
        let names_it = text.contains(&format!(" {}:", router.router))
            || router.names.iter().any(|name| text.starts_with(&format!("{name} ")));
        (problem.code == WebProblem::NOT_SERVED, names_it)
    };
    let best =
        problems.iter().filter(|it| it.code != WebProblem::CERTIFICATE).max_by_key(relevance);
    best.map_or("another route takes its requests", |it| it.message.as_str()).to_owned()
}
