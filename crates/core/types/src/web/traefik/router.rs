//! Reads the options of one Traefik router, and of the service that it leads to.

use super::config::{Config, Options, is_false, items, names};
use super::reader::Reader;
use super::{harmless, middlewares};
use crate::web::labels::STICKY_COOKIE;
use crate::web::names::{check_path, is_token, parse_host};
use crate::web::{
    CertificateSource, CookieAttributes, EntryPoints, HTTP_PORT, RouteAction, TraefikRouter,
    WebRoute,
};

const OPTIONS: [&str; 8] = [
    "rule",
    "priority",
    "entrypoints",
    "middlewares",
    "service",
    "tls",
    "tls.certresolver",
    "tls.options",
];
const PLAIN_ENTRY_POINTS: &[&str] = &["web", "http"];
const TLS_ENTRY_POINTS: &[&str] = &["websecure", "web-secure", "web-secured", "https"];

pub(super) struct Router<'a> {
    name: &'a str,
    pub rule: &'a str,
    /// Has everything but the host, the path and the rule.
    pub route: WebRoute,
    pub warnings: Vec<String>,
    /// Why it must not be served.
    pub rejection: Option<String>,
}

impl<'a> Router<'a> {
    pub(super) fn read(config: &Config<'_>, name: &'a str, options: &Options<'a>) -> Self {
        let rule = options.get("rule").copied().unwrap_or_default();
        let priority = match options.get("priority").map(|text| text.parse()) {
            None | Some(Ok(0)) => i64::try_from(rule.len()).unwrap_or(i64::MAX),
            Some(parsed) => parsed.unwrap_or(i64::MAX),
        };
        let unreachable = check_entry_points(options).err();

        let router = TraefikRouter {
            name: name.to_owned(),
            priority: unreachable.is_none().then_some(priority),
            lists_entry_points: !names(options, "entrypoints").is_empty(),
            tls_options: options.get("tls.options").map(|it| (*it).to_owned()),
        };
        let mut route = WebRoute { router: Some(router), ..WebRoute::default() };
        route.options.matches_partial_segments = true;
        route.options.entry_points = entry_points(options);
        // Any other router may have relied on a redirect in Traefik's static configuration.
        if route.options.entry_points == EntryPoints::Plain {
            route.options.allows_http = true;
            route.certificate = CertificateSource::None;
        }

        let mut router = Self { name, rule, route, warnings: Vec::new(), rejection: None };
        match router.apply(config, options) {
            _ if unreachable.is_some() => router.rejection = unreachable,
            Ok(action) => router.route.action = action,
            Err(reason) => router.rejection = Some(reason),
        }
        router
    }

    pub(super) fn message(&self, text: &str) -> String {
        format!("Traefik router {}: {text}", self.name)
    }

    /// Fails with the reason why the router must not be served.
    fn apply(&mut self, config: &Config<'_>, options: &Options<'_>) -> Result<RouteAction, String> {
        for (option, value) in options.iter().filter(|(key, _)| !OPTIONS.contains(&key.as_str())) {
            if option.starts_with("tls.domains") {
                self.route.tls_domains.extend(items(value).filter_map(|it| parse_host(it).ok()));
            } else if harmless::is_listed(harmless::ROUTER_OPTIONS, option) {
                self.warnings.push(format!("{option} has no effect"));
            } else {
                return Err(format!("{option} is not supported"));
            }
        }
        if let Some(text) = options.get("priority").filter(|it| it.parse::<i64>().is_err()) {
            return Err(format!("priority `{text}` is not a number"));
        }

        self.add_middlewares(options);
        let none = Options::new();
        let service = match names(options, "service").first().copied() {
            Some("noop@internal") => return Ok(RouteAction::Noop),
            Some(name) if name.ends_with("@internal") => {
                return Err(format!("service {name} is part of Traefik (remove the router)"));
            }
            Some(name) => config.services.get(name).ok_or_else(|| {
                let fix = "move the router to the service that should get its requests";
                format!("service {name} is not defined in these labels ({fix})")
            })?,
            None if config.services.len() > 1 => {
                let label = format!("traefik.http.routers.{}.service", self.name);
                return Err(format!("it names no service, and there are several (set {label})"));
            }
            None => config.services.values().next().unwrap_or(&none),
        };
        self.add_middlewares(service);
        self.apply_service(service).map(RouteAction::Forward)
    }

    fn add_middlewares(&mut self, owner: &Options<'_>) {
        let list = owner.get("middlewares").copied().unwrap_or_default();
        self.route.steps.extend(middlewares::references(list, ""));
    }

    fn apply_service(&mut self, service: &Options<'_>) -> Result<u16, String> {
        let options = &mut self.route.options;
        let mut port = HTTP_PORT;
        for (option, value) in service.iter().filter(|(option, _)| *option != "middlewares") {
            match (option.strip_prefix("loadbalancer.").unwrap_or_default(), *value) {
                ("server.port", _) => {
                    let parsed = value.parse().ok().filter(|port| *port != 0);
                    port = parsed.ok_or_else(|| format!("`{value}` is not a port"))?;
                }
                ("server.scheme", "http" | "h2c") => options.is_h2c = *value == "h2c",
                ("server.scheme", _) => return Err(format!("scheme {value} is not supported")),
                ("sticky.cookie.name", _) if is_token(value) => {
                    options.sticky_cookie = (*value).to_owned();
                }
                ("sticky" | "sticky.cookie", "false") => {}
                ("passhostheader", _) => options.hides_host = is_false(value),
                (sticky, _) if sticky.starts_with("sticky") => {
                    if options.sticky_cookie.is_empty() {
                        options.sticky_cookie = STICKY_COOKIE.to_owned();
                    }
                }
                (other, _) if harmless::is_listed(harmless::BALANCER_OPTIONS, other) => {
                    self.warnings.push(format!("{option} has no effect"));
                }
                _ => return Err(format!("{option} in its service is not supported")),
            }
        }

        if !options.sticky_cookie.is_empty() {
            let cookie = Reader::new(service, "loadbalancer.sticky.cookie");
            options.sticky_attributes = Some(cookie_attributes(cookie)?);
        }
        Ok(port)
    }
}

fn cookie_attributes(mut cookie: Reader<'_>) -> Result<CookieAttributes, String> {
    let given = cookie.text("samesite").unwrap_or_default();
    let same_site = ["None", "Lax", "Strict"].into_iter().find(|it| it.eq_ignore_ascii_case(given));
    Ok(CookieAttributes {
        is_secure: cookie.flag("secure")?,
        is_http_only: cookie.flag("httponly")?,
        same_site: same_site.map(str::to_owned),
        max_age: cookie.number("maxage")?.unwrap_or(0),
        path: cookie.text("path").map(|it| check_path(it).map(|()| it.to_owned())).transpose()?,
        domain: cookie.text("domain").map(|it| parse_host(it.trim_matches('.'))).transpose()?,
    })
}

/// Fails if Traefik may not have served the router on the public ports.
fn check_entry_points(router: &Options<'_>) -> Result<(), String> {
    let listed = names(router, "entrypoints");
    if listed.is_empty() || listed.iter().any(|it| is_in(TLS_ENTRY_POINTS, it)) {
        return Ok(());
    }

    let plain = listed.iter().filter(|it| is_in(PLAIN_ENTRY_POINTS, it)).count();
    let problem = if plain == 0 {
        "may be private (use websecure, with an ipallowlist if it is)"
    } else if plain == listed.len() && entry_points(router) == EntryPoints::Tls {
        "is for plain HTTP (use websecure, or remove the tls labels)"
    } else {
        return Ok(());
    };
    Err(format!("entry point {} {problem}", listed.join(", ")))
}

fn entry_points(router: &Options<'_>) -> EntryPoints {
    let is_tls = |(key, value): (&String, &&str)| {
        key.starts_with("tls.") || key == "tls" && !value.eq_ignore_ascii_case("false")
    };
    let listed = names(router, "entrypoints");
    let has = |list: &[&str]| listed.iter().any(|it| is_in(list, it));
    if router.iter().any(is_tls) || has(TLS_ENTRY_POINTS) && !has(PLAIN_ENTRY_POINTS) {
        EntryPoints::Tls
    } else if !listed.is_empty() && listed.iter().all(|it| is_in(PLAIN_ENTRY_POINTS, it)) {
        EntryPoints::Plain
    } else {
        EntryPoints::Both
    }
}

fn is_in(list: &[&str], name: &str) -> bool {
    list.iter().any(|it| it.eq_ignore_ascii_case(name))
}
