//! Conversions of the proxy's routes, certificates and challenges.

use std::sync::Arc;

use types::RedactedString;
use types::web::{
    BasicAuth, EntryPoints, Middleware, Passthrough, ProxyRoute, RegexRedirect, RouteOptions,
    RouteTarget, WebChanges, WebPart,
};

use crate::v1;
use crate::v1::web_change::Part;
use crate::v1::web_route::Target;

/// Converts changes of the HTTP proxy's table for a message.
#[must_use]
pub fn web_changes_to_wire(changes: &WebChanges) -> Vec<v1::WebChange> {
    let part = |part: &Arc<WebPart>| match WebPart::clone(part) {
        WebPart::Route(route) => Part::Route(route_to_wire(*route)),
        WebPart::Certificate { name, chain, key } => {
            Part::Certificate(v1::WebCertificatePart { name, chain, key: key.0 })
        }
        WebPart::Challenge { token, response } => {
            Part::Challenge(v1::WebChallenge { token, response })
        }
        WebPart::Passthrough(Passthrough { names, managers, secret }) => {
            let managers = managers.iter().map(ToString::to_string).collect();
            Part::Passthrough(v1::WebPassthrough { names, managers, secret: secret.0 })
        }
        WebPart::Load { service, order } => {
            Part::Load(v1::WebLoad { service, order: Some((&order).into()) })
        }
        WebPart::Backends { service, tasks } => {
            let tasks = tasks
                .into_iter()
                .map(|(task, at)| v1::WebBackend { task, address: at.to_string() });
            Part::Backends(v1::WebBackends { service, tasks: tasks.collect() })
        }
    };
    let change = |(key, new): (&String, &Option<Arc<WebPart>>)| v1::WebChange {
        key: key.clone(),
        part: new.as_ref().map(part),
    };
    changes.iter().map(change).collect()
}

/// Reads changes of the HTTP proxy's table from a message.
#[must_use]
pub fn web_changes_from_wire(changes: Vec<v1::WebChange>) -> WebChanges {
    let part = |part: Part| match part {
        Part::Load(v1::WebLoad { service, order }) => {
            WebPart::Load { service, order: order.unwrap_or_default().into() }
        }
        Part::Backends(v1::WebBackends { service, tasks }) => {
            let tasks =
                tasks.into_iter().filter_map(|it| Some((it.task, it.address.parse().ok()?)));
            WebPart::Backends { service, tasks: tasks.collect() }
        }
        Part::Route(route) => WebPart::Route(Box::new(route_from_wire(route))),
        Part::Certificate(v1::WebCertificatePart { name, chain, key }) => {
            WebPart::Certificate { name, chain, key: RedactedString(key) }
        }
        Part::Passthrough(v1::WebPassthrough { names, managers, secret }) => {
            let managers = managers.iter().filter_map(|address| address.parse().ok()).collect();
            WebPart::Passthrough(Passthrough { names, managers, secret: RedactedString(secret) })
        }
        Part::Challenge(v1::WebChallenge { token, response }) => {
            WebPart::Challenge { token, response }
        }
    };
    changes.into_iter().map(|change| (change.key, change.part.map(part).map(Arc::new))).collect()
}

fn route_to_wire(route: ProxyRoute) -> v1::WebRoute {
    let definition = route.to_json();
    let is_simple = route.suits_older_nodes();
    let options = route.options;
    let mut wire = v1::WebRoute {
        definition,
        host: route.host,
        path: route.path,
        client_ca: route.client_ca,
        allows_http: options.allows_http,
        matches_partial_segments: options.matches_partial_segments,
        sticky_cookie: options.sticky_cookie,
        h2c: options.is_h2c,
        ..v1::WebRoute::default()
    };

    if is_simple {
        route.middlewares.into_iter().for_each(|it| add_for_older_nodes(&mut wire, it));
    }
    // An older node would serve HTTPS with a route that only exists to redirect plain HTTP.
    let only_redirects = options.entry_points == EntryPoints::Plain && !wire.allows_http;
    wire.target = match route.target {
        _ if !is_simple || only_redirects => None,
        RouteTarget::Service { id, port } => {
            Some(Target::Service(v1::WebService { id, port: port.into() }))
        }
        RouteTarget::Redirect(host) => Some(Target::Redirect(host)),
        RouteTarget::Api => Some(Target::Api(true)),
        RouteTarget::Noop | RouteTarget::Blocked => None,
    };
    wire.skips_https = options.entry_points == EntryPoints::Plain && wire.target.is_some();
    wire
}

fn add_for_older_nodes(wire: &mut v1::WebRoute, middleware: Middleware) {
    let header = |(name, value): (String, String)| v1::WebHeader { name, value };
    match middleware {
        Middleware::BasicAuth(auth) => {
            wire.users.push(auth.users.0);
            if auth.removes_header {
                wire.request_headers.push(header(("authorization".to_owned(), String::new())));
            }
        }
        Middleware::Headers { request, response } => {
            wire.request_headers.extend(request.into_iter().map(header));
            wire.response_headers.extend(response.into_iter().map(header));
        }
        Middleware::StripPrefix(prefixes) => wire.strip_prefixes.extend(prefixes),
        Middleware::RedirectScheme { .. } => wire.allows_http = false,
        Middleware::RedirectRegex(RegexRedirect { pattern, replacement, is_permanent }) => {
            wire.redirects.push(v1::WebRedirect { pattern, replacement, permanent: is_permanent });
        }
        _ => {}
    }
}

fn route_from_wire(route: v1::WebRoute) -> ProxyRoute {
    if let Some(complete) = ProxyRoute::from_json(&route.definition) {
        return complete;
    }

    ProxyRoute {
        middlewares: middlewares_of_older_managers(&route),
        // The route's place is unknown if a later release has defined it, so it comes first.
        rank: if route.definition.is_empty() { 0 } else { usize::MAX },
        host: route.host,
        path: route.path,
        target: match route.target.filter(|_| route.definition.is_empty()) {
            Some(Target::Service(v1::WebService { id, port })) => u16::try_from(port)
                .map_or(RouteTarget::Blocked, |port| RouteTarget::Service { id, port }),
            Some(Target::Redirect(host)) => RouteTarget::Redirect(host),
            Some(Target::Api(_)) => RouteTarget::Api,
            None => RouteTarget::Blocked,
        },
        client_ca: route.client_ca,
        options: RouteOptions {
            entry_points: if route.skips_https { EntryPoints::Plain } else { EntryPoints::Both },
            allows_http: route.allows_http,
            matches_partial_segments: route.matches_partial_segments,
            sticky_cookie: route.sticky_cookie,
            is_h2c: route.h2c,
            ..RouteOptions::default()
        },
        ..ProxyRoute::default()
    }
}

/// Lists the steps in the fixed order in which release 0.2.0 applies them.
fn middlewares_of_older_managers(route: &v1::WebRoute) -> Vec<Middleware> {
    let pairs = |all: &[v1::WebHeader]| -> Vec<(String, String)> {
        all.iter().map(|it| (it.name.clone(), it.value.clone())).collect()
    };
    let response = pairs(&route.response_headers);
    let mut all = vec![Middleware::Headers { request: Vec::new(), response }];

    all.extend(route.redirects.iter().map(|it| {
        Middleware::RedirectRegex(RegexRedirect {
            pattern: it.pattern.clone(),
            replacement: it.replacement.clone(),
            is_permanent: it.permanent,
        })
    }));
    all.extend(route.users.iter().map(|list| {
        let users = RedactedString(list.clone());
        Middleware::BasicAuth(BasicAuth { users, ..BasicAuth::default() })
    }));
    all.push(Middleware::Headers { request: pairs(&route.request_headers), response: Vec::new() });
    all.push(Middleware::StripPrefix(route.strip_prefixes.clone()));
    all
}

#[cfg(test)]
mod tests {
    use types::web::Matcher;

    use super::*;

    fn with_password() -> ProxyRoute {
        let text = r#"{"host": "a.test", "target": {"Service": {"id": "a", "port": 80}},
                       "middlewares": [{"BasicAuth": {"users": "a:1"}}]}"#;
        ProxyRoute::from_json(text).unwrap()
    }

    #[test]
    fn older_nodes_serve_only_the_routes_that_they_can_enforce() {
        let simple = with_password();
        let older = v1::WebRoute { definition: String::new(), ..route_to_wire(simple.clone()) };
        let read = route_from_wire(older);
        assert_eq!(read.target, simple.target);
        assert!(read.middlewares.contains(&simple.middlewares[0]));

        let limited = ProxyRoute { middlewares: vec![Middleware::BodyLimit(1)], ..simple.clone() };
        let narrow = ProxyRoute { rule: Some(Matcher::Method("GET".into())), ..simple };
        assert_eq!([limited, narrow].map(|it| route_to_wire(it).target), [None, None]);
    }

    #[test]
    fn older_nodes_are_told_that_a_route_is_only_for_plain_http() {
        let mut route = with_password();
        route.options.entry_points = EntryPoints::Plain;
        route.options.allows_http = true;
        assert!(route_to_wire(route).skips_https);
    }

    #[test]
    fn a_route_with_an_option_from_a_later_release_is_blocked() {
        let mut wire = route_to_wire(with_password());
        wire.definition = wire.definition.replace("realm", "second_factor");
        assert_eq!(route_from_wire(wire).target, RouteTarget::Blocked);
    }
}
