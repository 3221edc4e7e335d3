//! Translates Traefik's HTTP labels into routes.
//!
//! No label is skipped silently. If one that isn't understood might restrict access, its route
//! rejects all requests.

mod middlewares;
mod rule;

use std::collections::BTreeMap;

use super::labels::STICKY_COOKIE;
use super::names::is_token;
use super::{CertificateSource, HTTP_PORT, ROUTES_PER_SERVICE_MAX, RouteAction, WebRoute, WebSpec};
use crate::Labels;

/// The options of one router, service or middleware. Keys are in lower case.
type Options<'a> = BTreeMap<String, &'a str>;
/// Routers, services or middlewares by name.
type Objects<'a> = BTreeMap<String, Options<'a>>;

/// These choose a Traefik instance, or how it reaches the tasks. Shoal needs neither.
const IGNORED: [&str; 7] = [
    "enable",
    "constraint-label",
    "docker.network",
    "swarm.network",
    "docker.lbswarm",
    "swarm.lbswarm",
    "tags",
];
const PLAIN_ENTRY_POINTS: [&str; 2] = ["web", "http"];
const TLS_ENTRY_POINTS: [&str; 4] = ["websecure", "web-secure", "web-secured", "https"];
/// A name usually has one router for HTTP and one for HTTPS.
const ROUTERS_MAX: usize = 2 * ROUTES_PER_SERVICE_MAX;

pub(super) fn is_enabled(labels: &Labels) -> bool {
    labels.get("traefik.enable").is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

#[derive(Default)]
struct Config<'a> {
    routers: Objects<'a>,
    services: Objects<'a>,
    middlewares: Objects<'a>,
}

pub(super) fn parse(labels: &Labels) -> WebSpec {
    let mut spec = WebSpec::default();
    if !is_enabled(labels) {
        let has_router = labels.keys().any(|key| key.starts_with("traefik.http.routers."));
        if has_router && !labels.contains_key("traefik.enable") {
            spec.warnings.push("Traefik's labels are ignored without traefik.enable=true".into());
        }
        return spec;
    }
    let config = Config::read(labels, &mut spec.warnings);
    // A router for HTTPS takes its names first. Its twin for plain HTTP normally only redirects,
    // which the proxy does anyway.
    let (secure, plain): (Vec<_>, Vec<_>) =
        config.routers.iter().partition(|(_, options)| uses_tls(options));
    let mut must_block_all = false;
    let mut secure_routes = 0;
    for (name, options) in secure.into_iter().chain(plain).take(ROUTERS_MAX) {
        if spec.routes.len() > ROUTES_PER_SERVICE_MAX {
            break;
        }
        let rule = options.get("rule").copied().unwrap_or_default();
        match rule::parse(rule) {
            Ok(matches) => config.add_routes(name, options, matches, secure_routes, &mut spec),
            Err(reason) => {
                // Its requests would reach another router, without these middlewares.
                let may_restrict =
                    options.contains_key("middlewares") || options.contains_key("tls.options");
                let affected = if may_restrict { "none of the routers are" } else { "it is not" };
                spec.warnings
                    .push(format!("Traefik router {name}: {reason}, so {affected} served"));
                must_block_all |= may_restrict;
                // Another service may serve the rest of that host.
                let widened = rule::parse(&rule.replace("Path(", "PathPrefix("));
                for (host, path) in widened.into_iter().flatten().filter(|_| may_restrict) {
                    if !spec.routes.iter().any(|it| it.host == host && it.path == path) {
                        spec.routes.push(WebRoute { host, path, ..WebRoute::default() });
                    }
                }
            }
        }
        if uses_tls(options) {
            secure_routes = spec.routes.len();
        }
    }
    if spec.routes.len() > ROUTES_PER_SERVICE_MAX || config.routers.len() > ROUTERS_MAX {
        let limit = ROUTES_PER_SERVICE_MAX;
        spec.warnings.push(format!("a service can have at most {limit} names, so none is served"));
        spec.routes.truncate(limit);
        must_block_all = true;
    }
    if must_block_all {
        spec.routes.iter_mut().for_each(|route| route.action = RouteAction::Block);
    }
    spec.warnings.sort();
    spec.warnings.dedup();
    spec
}

impl<'a> Config<'a> {
    fn read(labels: &'a Labels, warnings: &mut Vec<String>) -> Self {
        let mut config = Self::default();
        for (label, value) in labels {
            let lower = label.to_ascii_lowercase();
            let Some(key) = lower.strip_prefix("traefik.") else { continue };
            let (objects, name, option) = match key.splitn(4, '.').collect::<Vec<_>>()[..] {
                ["http", "routers", name, option] => (&mut config.routers, name, option),
                ["http", "services", name, option] => (&mut config.services, name, option),
                ["http", "middlewares", name, option] => (&mut config.middlewares, name, option),
                _ if IGNORED.contains(&key) => continue,
                _ => {
                    warnings.push(format!("label {label} is not supported, and has no effect"));
                    continue;
                }
            };
            objects.entry(name.to_owned()).or_default().insert(option.to_owned(), value.trim());
        }
        config
    }

    /// The first `secure_routes` in the spec are those of routers for HTTPS.
    fn add_routes(
        &self,
        name: &str,
        options: &Options<'_>,
        matches: Vec<(String, String)>,
        secure_routes: usize,
        spec: &mut WebSpec,
    ) {
        let mut warnings = Vec::new();
        let mut shared = WebRoute::default();
        shared.options.matches_partial_segments = true;
        if let Err(reason) = self.apply_router(options, &mut shared, &mut warnings) {
            warnings.push(format!("{reason}, so it is not served"));
            shared.action = RouteAction::Block;
        }
        let mut is_used = false;
        for (host, path) in matches {
            match spec.routes.iter().position(|it| it.host == host && it.path == path) {
                None => spec.routes.push(WebRoute { host, path, ..shared.clone() }),
                Some(twin) if !uses_tls(options) && twin < secure_routes => continue,
                Some(other) => {
                    warnings
                        .push(format!("another router has {host}{path} too, so it is not served"));
                    spec.routes[other].action = RouteAction::Block;
                }
            }
            is_used = true;
        }
        if is_used {
            spec.warnings.extend(warnings.iter().map(|it| format!("Traefik router {name}: {it}")));
        }
    }

    /// Fails with the reason why the router must not be served.
    fn apply_router(
        &self,
        options: &Options<'_>,
        route: &mut WebRoute,
        warnings: &mut Vec<String>,
    ) -> Result<(), String> {
        route.options.allows_http = !uses_tls(options);
        if !uses_tls(options) && options.contains_key("entrypoints") {
            route.certificate = CertificateSource::None;
        }
        let known = ["rule", "entrypoints", "middlewares", "service", "tls", "tls.certresolver"];
        for option in options.keys().filter(|option| !known.contains(&option.as_str())) {
            let is_harmless = ["priority", "tls.domains", "observability."];
            if !is_harmless.iter().any(|prefix| option.starts_with(prefix)) {
                return Err(format!("{option} is not supported"));
            }
            warnings.push(format!("{option} has no effect"));
        }
        // Any other entry point may be a private address or port.
        let is_public = |name: &String| {
            PLAIN_ENTRY_POINTS.iter().chain(&TLS_ENTRY_POINTS).any(|known| known == name)
        };
        let entry_points = names(options, "entrypoints");
        if !entry_points.is_empty() && !entry_points.iter().any(is_public) {
            return Err(format!("entry point {} may be private", entry_points.join(", ")));
        }
        let mut bytes_left = middlewares::BYTES_MAX;
        for name in names(options, "middlewares") {
            middlewares::apply(&self.middlewares, &name, route, warnings, 0, &mut bytes_left)?;
        }
        self.apply_service(options, route, warnings)
    }

    fn apply_service(
        &self,
        router: &Options<'_>,
        route: &mut WebRoute,
        warnings: &mut Vec<String>,
    ) -> Result<(), String> {
        let none = Options::new();
        let options = match names(router, "service").first() {
            Some(name) => {
                let missing = || format!("service {name} is not defined in these labels");
                self.services.get(name).ok_or_else(missing)?
            }
            None if self.services.len() > 1 => return Err("it names no service".to_owned()),
            None => self.services.values().next().unwrap_or(&none),
        };
        let mut port = HTTP_PORT;
        for (option, value) in options {
            match (option.strip_prefix("loadbalancer.").unwrap_or_default(), *value) {
                ("server.port", _) => {
                    let parsed = value.parse().ok().filter(|port| *port != 0);
                    port = parsed.ok_or_else(|| format!("`{value}` is not a port"))?;
                }
                ("server.scheme", "http" | "h2c") => route.options.is_h2c = *value == "h2c",
                ("server.scheme", _) => return Err(format!("scheme {value} is not supported")),
                ("sticky.cookie.name", _) if is_token(value) => {
                    route.options.sticky_cookie = (*value).to_owned();
                }
                ("sticky" | "sticky.cookie", "false") | ("passhostheader", "true") => {}
                (sticky, _) if sticky.starts_with("sticky") => {
                    if route.options.sticky_cookie.is_empty() {
                        route.options.sticky_cookie = STICKY_COOKIE.to_owned();
                    }
                }
                _ => warnings.push(format!("{option} has no effect")),
            }
        }
        route.action = RouteAction::Forward(port);
        Ok(())
    }
}

fn uses_tls(router: &Options<'_>) -> bool {
    let is_tls = |(key, value): (&String, &&str)| {
        key.starts_with("tls.") || key == "tls" && !value.eq_ignore_ascii_case("false")
    };
    router.iter().any(is_tls)
        || names(router, "entrypoints").iter().any(|it| TLS_ENTRY_POINTS.contains(&it.as_str()))
}

/// Reads a list of names. A name from another provider keeps its suffix, so it isn't found.
fn names(options: &Options<'_>, key: &str) -> Vec<String> {
    let list = options.get(key).copied().unwrap_or_default().to_ascii_lowercase();
    let local = |name: &str| name.trim_end_matches("@docker").trim_end_matches("@swarm").to_owned();
    list.split(',').map(str::trim).filter(|name| !name.is_empty()).map(local).collect()
}
