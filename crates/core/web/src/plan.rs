//! Derives the cluster's routes and wanted certificates from its services.
//!
//! The plan is made of persistent maps, so a copy is cheap, and [`WebPlan::refresh`] only derives
//! the parts again that a change can affect.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use state::Snapshot;
use types::web::{
    ANY_HOST, CertificateSource, EntryPoints, LabelDialect, Middleware, ProxyRoute, RouteAction,
    RouteTarget, WebRoute, WebSpec, is_private_name,
};
use types::{ClusterSpec, Fault, ServiceId, ServiceSpec};

use crate::WebProblem;
use crate::catalog::Catalog;
use crate::certificates::WantedCertificate;
use crate::links::Links;
use crate::priorities::{self, Candidate};
use crate::problems::add_once;
use crate::refresh::{Basis, Rules};
use crate::routing::Routing;

/// A route, and the service that it belongs to. The API's route has none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedRoute {
    pub service: Option<ServiceId>,
    pub route: ProxyRoute,
    /// Its rule matches this host without naming it.
    pub is_copy: bool,
}

/// A host name and a path. Further routes with the same path have a suffix after it.
pub(crate) type RouteKey = (String, String);

#[derive(Clone, Debug, Default)]
pub struct WebPlan {
    pub routes: OrdMap<RouteKey, Arc<PlannedRoute>>,
    pub certificates: OrdMap<String, WantedCertificate>,
    /// The hosts that are served with a wildcard's certificate, each with that wildcard.
    pub covered: OrdMap<String, String>,
    /// A service is set aside, so some of its names may be missing.
    pub is_incomplete: bool,

    /// The certificates that the labels ask for, before wildcards replace any.
    pub(crate) requests: OrdMap<String, CertificateRequest>,
    /// The names in the `tls.domains` of all Traefik routers.
    pub(crate) tls_domains: Arc<BTreeSet<String>>,
    /// Each wildcard that is ordered for the sake of a host, with that host.
    pub(crate) wildcard_users: OrdSet<(String, String)>,
    /// The hosts whose connections workers pass through to a manager.
    pub(crate) passed_through: OrdSet<String>,
    pub(crate) label_problems: OrdMap<ServiceId, Vec<WebProblem>>,
    by_service: OrdSet<(ServiceId, RouteKey)>,
    /// The number of [`Self::listed_routes`].
    pub(crate) listed_count: usize,
    pub(crate) links: Links,
    pub(crate) basis: Basis,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CertificateRequest {
    pub wanted: WantedCertificate,
    /// A label asks for an ACME certificate of the host's own.
    pub is_unshared: bool,
}

/// The service that a route belongs to.
#[derive(Clone, Copy)]
pub(crate) struct Owner<'a> {
    pub id: ServiceId,
    pub spec: &'a ServiceSpec,
}

/// Services whose routes don't interact with those of any others.
#[derive(Default)]
pub(crate) struct Group<'a> {
    pub members: BTreeSet<ServiceId>,
    /// Other services, which the members use for logins.
    pub logins: BTreeSet<ServiceId>,
    /// A member's spec that isn't stored yet.
    pub change: Option<Owner<'a>>,
    /// The group includes the services with Traefik's labels.
    pub has_traefik: bool,
}

impl WebPlan {
    /// The API rejects conflicting names. If there is a conflict anyway, the older service wins.
    #[must_use]
    pub fn new(view: &Snapshot) -> Self {
        Self::derive(view, Rules::of(view), None)
    }

    /// Returns the plan that the cluster would have with other settings.
    #[must_use]
    pub fn with_settings(view: &Snapshot, spec: &ClusterSpec) -> Self {
        Self::derive(view, Rules::with_settings(view, spec), None)
    }

    /// Derives the whole plan, after creating or updating a service if there is a `change`.
    pub(crate) fn derive(view: &Snapshot, rules: Rules, change: Option<Owner<'_>>) -> Self {
        let links = Links::new(view, &rules);
        let mut plan = Self { links, basis: Basis::new(view, rules), ..Self::default() };

        let labeled = view.services().filter(|it| has_labels(&it.spec)).map(|it| it.id);
        let members: BTreeSet<_> = labeled.chain(change.map(|it| it.id)).collect();
        for id in &members {
            plan.link_service(view, *id);
        }
        plan.add_group(view, &Group { members, change, has_traefik: true, ..Group::default() });
        plan.assign_all_certificates(view);
        plan
    }

    /// Adds the routes of a group, whose hosts must not have any yet.
    pub(crate) fn add_group(&mut self, view: &Snapshot, group: &Group<'_>) {
        let rules = Arc::clone(&self.basis.rules);
        let change = group.change;
        let mut set_aside = Vec::new();
        let mut isolate = |step, owner: Owner<'_>, work: &mut dyn FnMut()| {
            // A spec that isn't stored yet must fail its request instead of being set aside.
            if change.is_some_and(|changed| changed.id == owner.id) {
                work();
            } else if view.isolate(step, owner.id, work).is_none() {
                set_aside.push(owner.id);
            }
        };

        let ids = group.members.union(&group.logins);
        let stored = ids.filter(|id| change.is_none_or(|changed| changed.id != **id));
        let mut services = Vec::from_iter(stored.filter_map(|id| view.service(*id)));
        services.retain(|service| has_labels(&service.spec));
        services.sort_by_key(|service| (service.meta.created, service.id));
        let mut specs = Vec::new();
        for owner in services.iter().map(|it| Owner { id: it.id, spec: &it.spec }).chain(change) {
            isolate("routes", owner, &mut || specs.push((owner, rules.read(owner.spec))));
        }

        let catalog = Catalog::new(view, &rules.settings, &specs);
        let mut routing = Routing::new(view, &catalog, rules.api_name());
        let members = || specs.iter().filter(|(owner, _)| group.members.contains(&owner.id));
        for (owner, web) in members() {
            isolate("route-guards", *owner, &mut || routing.add_service(*owner, web));
        }
        routing.spread_patterns();
        for service in set_aside.iter().filter_map(|id| view.service(*id)) {
            routing.block_hosts_of(Owner { id: service.id, spec: &service.spec });
        }

        self.is_incomplete |= !set_aside.is_empty();
        for (id, problem) in routing.problems {
            add_once(self.label_problems.entry(id).or_default(), problem);
        }
        routing.hosts.into_values().for_each(|list| self.add_host(view, list));
        if group.has_traefik {
            let routes = members().flat_map(|(_, web)| web.routes.iter().chain(&web.hostless));
            self.tls_domains = Arc::new(routes.flat_map(|it| it.tls_domains.clone()).collect());
        }
        self.add_api_route();
    }

    fn add_api_route(&mut self) {
        let Some(host) = self.basis.rules.api_name().map(str::to_owned) else { return };
        let key = (host.clone(), String::new());
        if !self.routes.contains_key(&key) {
            let route = ProxyRoute { host, target: RouteTarget::Api, ..ProxyRoute::default() };
            self.add_route(key, PlannedRoute { service: None, route, is_copy: false });
        }
    }

    fn add_host(&mut self, view: &Snapshot, list: Vec<Candidate<'_>>) {
        for named in list.iter().filter(|it| !it.is_copy && it.route.host != ANY_HOST) {
            if let Some(owner) = named.owner {
                self.request_certificate(view, owner.spec, named.wanted);
            }
        }

        let is_plain = |it: &Candidate<'_>| it.route.options.entry_points == EntryPoints::Plain;
        let mut list = priorities::rank(list);
        crate::identity_headers::strip(&mut list);
        // The route that best represents a path gets the key without a suffix.
        list.sort_by_key(|it| (it.is_copy, is_plain(it)));
        for mut candidate in list {
            let mut key = (candidate.route.host.clone(), candidate.route.path.clone());
            // Such a router usually only redirected, with a middleware of Traefik's own service.
            if candidate.is_blocked() && is_plain(&candidate) && self.requests.contains_key(&key.0)
            {
                candidate.route.options.allows_http = false;
            }
            if self.routes.contains_key(&key) {
                key.1.push_str(&candidate.route.sort_key);
            }

            let Candidate { owner, mut route, is_copy, .. } = candidate;
            let is_list = |it: &Middleware| matches!(it, Middleware::AllowList { .. });
            if view.is_site_private(&route.host) && !route.middlewares.iter().any(is_list) {
                route.middlewares.insert(0, Middleware::private_clients());
            }
            self.add_route(key, PlannedRoute { service: owner.map(|it| it.id), route, is_copy });
        }
    }

    fn add_route(&mut self, key: RouteKey, planned: PlannedRoute) {
        self.remove_route(&key);
        self.listed_count += usize::from(is_listed(&key, &planned));
        self.by_service.extend(planned.service.map(|id| (id, key.clone())));
        self.routes.insert(key, Arc::new(planned));
    }

    fn remove_route(&mut self, key: &RouteKey) {
        let Some(planned) = self.routes.remove(key) else { return };
        self.listed_count -= usize::from(is_listed(key, &planned));
        if let Some(id) = planned.service {
            self.by_service.remove(&(id, key.clone()));
        }
    }

    /// Removes everything that [`Self::add_group`] has added for a host.
    pub(crate) fn remove_host(&mut self, host: &str) {
        for key in Vec::from_iter(self.routes_on(host).map(|(key, _)| key.clone())) {
            self.remove_route(&key);
        }
        self.requests.remove(host);
    }

    /// The routes to show to users, without copies and without a path's twin for plain HTTP.
    pub fn listed_routes(&self) -> impl Iterator<Item = &PlannedRoute> {
        self.routes.iter().filter(|(key, it)| is_listed(key, it)).map(|(_, planned)| &**planned)
    }

    pub(crate) fn routes_on(&self, host: &str) -> impl Iterator<Item = (&RouteKey, &PlannedRoute)> {
        let following = self.routes.range((host.to_owned(), String::new())..);
        following.take_while(move |(key, _)| key.0 == host).map(|(key, planned)| (key, &**planned))
    }

    pub(crate) fn routes_of(
        &self,
        service: ServiceId,
    ) -> impl Iterator<Item = (&RouteKey, &PlannedRoute)> {
        let following = self.by_service.range((service, RouteKey::default())..);
        let keys = following.take_while(move |(id, _)| *id == service);
        keys.filter_map(|(_, key)| Some((key, &**self.routes.get(key)?)))
    }

    fn request_certificate(&mut self, view: &Snapshot, spec: &ServiceSpec, route: &WebRoute) {
        let wanted = match &route.certificate {
            CertificateSource::None => return,
            CertificateSource::Automatic => automatic(&route.host),
            CertificateSource::Acme => WantedCertificate::Acme,
            CertificateSource::ClusterCa => WantedCertificate::ClusterCa,
            CertificateSource::Secret(name) => WantedCertificate::Secret {
                name: name.clone(),
                found: view.secret_for(spec, name).map(|it| (it.id, it.content_version)),
            },
        };

        // Of several services on one host, the first that makes a choice decides.
        let undecided = CertificateRequest { wanted: automatic(&route.host), is_unshared: false };
        let known = self.requests.entry(route.host.clone()).or_insert(undecided);
        known.is_unshared |= route.certificate == CertificateSource::Acme;
        if known.wanted == automatic(&route.host) {
            known.wanted = wanted;
        }
    }
}

pub(crate) fn is_listed((_, path): &RouteKey, planned: &PlannedRoute) -> bool {
    let is_plain = planned.route.options.entry_points == EntryPoints::Plain;
    !(planned.is_copy || is_plain && *path != planned.route.path)
}

/// Blocks the names in `shoal.http`, so that their requests don't reach a less specific route.
pub(crate) fn invalid_labels(spec: &ServiceSpec, fault: &Fault) -> WebSpec {
    let mut web = spec.web(LabelDialect::Shoal).unwrap_or_default();
    web.routes.iter_mut().for_each(|route| route.action = RouteAction::Block);
    web.rejections.push(fault.to_string());
    web
}

pub(crate) fn automatic(host: &str) -> WantedCertificate {
    if is_private_name(host) { WantedCertificate::ClusterCa } else { WantedCertificate::Acme }
}

/// A quick test that spares most services the parsers.
pub(crate) fn has_labels(spec: &ServiceSpec) -> bool {
    spec.labels.keys().any(|key| key.starts_with("shoal.http") || is_traefik_label(key))
}

fn is_traefik_label(key: &str) -> bool {
    key.get(..8).is_some_and(|it| it.eq_ignore_ascii_case("traefik."))
}
