//! Checks a request against the names, ports and secrets that the cluster has.

use std::collections::BTreeSet;

use state::Snapshot;
use types::web::{
    CertificateSource, HTTP, HTTP_AUTH, HTTP_CERT, HTTP_CLIENTS, HTTP_PORT, HTTP_PREVIEW,
    HTTP_PRIORITY, HTTPS_PORT, WebSpec, host_matches,
};
use types::{ErrorCode, Fault, PortProtocol, ServiceId, ServiceSpec};

use crate::plan::{Owner, has_labels, is_listed};
use crate::{WebPlan, WebProblem};

/// Checks a new spec for the service `id`, or for a new service, and returns its routes. The
/// warnings include the routes that it leaves blocked. `plan` returns the plan for `view`.
///
/// # Errors
/// Fails if a label is invalid, a name or port is taken, or a secret is missing.
pub fn check_service(
    view: &Snapshot,
    plan: impl FnOnce() -> WebPlan,
    id: Option<ServiceId>,
    spec: &ServiceSpec,
) -> Result<WebSpec, Fault> {
    let dialect = view.label_dialect();
    let mut web = spec.public_web(dialect, &view.web_settings())?;
    web.warnings.append(&mut web.rejections);
    let had_labels = id.and_then(|id| view.service(id)).is_some_and(|it| has_labels(&it.spec));
    if !had_labels && !has_labels(spec) && proxy_ports(spec).next().is_none() {
        return Ok(web);
    }

    let plan = plan();
    let own = id.into_iter().flat_map(|id| plan.routes_of(id));
    let others = plan.listed_count - own.filter(|(key, it)| is_listed(key, it)).count();
    let known = id.and_then(|id| view.service(id));
    let is_new = |port: &u16| known.is_none_or(|it| proxy_ports(&it.spec).all(|old| old != *port));
    if let Some(port) = proxy_ports(spec).find(is_new).filter(|_| others > 0) {
        let message = format!("port {port} is used by the cluster's HTTP proxy");
        let hint = "publish a different port, or serve the service by name with --http";
        return Err(Fault::invalid("--publish", message).hint(hint));
    }
    if !web.routes.is_empty() && others + web.routes.len() > view.web_routes_max() {
        let message = format!("a cluster can have at most {} routes", view.web_routes_max());
        return Err(Fault::invalid(HTTP, message));
    }
    check_conflicts(view, &plan, id, &web)?;
    crate::delegation::check_running_updates(view, id, spec, &web)?;
    check_new_users(view, known.map(|it| &*it.spec), spec, &web)?;
    check_names_and_secrets(view, spec, &mut web)?;

    let changed = Owner { id: id.unwrap_or(ServiceId::MAX), spec };
    add_consequences(view, &plan, changed, &mut web.warnings);
    if !web.routes.is_empty() {
        web.warnings.extend(proxy_warnings(view, id, spec));
    }
    Ok(web)
}

/// A list that the service already uses isn't checked again, because it may be from a release that
/// accepted more.
fn check_new_users(
    view: &Snapshot,
    stored: Option<&ServiceSpec>,
    spec: &ServiceSpec,
    web: &WebSpec,
) -> Result<(), Fault> {
    let label = spec.labels.get(HTTP_AUTH).filter(|_| !web.routes.is_empty());
    let is_new = |name: &&String| stored.and_then(|it| it.labels.get(HTTP_AUTH)) != Some(name);
    let Some(secret) = label.filter(is_new).and_then(|name| view.secret_for(spec, name.trim()))
    else {
        return Ok(());
    };
    let Ok(Ok(text)) = secret.spec.stored_content().map(base::decode_text) else { return Ok(()) };

    types::web::check_users(&text).map_err(|reason| {
        Fault::invalid(HTTP_AUTH, format!("secret {}: {reason}", secret.spec.name))
            .hint("correct the secret's content: `htpasswd -nB USER` prints a valid line")
    })
}

fn check_names_and_secrets(
    view: &Snapshot,
    spec: &ServiceSpec,
    web: &mut WebSpec,
) -> Result<(), Fault> {
    let api_name = view.web_settings().api_name;
    for route in &web.routes {
        let host = route.host.as_str();
        let label = if route.is_preview { HTTP_PREVIEW } else { HTTP };
        if api_name.as_deref() == Some(host) {
            return Err(taken(label, format!("{host} is the name of the cluster's API")));
        }
        if route.certificate != CertificateSource::None
            && api_name.as_ref().is_some_and(|name| host_matches(host, name))
        {
            web.warnings.push(format!(
                "{host} covers the API's name, so workers pass its connections to port \
                 {HTTPS_PORT} of a manager"
            ));
        }
        for name in route.secrets() {
            let problem = match view.secret_for(spec, name).map(|it| it.spec.stored_content()) {
                Some(Ok(_)) => continue,
                Some(Err(problem)) => problem,
                None => format!("secret not found: {name}"),
            };
            let names_it = |it: &&str| spec.labels.get(*it).is_some_and(|it| it.trim() == name);
            let label = [HTTP_AUTH, HTTP_CERT, HTTP_CLIENTS].into_iter().find(names_it);
            let fault = Fault::invalid(label.unwrap_or(HTTP), problem);
            return Err(match label {
                _ if view.secret_for(spec, name).is_some() => fault,
                _ if name != types::OFF => fault.hint(format!(
                    "correct the name, or create the secret with `shoal secret create {name} FILE`"
                )),
                Some(HTTP_CERT) => fault.hint(format!("for plain HTTP, use {HTTP_CERT}=none")),
                _ => fault.hint("this label names a secret: to turn it off, remove it"),
            });
        }
        crate::catalog::check_secrets(view, spec, route).map_err(|it| Fault::invalid(HTTP, it))?;
    }
    Ok(())
}

fn check_conflicts(
    view: &Snapshot,
    plan: &WebPlan,
    id: Option<ServiceId>,
    web: &WebSpec,
) -> Result<(), Fault> {
    let neighbors = web.routes.iter().flat_map(|route| plan.routes_on(&route.host));
    let neighbors: BTreeSet<_> =
        neighbors.filter_map(|(_, it)| it.service).filter(|other| Some(*other) != id).collect();

    let settings = view.web_settings();
    for other in neighbors.into_iter().filter_map(|id| view.service(id)) {
        let theirs = other.spec.public_web(view.label_dialect(), &settings).unwrap_or_default();
        let found =
            web.routes.iter().find(|own| theirs.routes.iter().any(|it| it.conflicts_with(own)));
        let Some(route) = found else { continue };

        let label = if route.is_preview { HTTP_PREVIEW } else { HTTP };
        let priority = if route.router.is_some() { "router priority" } else { HTTP_PRIORITY };
        let message =
            format!("{}{} is already used by service {}", route.host, route.path, other.spec.name);
        let hint = format!("use another name or path; to take it over, set a higher {priority}");
        return Err(taken(label, message).hint(hint));
    }
    Ok(())
}

/// Adds the problems that the service will have, and those that it will cause for others.
fn add_consequences(
    view: &Snapshot,
    before: &WebPlan,
    changed: Owner<'_>,
    warnings: &mut Vec<String>,
) {
    let (after, affected) = before.with_change(view, changed);
    for id in affected {
        let problems = after.problems(view, id);
        for problem in problems.into_iter().filter(|it| it.code != WebProblem::CERTIFICATE) {
            let is_relevant = id == changed.id || !before.problems(view, id).contains(&problem);
            if is_relevant && !warnings.contains(&problem.message) {
                warnings.push(problem.message);
            }
        }
    }
}

/// Describes the nodes and services that keep the proxy from working.
fn proxy_warnings(view: &Snapshot, id: Option<ServiceId>, spec: &ServiceSpec) -> Vec<String> {
    let mut warnings = Vec::new();

    let requests = [HTTP_PORT, HTTPS_PORT]
        .into_iter()
        .flat_map(|port| view.services_requesting_port(PortProtocol::Tcp, port));
    let publishers: BTreeSet<ServiceId> = requests.map(|(_, service)| service).collect();
    let others = publishers.into_iter().filter(|service| Some(*service) != id);
    let publishers = others.filter_map(|service| view.service(service));
    for spec in publishers.map(|service| &*service.spec).chain([spec]) {
        warnings.extend(proxy_ports(spec).map(|port| {
            let name = &spec.name;
            format!("the proxy cannot use port {port} while service {name} publishes it")
        }));
    }
    warnings
}

/// # Errors
/// Fails if a service has a route on this host.
pub fn check_api_name(view: &Snapshot, plan: &WebPlan, name: &str) -> Result<(), Fault> {
    let routes = plan.routes_on(name).map(|(_, planned)| planned);
    match routes.filter_map(|it| view.service(it.service?)).next() {
        Some(owner) => {
            Err(taken("--api-name", format!("{name} is used by service {}", owner.spec.name)))
        }
        None => Ok(()),
    }
}

fn taken(field: &str, message: String) -> Fault {
    Fault { code: ErrorCode::Conflict, ..Fault::invalid(field, message) }
}

/// The ports of the proxy that a service publishes.
pub(crate) fn proxy_ports(spec: &ServiceSpec) -> impl Iterator<Item = u16> {
    let tcp = spec.ports().iter().filter(|port| port.protocol == PortProtocol::Tcp);
    tcp.map(|port| port.published).filter(|port| [HTTP_PORT, HTTPS_PORT].contains(port))
}
