//! Conversions of the proxy's routes, certificates and challenges.

use std::sync::Arc;

use types::RedactedString;
use types::web::{Passthrough, ProxyRoute, RouteOptions, RouteTarget, WebChanges, WebPart};

use crate::v1;
use crate::v1::web_change::Part;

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
    v1::WebRoute {
        definition: route.to_json(),
        host: route.host,
        path: route.path,
        client_ca: route.client_ca,
        allows_http: route.options.allows_http,
        matches_partial_segments: route.options.matches_partial_segments,
    }
}

/// A route that this release can't read is blocked, since it may have restrictions.
fn route_from_wire(route: v1::WebRoute) -> ProxyRoute {
    ProxyRoute::from_json(&route.definition).unwrap_or_else(|| ProxyRoute {
        // Its place among the host's routes is unknown, so it comes first.
        rank: usize::MAX,
        host: route.host,
        path: route.path,
        target: RouteTarget::Blocked,
        client_ca: route.client_ca,
        options: RouteOptions {
            allows_http: route.allows_http,
            matches_partial_segments: route.matches_partial_segments,
            ..RouteOptions::default()
        },
        ..ProxyRoute::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_password() -> ProxyRoute {
        let text = r#"{"host": "a.test", "target": {"Service": {"id": "a", "port": 80}},
                       "middlewares": [{"BasicAuth": {"users": "a:1"}}]}"#;
        ProxyRoute::from_json(text).unwrap()
    }

    #[test]
    fn a_route_with_an_option_from_a_later_release_is_blocked() {
        let mut wire = route_to_wire(with_password());
        wire.definition = wire.definition.replace("realm", "second_factor");
        assert_eq!(route_from_wire(wire).target, RouteTarget::Blocked);
    }
}
