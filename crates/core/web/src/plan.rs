//! Derives the cluster's routes and wanted certificates from its services.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base::Timestamp;
use state::Snapshot;
use types::web::{
    ANY_HOST, CertificateSource, EntryPoints, LabelDialect, ProxyRoute, RouteAction, RouteTarget,
    WebRoute, WebSettings, WebSpec, is_private_name,
};
use types::{ClusterSpec, Fault, Feature, IssuedPair, Service, ServiceId, ServiceSpec};

use crate::catalog::Catalog;
use crate::certificates::WantedCertificate;
use crate::priorities::{self, Candidate};
use crate::routing::Routing;

/// A route, and the service that it belongs to. The API's route has none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedRoute {
    pub service: Option<ServiceId>,
    pub route: ProxyRoute,
    /// Its rule matches this host without naming it.
    pub is_copy: bool,
}

/// Why a service's names don't work as its labels ask.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WebProblem {
    /// `route-not-served`, `label-ignored` or `certificate-failed`.
    pub code: &'static str,
    pub message: String,
}

impl WebProblem {
    pub const NOT_SERVED: &str = "route-not-served";
    pub const IGNORED: &str = "label-ignored";
    pub const CERTIFICATE: &str = "certificate-failed";
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WebPlan {
    /// By host name and path. Further routes with the same path have a suffix after it.
    pub routes: BTreeMap<(String, String), PlannedRoute>,
    pub certificates: BTreeMap<String, WantedCertificate>,
    /// The hosts that are served with a wildcard's certificate, each with that wildcard.
    pub covered: BTreeMap<String, String>,
    /// The names in the `tls.domains` of all Traefik routers.
    pub(crate) tls_domains: BTreeSet<String>,
    /// The hosts whose labels ask for an ACME certificate of their own.
    pub(crate) unshared: BTreeSet<String>,
    pub(crate) problems: BTreeMap<ServiceId, Vec<WebProblem>>,
    /// A service is set aside, so some of its names may be missing.
    pub is_incomplete: bool,
}

/// The service that a route belongs to.
#[derive(Clone, Copy)]
pub(crate) struct Owner<'a> {
    pub id: ServiceId,
    pub spec: &'a ServiceSpec,
}

impl WebPlan {
    /// The API rejects conflicting names. If there is a conflict anyway, the older service wins.
    #[must_use]
    pub fn new(view: &Snapshot) -> Self {
        Self::among(view, labeled_services(view), None)
    }

    /// Returns the plan that the cluster would have with other settings.
    #[must_use]
    pub fn with_settings(view: &Snapshot, spec: &ClusterSpec) -> Self {
        Self::derive(view, spec.label_dialect(view.format_level()), &spec.web_settings(), None)
    }

    /// Returns the plan for only these services, after creating or updating one.
    pub(crate) fn among(
        view: &Snapshot,
        services: Vec<&Arc<Service>>,
        change: Option<Owner<'_>>,
    ) -> Self {
        Self::derive_among(view, services, view.label_dialect(), &view.web_settings(), change)
    }

    pub(crate) fn derive(
        view: &Snapshot,
        dialect: LabelDialect,
        settings: &WebSettings,
        change: Option<Owner<'_>>,
    ) -> Self {
        Self::derive_among(view, labeled_services(view), dialect, settings, change)
    }

    fn derive_among(
        view: &Snapshot,
        mut services: Vec<&Arc<Service>>,
        dialect: LabelDialect,
        settings: &WebSettings,
        change: Option<Owner<'_>>,
    ) -> Self {
        let api_name = settings.api_name.clone().filter(|_| dialect != LabelDialect::None);
        services.retain(|service| change.is_none_or(|changed| changed.id != service.id));
        services.sort_by_key(|service| (service.meta.created, service.id));

        let mut set_aside = Vec::new();
        let mut isolate = |step, owner: Owner<'_>, work: &mut dyn FnMut()| {
            // A spec that isn't stored yet must fail its request instead of being set aside.
            if change.is_some_and(|changed| changed.id == owner.id) {
                work();
            } else if view.isolate(step, owner.id, work).is_none() {
                set_aside.push(owner.id);
            }
        };
        let mut specs = Vec::new();
        for owner in services.iter().map(|it| Owner { id: it.id, spec: &it.spec }).chain(change) {
            isolate("routes", owner, &mut || {
                let web = owner.spec.public_web(dialect, settings);
                specs.push((owner, web.unwrap_or_else(|fault| invalid_labels(owner.spec, &fault))));
            });
        }

        let catalog = Catalog::new(view, settings, &specs);
        let mut routing = Routing::new(view, &catalog, api_name.as_deref());
        for (owner, web) in &specs {
            isolate("route-guards", *owner, &mut || routing.add_service(*owner, web));
        }
        routing.spread_patterns();
        for service in set_aside.iter().filter_map(|id| view.service(*id)) {
            routing.block_hosts_of(Owner { id: service.id, spec: &service.spec });
        }

        let mut plan = Self { is_incomplete: !set_aside.is_empty(), ..Self::default() };
        routing.problems.into_iter().for_each(|(id, it)| plan.report(id, it.code, it.message));
        routing.hosts.into_values().for_each(|list| plan.add_host(view, list));
        let routes = specs.iter().flat_map(|(_, web)| web.routes.iter().chain(&web.hostless));
        plan.tls_domains = routes.flat_map(|it| it.tls_domains.iter().cloned()).collect();
        plan.share_wildcards(view, api_name.as_deref());

        if let Some(host) = api_name.clone() {
            plan.certificates.insert(host.clone(), automatic(&host));
            let route = ProxyRoute { host, target: RouteTarget::Api, ..ProxyRoute::default() };
            let key = (route.host.clone(), String::new());
            plan.routes.insert(key, PlannedRoute { service: None, route, is_copy: false });
        }
        plan.report_certificates(view);
        plan.report_outdated_nodes(view);
        plan
    }

    fn report(&mut self, service: ServiceId, code: &'static str, message: String) {
        let problems = self.problems.entry(service).or_default();
        let problem = WebProblem { code, message };
        if !problems.contains(&problem) {
            problems.push(problem);
        }
    }

    fn add_host(&mut self, view: &Snapshot, list: Vec<Candidate<'_>>) {
        for named in list.iter().filter(|it| !it.is_copy && it.route.host != ANY_HOST) {
            if let Some(owner) = named.owner {
                self.want_certificate(view, owner.spec, named.wanted);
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
            if candidate.is_blocked()
                && is_plain(&candidate)
                && self.certificates.contains_key(&key.0)
            {
                candidate.route.options.allows_http = false;
            }
            if self.routes.contains_key(&key) {
                key.1.push_str(&candidate.route.sort_key);
            }

            let Candidate { owner, route, is_copy, .. } = candidate;
            self.routes
                .insert(key, PlannedRoute { service: owner.map(|it| it.id), route, is_copy });
        }
    }

    /// The routes to show to users, without copies and without a path's twin for plain HTTP.
    pub fn listed_routes(&self) -> impl Iterator<Item = &PlannedRoute> {
        self.routes.iter().filter_map(|((_, path), planned)| {
            let is_plain = planned.route.options.entry_points == EntryPoints::Plain;
            let is_hidden = planned.is_copy || is_plain && *path != planned.route.path;
            (!is_hidden).then_some(planned)
        })
    }

    fn want_certificate(&mut self, view: &Snapshot, spec: &ServiceSpec, route: &WebRoute) {
        let wanted = match &route.certificate {
            CertificateSource::None => return,
            CertificateSource::Automatic => automatic(&route.host),
            CertificateSource::Acme => {
                self.unshared.insert(route.host.clone());
                WantedCertificate::Acme
            }
            CertificateSource::ClusterCa => WantedCertificate::ClusterCa,
            CertificateSource::Secret(name) => WantedCertificate::Secret {
                name: name.clone(),
                found: view.secret_for(spec, name).map(|it| (it.id, it.content_version)),
            },
        };
        // Of several services on one host, the first that makes a choice decides.
        let known = self.certificates.entry(route.host.clone()).or_insert_with(|| wanted.clone());
        if *known == automatic(&route.host) {
            *known = wanted;
        }
    }

    fn report_outdated_nodes(&mut self, view: &Snapshot) {
        let proxies = view.nodes().filter(|it| it.spec.serves_web() && !it.is_lost());
        let outdated = proxies.filter(|it| it.description.format_level == Feature::Web.level());
        let names: BTreeSet<_> = outdated.map(|it| it.hostname()).collect();
        let Some(first) = names.first() else { return };
        let nodes = match names.len() - 1 {
            0 => format!("node {first}"),
            more => format!("node {first} and {more} more"),
        };

        let routes = self.routes.values().filter(|it| !it.route.suits_older_nodes());
        let hosts: BTreeMap<_, _> =
            routes.filter_map(|it| Some((it.service?, it.route.host.clone()))).collect();
        for (service, host) in hosts {
            let message =
                format!("a route of {host} is not served on {nodes}: upgrade Shoal there");
            self.report(service, WebProblem::NOT_SERVED, message);
        }
    }

    fn report_certificates(&mut self, view: &Snapshot) {
        let mut found = Vec::new();
        for planned in self.listed_routes() {
            let message =
                self.certificate_problem(view, self.certificate_name(&planned.route.host));
            found.extend(planned.service.zip(message));
        }
        for (service, message) in found {
            self.report(service, WebProblem::CERTIFICATE, message);
        }
    }

    /// Describes why a name's certificate can't be issued or renewed, if that is so.
    #[must_use]
    pub fn certificate_problem(&self, view: &Snapshot, name: &str) -> Option<String> {
        let record = view.web_certificate(name).filter(|record| !record.error.is_empty())?;
        let is_temporary = record.current.issuer == IssuedPair::CLUSTER
            && *self.certificates.get(name)? != WantedCertificate::ClusterCa;
        let error = &record.error;
        Some(match is_temporary {
            true => format!("cannot get a certificate for {name}: {error}"),
            false => {
                let expiry: Timestamp = record.current.not_after;
                format!("cannot renew the certificate for {name}, valid until {expiry}: {error}")
            }
        })
    }

    #[must_use]
    pub fn problems(&self, service: ServiceId) -> &[WebProblem] {
        self.problems.get(&service).map_or(&[], Vec::as_slice)
    }
}

/// Blocks the names in `shoal.http`, so that their requests don't reach a less specific route.
fn invalid_labels(spec: &ServiceSpec, fault: &Fault) -> WebSpec {
    let mut web = spec.web(LabelDialect::Shoal).unwrap_or_default();
    web.routes.iter_mut().for_each(|route| route.action = RouteAction::Block);
    web.rejections.push(fault.to_string());
    web
}

fn automatic(host: &str) -> WantedCertificate {
    if is_private_name(host) { WantedCertificate::ClusterCa } else { WantedCertificate::Acme }
}

/// A quick test that spares most services the parsers.
pub(crate) fn has_labels(spec: &ServiceSpec) -> bool {
    spec.labels.keys().any(|key| key.starts_with("shoal.http") || is_traefik_label(key))
}

pub(crate) fn is_traefik_label(key: &str) -> bool {
    key.get(..8).is_some_and(|it| it.eq_ignore_ascii_case("traefik."))
}

pub(crate) fn labeled_services(view: &Snapshot) -> Vec<&Arc<Service>> {
    view.services().filter(|it| has_labels(&it.spec)).collect()
}
