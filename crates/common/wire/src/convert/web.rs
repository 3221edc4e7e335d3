//! Conversions of the proxy's routes, certificates and challenges.

use std::sync::Arc;

use types::RedactedString;
use types::web::{
    Passthrough, ProxyRoute, RegexRedirect, RouteOptions, RouteTarget, WebChanges, WebPart,
};

use crate::v1;
use crate::v1::web_change::Part;
use crate::v1::web_route::Target;

pub(super) fn changes_to_wire(changes: &WebChanges) -> Vec<v1::WebChange> {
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

pub(super) fn changes_from_wire(changes: Vec<v1::WebChange>) -> WebChanges {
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
    let headers = |all: Vec<(String, String)>| {
        all.into_iter().map(|(name, value)| v1::WebHeader { name, value }).collect()
    };
    let redirect = |RegexRedirect { pattern, replacement, is_permanent }| v1::WebRedirect {
        pattern,
        replacement,
        permanent: is_permanent,
    };
    let options = route.options;
    v1::WebRoute {
        host: route.host,
        path: route.path,
        target: match route.target {
            RouteTarget::Service { id, port } => {
                Some(Target::Service(v1::WebService { id, port: port.into() }))
            }
            RouteTarget::Redirect(host) => Some(Target::Redirect(host)),
            RouteTarget::Api => Some(Target::Api(true)),
            RouteTarget::Blocked => None,
        },
        users: route.users.into_iter().map(|list| list.0).collect(),
        client_ca: route.client_ca,
        allows_http: options.allows_http,
        skips_https: options.skips_https,
        matches_partial_segments: options.matches_partial_segments,
        strip_prefixes: options.strip_prefixes,
        sticky_cookie: options.sticky_cookie,
        h2c: options.is_h2c,
        request_headers: headers(options.request_headers),
        response_headers: headers(options.response_headers),
        redirects: options.redirects.into_iter().map(redirect).collect(),
    }
}

fn route_from_wire(route: v1::WebRoute) -> ProxyRoute {
    let headers = |all: Vec<v1::WebHeader>| all.into_iter().map(|it| (it.name, it.value)).collect();
    let redirect = |it: v1::WebRedirect| RegexRedirect {
        pattern: it.pattern,
        replacement: it.replacement,
        is_permanent: it.permanent,
    };
    ProxyRoute {
        host: route.host,
        path: route.path,
        target: match route.target {
            Some(Target::Service(v1::WebService { id, port })) => u16::try_from(port)
                .map_or(RouteTarget::Blocked, |port| RouteTarget::Service { id, port }),
            Some(Target::Redirect(host)) => RouteTarget::Redirect(host),
            Some(Target::Api(_)) => RouteTarget::Api,
            None => RouteTarget::Blocked,
        },
        users: route.users.into_iter().map(RedactedString).collect(),
        client_ca: route.client_ca,
        options: RouteOptions {
            allows_http: route.allows_http,
            skips_https: route.skips_https,
            matches_partial_segments: route.matches_partial_segments,
            strip_prefixes: route.strip_prefixes,
            sticky_cookie: route.sticky_cookie,
            is_h2c: route.h2c,
            request_headers: headers(route.request_headers),
            response_headers: headers(route.response_headers),
            redirects: route.redirects.into_iter().map(redirect).collect(),
        },
    }
}
