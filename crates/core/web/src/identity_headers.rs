//! Keeps clients from forging a login service's headers on the other routes of the same name.
//!
//! An application often has public paths beside its protected ones, and trusts the headers on both.

use std::collections::BTreeSet;

use types::web::{Middleware, RouteStep, RouteTarget};

use crate::priorities::Candidate;

/// A login service may replace these too, but other routes can't work without the client's own.
const KEPT: [&str; 3] = ["authorization", "cookie", "host"];

/// Takes the routes of one host. Traefik's routers are left to behave as they do in Traefik.
pub(crate) fn strip(list: &mut [Candidate<'_>]) {
    let all: BTreeSet<String> = list.iter().flat_map(login_headers).collect();
    for candidate in list.iter_mut().filter(|it| it.wanted.router.is_none()) {
        let own = login_headers(candidate);
        let request: Vec<_> = all.difference(&own).map(|it| (it.clone(), String::new())).collect();

        let route = &mut candidate.route;
        if !request.is_empty() && matches!(route.target, RouteTarget::Service { .. }) {
            route.middlewares.push(Middleware::Headers { request, response: Vec::new() });
        }
    }
}

fn login_headers(candidate: &Candidate<'_>) -> BTreeSet<String> {
    // A route has no middlewares while its login service is missing, so its labels count too.
    let wanted = candidate.wanted.steps.iter().filter_map(|step| match step {
        RouteStep::Ready(middleware) => Some(middleware),
        RouteStep::Named(_) | RouteStep::Users(_) => None,
    });

    let mut names = BTreeSet::<String>::new();
    for middleware in wanted.chain(&candidate.route.middlewares) {
        if let Middleware::ForwardAuth(login) = middleware {
            names.extend(login.response_headers.iter().map(|it| it.to_ascii_lowercase()));
        }
    }
    names.retain(|name| !KEPT.contains(&name.as_str()));
    names
}
