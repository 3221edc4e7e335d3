//! Derives the cluster's routes and wanted certificates from its services.

use std::collections::{BTreeMap, BTreeSet};

use base::Timestamp;
use state::Snapshot;
use types::web::{
    CertificateSource, LabelDialect, ProxyRoute, RouteAction, RouteGuard, RouteTarget, UserList,
    WebRoute, WebSpec, is_private_name,
};
use types::{Fault, IssuedPair, RedactedString, ServiceId, ServiceSpec, limits};

use crate::certificates::WantedCertificate;
use crate::priorities::{self, Correction};

/// A route, and the service that it belongs to. The API's route has none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedRoute {
    pub service: Option<ServiceId>,
    pub route: ProxyRoute,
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
    /// By host name and path.
    pub routes: BTreeMap<(String, String), PlannedRoute>,
    pub certificates: BTreeMap<String, WantedCertificate>,
    problems: BTreeMap<ServiceId, Vec<WebProblem>>,
    /// Describes the routes that are blocked because of another router.
    pub(crate) outranked: BTreeSet<String>,
    /// A service is set aside, so some of its names may be missing.
    pub is_incomplete: bool,
}

/// The service that a route or a guard belongs to.
#[derive(Clone, Copy)]
pub(crate) struct Owner<'a> {
    pub id: ServiceId,
    pub spec: &'a ServiceSpec,
}

/// The planned routes as their labels describe them, by [`domain`].
type Served<'a> = BTreeMap<String, Vec<(Owner<'a>, WebRoute)>>;

impl WebPlan {
    /// The API rejects conflicting names. If there is a conflict anyway, the older service wins.
    #[must_use]
    pub fn new(view: &Snapshot) -> Self {
        Self::with_change(view, None)
    }

    /// Returns the plan that would result from creating or updating a service.
    pub(crate) fn with_change(view: &Snapshot, change: Option<Owner<'_>>) -> Self {
        let mut plan = Self::default();
        let dialect = view.label_dialect();
        let settings = view.web_settings();
        let api_name = settings.api_name.clone().filter(|_| dialect != LabelDialect::None);
        let mut services: Vec<_> = view.services().filter(|it| has_labels(&it.spec)).collect();
        services.retain(|service| change.is_none_or(|changed| changed.id != service.id));
        services.sort_by_key(|service| (service.meta.created, service.id));

        let mut served = Served::new();
        let mut guards = Vec::new();
        let mut set_aside = Vec::new();
        let mut isolate = |step, owner: Owner<'_>, work: &mut dyn FnMut()| {
            // A spec that isn't stored yet must fail its request instead of being set aside.
            if change.is_some_and(|changed| changed.id == owner.id) {
                work();
            } else if view.isolate(step, owner.id, work).is_none() {
                set_aside.push(owner.id);
            }
        };
        for owner in services.iter().map(|it| Owner { id: it.id, spec: &it.spec }).chain(change) {
            isolate("routes", owner, &mut || {
                let web = owner.spec.public_web(dialect, &settings);
                let web = web.unwrap_or_else(|fault| invalid_labels(owner.spec, &fault));
                web.warnings
                    .into_iter()
                    .for_each(|it| plan.report(owner.id, WebProblem::IGNORED, it));
                for message in web.rejections {
                    plan.report(owner.id, WebProblem::NOT_SERVED, message);
                }
                guards.extend(web.guards.into_iter().map(|guard| (owner, guard)));
                for route in web.routes {
                    match plan.add(view, owner, &route, api_name.as_deref()) {
                        Ok(()) => served
                            .entry(domain(&route.host).into())
                            .or_default()
                            .push((owner, route)),
                        Err(reason) => {
                            let message =
                                format!("{}{} is not served: {reason}", route.host, route.path);
                            plan.report(owner.id, WebProblem::NOT_SERVED, message);
                        }
                    }
                }
            });
        }

        guards.retain(|(_, guard)| guard.host.is_none() || guard.host != api_name);
        for of_service in guards.chunk_by(|a, b| a.0.id == b.0.id) {
            isolate("route-guards", of_service[0].0, &mut || {
                of_service.iter().for_each(|(owner, guard)| plan.enforce(*owner, guard, &served));
            });
        }
        for service in set_aside.into_iter().filter_map(|id| view.service(id)) {
            plan.block_hosts_of(Owner { id: service.id, spec: &service.spec }, &served);
        }

        if let Some(host) = api_name {
            plan.certificates.insert(host.clone(), automatic(&host));
            let route = ProxyRoute { host, target: RouteTarget::Api, ..ProxyRoute::default() };
            let key = (route.host.clone(), String::new());
            plan.routes.insert(key, PlannedRoute { service: None, route });
        }
        plan.report_certificates(view);
        plan
    }

    /// Blocks every route that might take the requests of a service that is set aside, without its
    /// restrictions. The labels are only searched as text, because parsing them may panic.
    fn block_hosts_of(&mut self, failed: Owner<'_>, served: &Served<'_>) {
        self.is_incomplete = true;
        let labels = &failed.spec.labels;
        let is_named = |name: &str| {
            labels.iter().any(|(key, value)| {
                let key = key.to_lowercase();
                (key.starts_with("shoal.") || key.starts_with("traefik."))
                    && value.to_lowercase().contains(name)
            })
        };
        let mut rules = labels.iter().filter(|(key, _)| key.to_lowercase().ends_with(".rule"));
        let may_cover_any_host = rules.any(|(_, it)| !it.starts_with("Host(") || it.contains("||"));
        let stack = failed.spec.stack();

        for (owner, route) in served.values().flatten() {
            let is_peer = route.rank.is_some() && (stack.is_none() || owner.spec.stack() == stack);
            let is_affected = owner.id == failed.id
                || may_cover_any_host && is_peer
                || is_named(route.host.trim_start_matches('*'))
                || is_named(&format!("*.{}", domain(&route.host)));
            let key = (route.host.clone(), route.path.clone());
            let Some(planned) = self.routes.get_mut(&key).filter(|_| is_affected) else { continue };

            planned.route.target = RouteTarget::Blocked;
            planned.route.options.skips_https = false;
            let message = format!(
                "{}{} is not served: service {} is set aside, and may restrict access",
                route.host, route.path, failed.spec.name
            );
            self.report(owner.id, WebProblem::NOT_SERVED, message);
        }
    }

    fn report(&mut self, service: ServiceId, code: &'static str, message: String) {
        let problems = self.problems.entry(service).or_default();
        let problem = WebProblem { code, message };
        if !problems.contains(&problem) {
            problems.push(problem);
        }
    }

    fn add(
        &mut self,
        view: &Snapshot,
        service: Owner<'_>,
        wanted: &WebRoute,
        api_name: Option<&str>,
    ) -> Result<(), String> {
        let key = (wanted.host.clone(), wanted.path.clone());
        if api_name == Some(&wanted.host) {
            return Err("it is the name of the cluster's API".to_owned());
        }
        if let Some(owner) = self.routes.get(&key).and_then(|it| view.service(it.service?)) {
            return Err(format!("service {} has it", owner.spec.name));
        }
        if self.routes.len() >= limits::WEB_ROUTES_MAX {
            return Err(format!("the cluster has {} routes already", limits::WEB_ROUTES_MAX));
        }
        let mut route = ProxyRoute {
            host: wanted.host.clone(),
            path: wanted.path.clone(),
            options: wanted.options.clone(),
            ..ProxyRoute::default()
        };
        // A route whose secret is missing stays blocked, instead of losing its protection.
        let filled = fill_in(view, service, wanted, &mut route);
        self.routes.insert(key, PlannedRoute { service: Some(service.id), route });
        self.want_certificate(view, service.spec, wanted);
        filled
    }

    /// Corrects the routes that would take the guard's requests without its restrictions.
    fn enforce(&mut self, guardian: Owner<'_>, guard: &RouteGuard, served: &Served<'_>) {
        let candidates: Vec<_> = match (&guard.host, guardian.spec.stack()) {
            (Some(host), _) => served.get(domain(host)).into_iter().flatten().collect(),
            // A stack may belong to a deploy token, which must not block the names of others.
            (None, stack) => {
                let routers = served.values().flatten().filter(|it| it.1.rank.is_some());
                routers.filter(|it| stack.is_none() || it.0.spec.stack() == stack).collect()
            }
        };

        for (owner, route) in &candidates {
            let Some(correction) = priorities::decide(guard, route) else { continue };
            let mut key = (route.host.clone(), route.path.clone());
            if correction == Correction::BlockPath {
                let host = guard.host.as_ref().filter(|it| !it.starts_with('*'));
                let guarded = (host.unwrap_or(&route.host).clone(), guard.path.clone());
                // A route there that HTTPS requests skip would hand them to the open one.
                let is_skipped = candidates.iter().any(|(_, other)| {
                    (&other.host, &other.path) == (&guarded.0, &guarded.1)
                        && priorities::decide(guard, other) == Some(Correction::SkipHttps)
                });
                if self.routes.contains_key(&guarded) && !is_skipped {
                    continue;
                }
                // Without room for another route, the whole of the open one is blocked.
                if self.routes.len() < limits::WEB_ROUTES_MAX {
                    key = guarded;
                }
            }

            let planned = self.routes.entry(key).or_insert_with_key(|key| {
                let (host, path) = key.clone();
                let mut route = ProxyRoute { host, path, ..ProxyRoute::default() };
                route.options.matches_partial_segments = true;
                PlannedRoute { service: Some(guardian.id), route }
            });
            if correction == Correction::SkipHttps {
                planned.route.options.skips_https =
                    !matches!(planned.route.target, RouteTarget::Blocked);
                continue;
            }
            planned.route.target = RouteTarget::Blocked;
            planned.route.options.skips_https = false;
            let message = format!(
                "{}{} is not served: Traefik router {} of service {} has priority there, and may \
                 restrict access",
                planned.route.host, planned.route.path, guard.router, guardian.spec.name
            );
            self.outranked.insert(message.clone());
            self.report(owner.id, WebProblem::NOT_SERVED, message);
        }
    }

    fn want_certificate(&mut self, view: &Snapshot, spec: &ServiceSpec, route: &WebRoute) {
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
        let known = self.certificates.entry(route.host.clone()).or_insert_with(|| wanted.clone());
        if *known == automatic(&route.host) {
            *known = wanted;
        }
    }

    fn report_certificates(&mut self, view: &Snapshot) {
        let mut found = Vec::new();
        for planned in self.routes.values() {
            let message = self.certificate_problem(view, &planned.route.host);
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

/// A name has the same domain as the wildcard that covers it.
fn domain(host: &str) -> &str {
    host.split_once('.').map_or(host, |(_, domain)| domain)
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
    let is_traefik = |key: &str| key.get(..8).is_some_and(|it| it.eq_ignore_ascii_case("traefik."));
    spec.labels.keys().any(|key| key.starts_with("shoal.http") || is_traefik(key))
}

/// Checks the content of a secret with the CAs for client certificates.
///
/// # Errors
/// Rejects a private key, because every node gets this text.
pub fn check_client_ca(text: &str) -> Result<(), &'static str> {
    match text.contains("BEGIN CERTIFICATE") && !text.contains("PRIVATE KEY") {
        true => Ok(()),
        false => Err("must contain only CA certificates, in PEM format"),
    }
}

/// Returns the route's user lists and its CA for clients.
pub(crate) fn read_restrictions(
    view: &Snapshot,
    spec: &ServiceSpec,
    wanted: &WebRoute,
) -> Result<(Vec<RedactedString>, Option<String>), String> {
    let read = |name: &str| {
        let secret = view.secret_for(spec, name);
        let secret = secret.ok_or_else(|| format!("secret {name} does not exist"))?;
        base::decode_text(&secret.spec.content.0).map_err(|_| format!("secret {name} is not text"))
    };
    let users = |list: &UserList| {
        let (text, source) = match list {
            UserList::Secret(name) => (read(name)?, format!("secret {name}")),
            UserList::Inline(users) => (users.0.clone(), "basicauth.users".to_owned()),
        };
        types::web::parse_users(&text).map_err(|reason| format!("{source}: {reason}"))?;
        Ok(RedactedString(text))
    };
    let ca = |name: &str| {
        let text = read(name)?;
        check_client_ca(&text).map(|()| text).map_err(|reason| format!("secret {name} {reason}"))
    };
    let users = wanted.users.iter().map(users).collect::<Result<_, String>>()?;
    Ok((users, wanted.client_ca.as_deref().map(ca).transpose()?))
}

/// Sets the route's target only if all of its restrictions can be read.
fn fill_in(
    view: &Snapshot,
    service: Owner<'_>,
    wanted: &WebRoute,
    route: &mut ProxyRoute,
) -> Result<(), String> {
    (route.users, route.client_ca) = read_restrictions(view, service.spec, wanted)?;
    route.target = match &wanted.action {
        RouteAction::Forward(port) => crate::delivery::target(view, service.id, wanted, *port),
        RouteAction::Redirect(host) => RouteTarget::Redirect(host.clone()),
        RouteAction::Block => RouteTarget::Blocked,
    };
    Ok(())
}
