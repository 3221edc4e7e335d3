//! Collects the routes of all services by host, and says why some of them aren't served.

use std::collections::BTreeMap;

use state::Snapshot;
use types::web::{
    ANY_HOST, EntryPoints, HTTP_PRIORITY, Middleware, ProxyRoute, RouteAction, RouteTarget,
    WebRoute, WebSpec, hosts_overlap,
};
use types::{ReasonCode, ServiceId, labels};

use crate::WebProblem;
use crate::catalog::{Catalog, Unresolved};
use crate::plan::Owner;
use crate::priorities::{self, Candidate, Hosts};

pub(crate) struct Routing<'a> {
    view: &'a Snapshot,
    catalog: &'a Catalog<'a>,
    api_name: Option<&'a str>,
    /// The routes that may apply to more hosts than the one that they are listed under.
    patterns: Vec<Candidate<'a>>,
    count: usize,
    /// The first service that has a Traefik router of each name.
    routers: BTreeMap<&'a str, ServiceId>,
    pub hosts: Hosts<'a>,
    pub problems: Vec<(ServiceId, WebProblem)>,
}

impl<'a> Routing<'a> {
    pub(crate) fn new(
        view: &'a Snapshot,
        catalog: &'a Catalog<'a>,
        api_name: Option<&'a str>,
    ) -> Self {
        let from_file = catalog.file.iter().flat_map(|file| &file.routes);
        let patterns = from_file.map(|wanted| blocked_candidate(None, wanted)).collect();
        Self {
            view,
            catalog,
            api_name,
            patterns,
            count: 0,
            routers: BTreeMap::new(),
            hosts: Hosts::new(),
            problems: Vec::new(),
        }
    }

    fn report(&mut self, owner: Owner<'_>, code: ReasonCode, message: String) {
        self.problems.push((owner.id, WebProblem { code, message }));
    }

    pub(crate) fn add_service(&mut self, owner: Owner<'a>, web: &'a WebSpec) {
        web.warnings.iter().for_each(|it| self.report(owner, WebProblem::IGNORED, it.clone()));
        web.rejections.iter().for_each(|it| self.report(owner, WebProblem::NOT_SERVED, it.clone()));

        for wanted in web.routes.iter().chain(&web.hostless) {
            let candidate = self.resolve(owner, web, wanted);
            self.check_router_name(owner, wanted);
            if wanted.host.starts_with('*') && candidate.priority().is_some() {
                self.patterns.push(candidate.clone());
            }

            if wanted.host != ANY_HOST || candidate.confined_to().is_none() {
                if let Err(reason) = self.claim(candidate) {
                    self.problems.push((owner.id, not_served(wanted, &reason)));
                }
            } else if wanted.action != RouteAction::Block
                && web.routes.iter().all(|it| it.router != wanted.router)
            {
                let message = format!(
                    "{} names no host, so it only applies to the names of its own stack: add Host \
                     to its rule, or have an administrator give the service the label {}=true",
                    describe(&candidate),
                    labels::SHARED
                );
                self.report(owner, WebProblem::IGNORED, message);
            }
        }
    }

    fn check_router_name(&mut self, owner: Owner<'a>, wanted: &'a WebRoute) {
        let Some(name) = wanted.router.as_ref().map(|it| it.name.as_str()) else { return };
        if *self.routers.entry(name).or_insert(owner.id) != owner.id {
            let message = format!(
                "another service has a router named {name} too: Shoal keeps both, but Traefik \
                 would drop them if they differ"
            );
            self.report(owner, WebProblem::IGNORED, message);
        }
    }

    /// A route stays blocked unless all of its restrictions can be enforced.
    fn resolve(&mut self, owner: Owner<'a>, web: &WebSpec, wanted: &'a WebRoute) -> Candidate<'a> {
        let mut candidate = blocked_candidate(Some(owner), wanted);
        let target = match &wanted.action {
            RouteAction::Forward(port) => {
                crate::delivery::target(self.view, owner.id, wanted, *port)
            }
            RouteAction::Redirect(host) => RouteTarget::Redirect(host.clone()),
            RouteAction::Noop => RouteTarget::Noop,
            RouteAction::Block => return candidate,
        };
        let secure = secure_siblings(web, wanted);
        let has_twin = secure.iter().any(|it| it.has_same_requests(wanted));
        let is_outranked_by_twin = secure.iter().any(|it| {
            it.has_same_requests(wanted)
                && it.router.as_ref().and_then(|it| it.priority) >= candidate.priority()
        });

        match self.catalog.resolve(owner.spec, wanted, &mut candidate.route) {
            Ok(warnings) => {
                candidate.route.target = target;
                warnings.into_iter().for_each(|it| self.report(owner, WebProblem::IGNORED, it));
            }
            Err(Unresolved::Invalid(reason))
                if is_outranked_by_twin || has_twin && wanted.options.allows_http =>
            {
                candidate.route.options.entry_points = EntryPoints::Plain;
                let message = format!("{} only redirects to HTTPS: {reason}", describe(&candidate));
                self.report(owner, WebProblem::IGNORED, message);
            }
            Err(Unresolved::Invalid(reason) | Unresolved::Forbidden(reason)) => {
                self.problems.push((owner.id, not_served(wanted, &reason)));
            }
        }

        // Beside routers for HTTPS, such a router is meant for plain HTTP. It must not open their
        // paths, or any others, over HTTPS.
        let redirects = candidate
            .route
            .middlewares
            .iter()
            .any(|it| matches!(it, Middleware::RedirectScheme { .. }));
        if !candidate.restricts() && (has_twin || redirects && !secure.is_empty()) {
            candidate.route.options.entry_points = EntryPoints::Plain;
        }
        candidate
    }

    fn claim(&mut self, new: Candidate<'a>) -> Result<(), String> {
        let wanted = new.wanted;
        if self.api_name == Some(wanted.host.as_str()) {
            return Err("it is the name of the cluster's API".to_owned());
        }

        let list = self.hosts.entry(wanted.host.clone()).or_default();
        // The proxy decides between two Traefik routers.
        let is_rival = |it: &Candidate<'_>| {
            it.wanted.has_same_requests(wanted)
                && (it.wanted.router.is_none() || wanted.router.is_none())
        };
        match list.iter().find(|it| is_rival(it)).map(|it| (it.owner, it.wanted.precedence)) {
            Some((Some(owner), precedence)) if precedence == wanted.precedence => {
                return Err(format!("service {} has it", owner.spec.name));
            }
            Some((winner, precedence)) if precedence > wanted.precedence => {
                self.problems.extend(hidden(&new, winner));
                return Ok(());
            }
            Some(_) => {
                let losers = list.iter().filter(|it| is_rival(it));
                self.problems.extend(losers.filter_map(|it| hidden(it, new.owner)));
                list.retain(|it| !is_rival(it));
            }
            None if is_free_twin(list, wanted) => {}
            None if self.count >= self.view.web_routes_max() => {
                // The host's other routers would get its requests.
                list.iter_mut()
                    .filter(|it| new.restricts() && new.outranks(it))
                    .for_each(Candidate::block);
                return Err(format!(
                    "the cluster has {} routes already",
                    self.view.web_routes_max()
                ));
            }
            None => self.count += 1,
        }
        list.push(new);
        Ok(())
    }

    /// Adds the routes whose rules cover several hosts, once all hosts are known.
    pub(crate) fn spread_patterns(&mut self) {
        for source in &self.patterns {
            for blocked in priorities::spread(source, &mut self.hosts) {
                self.problems.extend(outranked(&blocked, source));
            }
        }
        self.add_file_hosts();

        for list in self.hosts.values() {
            for first in list.iter().filter(|it| it.is_blocked() && it.route.rule.is_none()) {
                let is_hidden = |it: &&Candidate<'a>| {
                    !it.is_blocked()
                        && !it.is_copy
                        && first.outranks(it)
                        && it.route.path.starts_with(&first.route.path)
                };
                self.problems
                    .extend(list.iter().filter(is_hidden).filter_map(|it| outranked(it, first)));
            }
        }
    }

    /// Lists the file's routers under names that no service has, if a wildcard or a rule without a
    /// host would get their requests. No other rule is copied to these names, since the proxy tries
    /// the wildcard's routes next.
    fn add_file_hosts(&mut self) {
        let is_bypassed = |source: &&Candidate<'a>| {
            let host = source.route.host.as_str();
            let wildcard =
                host.split_once('.').and_then(|it| self.hosts.get(&format!("*.{}", it.1)));
            let mut wider = wildcard.or_else(|| self.hosts.get(ANY_HOST)).into_iter().flatten();
            source.owner.is_none()
                && self.api_name != Some(host)
                && !self.hosts.contains_key(host)
                && wider.any(|it| source.outranks(it))
        };

        for source in self.patterns.iter().filter(is_bypassed).collect::<Vec<_>>() {
            let copy = Candidate { is_copy: true, ..source.clone() };
            self.hosts.entry(copy.route.host.clone()).or_default().push(copy);
        }
    }

    /// Blocks every route that might take the requests of a service that is set aside, without its
    /// restrictions. The labels are only searched as text, because parsing them may panic.
    pub(crate) fn block_hosts_of(&mut self, failed: Owner<'_>) {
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
        let stack = failed.spec.stack().filter(|_| !crate::catalog::is_shared(failed.spec));

        for candidate in self.hosts.values_mut().flatten() {
            let Some(owner) = candidate.owner else { continue };
            let host = &candidate.route.host;
            let is_peer = candidate.wanted.router.is_some()
                && (stack.is_none() || owner.spec.stack() == stack);
            let is_affected = owner.id == failed.id
                || may_cover_any_host && is_peer
                || is_named(host.trim_start_matches('*'))
                || host.split_once('.').is_some_and(|(_, domain)| is_named(&format!("*.{domain}")));
            if is_affected {
                candidate.block();
                let name = &failed.spec.name;
                let reason = format!("service {name} is set aside, and may restrict access");
                self.problems.push((owner.id, not_served(candidate.wanted, &reason)));
            }
        }
    }
}

/// The service's routes for HTTPS that suggest that this route is only meant for plain HTTP. If its
/// router asks for HTTPS by name, the routes of other hosts don't count.
fn secure_siblings<'a>(web: &'a WebSpec, wanted: &WebRoute) -> Vec<&'a WebRoute> {
    let is_tls = |route: &WebRoute| route.options.entry_points == EntryPoints::Tls;
    if is_tls(wanted) {
        return Vec::new();
    }

    let is_explicit = wanted.router.as_ref().is_some_and(|it| it.lists_entry_points);
    let is_related =
        |host: &str| !is_explicit || wanted.host == ANY_HOST || hosts_overlap(host, &wanted.host);
    web.routes.iter().filter(|it| is_tls(it) && is_related(&it.host)).collect()
}

/// A name's routers for HTTP and HTTPS count as one route towards the cluster's limit.
fn is_free_twin(list: &[Candidate<'_>], wanted: &WebRoute) -> bool {
    list.iter().filter(|it| it.wanted.has_same_requests(wanted)).count() == 1
}

pub(crate) fn blocked_candidate<'a>(
    owner: Option<Owner<'a>>,
    wanted: &'a WebRoute,
) -> Candidate<'a> {
    let service = owner.map_or("", |owner| owner.spec.name.as_str());
    let router = wanted.router.as_ref().map_or("", |router| router.name.as_str());
    let route = ProxyRoute {
        host: wanted.host.clone(),
        path: wanted.path.clone(),
        rule: wanted.rule.clone(),
        router: format!("{service}/{router}"),
        owner: owner.map(|owner| owner.id.to_string()).unwrap_or_default(),
        options: wanted.options.clone(),
        ..ProxyRoute::default()
    };
    Candidate { owner, wanted, route, is_copy: false, copied_bytes: 0 }
}

pub(crate) fn describe(candidate: &Candidate<'_>) -> String {
    let name = candidate.wanted.router.as_ref().map_or("", |router| router.name.as_str());
    match candidate.owner {
        Some(owner) => format!("Traefik router {name} of service {}", owner.spec.name),
        None => format!("Traefik router {name}@file"),
    }
}

fn outranked(loser: &Candidate<'_>, winner: &Candidate<'_>) -> Option<(ServiceId, WebProblem)> {
    let reason = format!("{} has priority there, and may restrict access", describe(winner));
    Some((loser.owner?.id, not_served(loser.wanted, &reason)))
}

fn hidden(loser: &Candidate<'_>, winner: Option<Owner<'_>>) -> Option<(ServiceId, WebProblem)> {
    let owner = loser.owner?;
    let winner = winner?.spec;
    let reason = format!("service {} has a higher {HTTP_PRIORITY}", winner.name);
    let mut problem = not_served(loser.wanted, &reason);

    // Within a stack, this is a planned switch rather than a failure.
    if owner.spec.stack() == winner.stack() {
        problem.code = WebProblem::IGNORED;
    }
    Some((owner.id, problem))
}

fn not_served(route: &WebRoute, reason: &str) -> WebProblem {
    let message = format!("{}{} is not served: {reason}", route.host, route.path);
    WebProblem { code: WebProblem::NOT_SERVED, message }
}
