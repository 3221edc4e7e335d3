//! Records which services' routes depend on each other, and on which secrets and login services.
//!
//! Routes from `shoal.http` only interact if they share a host. Traefik's routers can share
//! middlewares, and can match hosts that they don't name, so they all count as linked.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use state::Snapshot;
use types::web::{Middleware, RouteStep, WebRoute, WebSpec};
use types::{ServiceId, ServiceSpec};

use crate::delegation::all_steps;
use crate::delivery::Serving;
use crate::refresh::Rules;
use crate::traefik_file::load_traefik_file;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Link {
    /// The routes of all services that have this link are derived together.
    Host(String),
    /// The same, for every service with a Traefik router or middleware, or a wildcard.
    Traefik,
    /// The routes read the service with this name, in lower case.
    Login(String),
    /// The routes read the secret with this name.
    Secret(String),
}

/// A service with the labels of routes, as the plan last saw it.
#[derive(Debug)]
pub(crate) struct LinkedService {
    pub spec: Arc<ServiceSpec>,
    pub serving: Serving,
    pub links: BTreeSet<Link>,
    /// An upper bound for its share of the cluster's limit.
    pub routes: usize,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Links {
    services: OrdMap<ServiceId, Arc<LinkedService>>,
    index: OrdSet<(Link, ServiceId)>,
    /// The services whose routes change ports when a new task listens.
    changing_ports: OrdSet<ServiceId>,
    /// The hosts and login services in Traefik's file and in the cluster's settings.
    shared: Arc<BTreeSet<Link>>,
    routes: usize,
}

impl Links {
    pub(crate) fn new(view: &Snapshot, rules: &Rules) -> Self {
        let file = load_traefik_file(view, &rules.settings).unwrap_or_default();
        let members = file.middlewares.values().flat_map(|it| it.steps.iter().flatten());
        let steps = members.chain(&rules.settings.traefik_middlewares);
        let logins = steps.filter_map(login_of).map(|name| Link::Login(name.to_lowercase()));
        let hosts = file.routes.iter().map(|route| Link::Host(route.host.clone()));
        Self { shared: Arc::new(logins.chain(hosts).collect()), ..Self::default() }
    }

    pub(crate) fn describe(
        &self,
        spec: &Arc<ServiceSpec>,
        web: &WebSpec,
        serving: Serving,
    ) -> LinkedService {
        let routes = || web.routes.iter().chain(&web.hostless);
        // Within its stack, a secret or a service can be named without the stack's prefix.
        let spellings = |name: &str| {
            spec.stack().map(|stack| format!("{stack}_{name}")).into_iter().chain([name.to_owned()])
        };
        let logins = all_steps(web).filter_map(login_of).flat_map(spellings);

        let mut links = BTreeSet::from_iter(routes().map(|route| Link::Host(route.host.clone())));
        links.extend(logins.map(|name| Link::Login(name.to_lowercase())));
        links.extend(routes().flat_map(WebRoute::secrets).flat_map(spellings).map(Link::Secret));

        let is_in_file = |link: &Link| matches!(link, Link::Host(_)) && self.shared.contains(link);
        if !web.middlewares.is_empty()
            || routes().any(reaches_further)
            || links.iter().any(is_in_file)
        {
            links.insert(Link::Traefik);
        }
        LinkedService { spec: Arc::clone(spec), serving, links, routes: routes().count() }
    }

    pub(crate) fn service(&self, id: ServiceId) -> Option<&LinkedService> {
        self.services.get(&id).map(|service| &**service)
    }

    /// Replaces or removes a service, and returns the links that it had.
    pub(crate) fn set(&mut self, id: ServiceId, new: Option<LinkedService>) -> BTreeSet<Link> {
        let old = self.services.remove(&id);
        for link in old.iter().flat_map(|old| &old.links) {
            self.index.remove(&(link.clone(), id));
        }
        self.changing_ports.remove(&id);
        self.routes -= old.as_ref().map_or(0, |old| old.routes);

        if let Some(new) = new {
            self.index.extend(new.links.iter().map(|link| (link.clone(), id)));
            self.changing_ports.extend(new.serving.depends_on_tasks().then_some(id));
            self.routes += new.routes;
            self.services.insert(id, Arc::new(new));
        }
        old.map(|old| old.links.clone()).unwrap_or_default()
    }

    pub(crate) fn changing_ports(&self) -> impl Iterator<Item = ServiceId> {
        self.changing_ports.iter().copied()
    }

    /// `true` if there may be too many routes. One more can then displace any other.
    pub(crate) fn may_exceed_limit(&self, view: &Snapshot) -> bool {
        self.routes > view.web_routes_max()
    }

    /// The services that have this link. What the settings read is read by every Traefik router.
    pub(crate) fn holders(&self, link: &Link) -> Vec<ServiceId> {
        let own = |link: &Link| {
            let range = (link.clone(), ServiceId::MIN)..=(link.clone(), ServiceId::MAX);
            self.index.range(range).map(|(_, id)| *id)
        };
        let is_shared = matches!(link, Link::Login(_)) && self.shared.contains(link);
        own(link).chain(is_shared.then(|| own(&Link::Traefik)).into_iter().flatten()).collect()
    }

    /// Adds every service that interacts with `members`, or that has one of the `former` links.
    /// Returns the links of them all.
    pub(crate) fn close_over(
        &self,
        members: &mut BTreeSet<ServiceId>,
        former: BTreeSet<Link>,
    ) -> BTreeSet<Link> {
        let links_of = |id: ServiceId| self.service(id).into_iter().flat_map(|it| it.links.clone());
        let mut pending = Vec::from_iter(former);
        pending.extend(members.iter().copied().flat_map(links_of));

        let mut reached = BTreeSet::new();
        while let Some(link) = pending.pop() {
            if !reached.insert(link.clone()) || matches!(link, Link::Login(_) | Link::Secret(_)) {
                continue;
            }
            if link == Link::Traefik {
                pending.extend(self.shared.iter().cloned());
            }
            for id in self.holders(&link) {
                if members.insert(id) {
                    pending.extend(links_of(id));
                }
            }
        }
        reached
    }
}

fn login_of(step: &RouteStep) -> Option<&str> {
    match step {
        RouteStep::Ready(Middleware::ForwardAuth(login)) => Some(&login.service),
        _ => None,
    }
}

/// `true` if the route can interact with the routes of other hosts.
fn reaches_further(route: &WebRoute) -> bool {
    route.router.is_some()
        || route.host.contains('*')
        || route.steps.iter().any(|step| matches!(step, RouteStep::Named(_)))
}
