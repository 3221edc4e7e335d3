//! Derives the cluster's routes and wanted certificates from its services.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::Timestamp;
use state::{Snapshot, StateEvent};
use types::web::{
    CertificateSource, LabelDialect, ProxyRoute, RouteAction, RouteTarget, UserList, WebPart,
    WebRoute, is_private_name,
};
use types::{IssuedPair, RedactedString, Service, ServiceId, ServiceSpec, limits};

use crate::certificates::WantedCertificate;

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
}

impl WebPlan {
    /// The API rejects conflicting names. If there is a conflict anyway, the older service wins.
    #[must_use]
    pub fn new(view: &Snapshot) -> Self {
        let mut plan = Self::default();
        let dialect = view.label_dialect();
        let api_name = view.web_settings().api_name.filter(|_| dialect != LabelDialect::None);
        let mut services: Vec<_> = view.services().filter(|it| has_labels(&it.spec)).collect();
        services.sort_by_key(|service| (service.meta.created, service.id));
        for service in services {
            match service.spec.web(dialect) {
                Err(fault) => plan.report(service.id, WebProblem::NOT_SERVED, fault.to_string()),
                Ok(spec) => {
                    for warning in spec.warnings {
                        let blocks = warning.ends_with(" served");
                        let code =
                            if blocks { WebProblem::NOT_SERVED } else { WebProblem::IGNORED };
                        plan.report(service.id, code, warning);
                    }
                    for route in spec.routes {
                        if let Err(reason) = plan.add(view, service, &route, api_name.as_deref()) {
                            let message =
                                format!("{}{} is not served: {reason}", route.host, route.path);
                            plan.report(service.id, WebProblem::NOT_SERVED, message);
                        }
                    }
                }
            }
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
        service: &Service,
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
        self.want_certificate(view, &service.spec, wanted);
        filled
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

    /// Returns everything that the nodes' proxies need.
    #[must_use]
    pub fn parts(&self, view: &Snapshot) -> Vec<WebPart> {
        let routes = self.routes.values().map(|it| WebPart::Route(Box::new(it.route.clone())));
        let mut parts: Vec<WebPart> = routes.collect();
        for record in self.certificates.keys().filter_map(|name| view.web_certificate(name)) {
            parts.push(WebPart::Certificate {
                name: record.name.clone(),
                chain: record.current.chain.clone(),
                key: record.current.key.clone(),
            });
            let challenge = record.order.as_ref().and_then(|order| order.challenge.clone());
            parts.extend(challenge.map(|(token, response)| WebPart::Challenge { token, response }));
        }
        parts
    }
}

fn automatic(host: &str) -> WantedCertificate {
    if is_private_name(host) { WantedCertificate::ClusterCa } else { WantedCertificate::Acme }
}

/// A quick test that spares most services the parsers.
fn has_labels(spec: &ServiceSpec) -> bool {
    spec.labels.keys().any(|key| key.starts_with("shoal.http") || key.starts_with("traefik."))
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
    service: &Service,
    wanted: &WebRoute,
    route: &mut ProxyRoute,
) -> Result<(), String> {
    (route.users, route.client_ca) = read_restrictions(view, &service.spec, wanted)?;
    route.target = match &wanted.action {
        RouteAction::Forward(port) => {
            RouteTarget::Service { id: service.id.to_string(), port: *port }
        }
        RouteAction::Redirect(host) => RouteTarget::Redirect(host.clone()),
        RouteAction::Block => RouteTarget::Blocked,
    };
    Ok(())
}

/// Tells which events can change the plan, so that a busy cluster doesn't derive it for each.
#[derive(Debug, Default)]
pub struct WebWatch {
    specs: BTreeMap<ServiceId, Arc<ServiceSpec>>,
}

impl WebWatch {
    #[must_use]
    pub fn new(view: &Snapshot) -> Self {
        let services = view.services().filter(|service| has_labels(&service.spec));
        Self { specs: services.map(|it| (it.id, Arc::clone(&it.spec))).collect() }
    }

    #[must_use]
    pub fn is_affected_by(&self, view: &Snapshot, event: &StateEvent) -> bool {
        match event {
            StateEvent::Cluster | StateEvent::Records => true,
            StateEvent::SecretOrConfig(_) => !self.specs.is_empty(),
            StateEvent::Service(id) => {
                let now = view.service(*id).map(|it| &it.spec).filter(|spec| has_labels(spec));
                now.map(Arc::as_ptr) != self.specs.get(id).map(Arc::as_ptr)
            }
            _ => false,
        }
    }
}
