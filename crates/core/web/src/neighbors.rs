//! Finds the services that a change to one service's routes can affect, or be affected by.
//!
//! Deriving the plan for the whole cluster on each request would make the time to deploy grow with
//! the square of the number of routes. Routes from `shoal.http` only interact if they share a host,
//! so searching the labels as text is enough to rule out almost all other services.

use std::sync::Arc;

use state::Snapshot;
use types::web::{HTTP, HTTP_FORWARD_AUTH, HTTP_PREVIEW, HTTP_REDIRECT};
use types::{Service, ServiceId, ServiceSpec, limits};

use crate::checks::proxy_ports;
use crate::plan::{has_labels, is_traefik_label, labeled_services};

/// Returns the services to derive a plan from, in order to check this new spec. They include the
/// service `id` if it has routes.
pub(crate) fn services_around<'a>(
    view: &'a Snapshot,
    id: Option<ServiceId>,
    spec: &ServiceSpec,
) -> Vec<&'a Arc<Service>> {
    let all = labeled_services(view);
    neighbors(view, &all, id, spec).unwrap_or(all)
}

/// Returns `None` if any of the services may matter.
fn neighbors<'a>(
    view: &Snapshot,
    all: &[&'a Arc<Service>],
    id: Option<ServiceId>,
    spec: &ServiceSpec,
) -> Option<Vec<&'a Arc<Service>>> {
    let old = id.and_then(|id| view.service(id)).map(|it| &*it.spec).filter(|it| has_labels(it));
    // Other services may have named it without its former stack's prefix.
    if old.is_some_and(|old| old.stack() != spec.stack()) {
        return None;
    }

    let mut hosts = Vec::new();
    for changed in old.into_iter().chain([spec]) {
        if reaches_further(changed) || proxy_ports(changed).next().is_some() {
            return None;
        }
        let routes = changed.web(view.label_dialect()).ok()?.routes;
        hosts.extend(routes.into_iter().map(|route| route.host));
    }
    if hosts.iter().any(|host| host.contains('*')) {
        return None;
    }

    // Within its stack, a login service can be named without the stack's prefix.
    let prefix = spec.stack().map(|stack| format!("{stack}_")).unwrap_or_default();
    let name = spec.name.strip_prefix(&prefix).unwrap_or(&spec.name).to_ascii_lowercase();
    let api_route = usize::from(view.web_settings().api_name.is_some());
    let mut routes = api_route + route_count(spec);
    let mut found = Vec::new();
    for &service in all {
        let other = &*service.spec;
        let login = other.labels.get(HTTP_FORWARD_AUTH);
        let is_neighbor = Some(service.id) == id
            || login.is_some_and(|url| url.to_ascii_lowercase().contains(&name))
            || name_lists(other).any(|list| may_name(list, &hosts));

        if other.labels.keys().any(|key| is_traefik_label(key)) || is_neighbor && login.is_some() {
            return None;
        }
        found.extend(is_neighbor.then_some(service));
        routes += if Some(service.id) == id { 0 } else { route_count(other) };
    }

    // At the limit, one more route can displace any other.
    (routes <= limits::WEB_ROUTES_MAX).then_some(found)
}

/// `true` if the service's routes depend on services that have other hosts.
fn reaches_further(spec: &ServiceSpec) -> bool {
    spec.labels.keys().any(|key| is_traefik_label(key) || key == HTTP_FORWARD_AUTH)
}

fn name_lists(spec: &ServiceSpec) -> impl Iterator<Item = &String> {
    [HTTP, HTTP_REDIRECT, HTTP_PREVIEW].into_iter().filter_map(|label| spec.labels.get(label))
}

fn may_name(list: &str, hosts: &[String]) -> bool {
    let list = list.to_ascii_lowercase();
    !list.is_ascii() || list.contains('*') || hosts.iter().any(|host| list.contains(host))
}

/// An upper bound. A preview name gets a route for each path of the service's first host.
fn route_count(spec: &ServiceSpec) -> usize {
    let items: usize = name_lists(spec).map(|list| list.split([',', '\n']).count()).sum();
    if spec.labels.contains_key(HTTP_PREVIEW) { 2 * items } else { items }
}
