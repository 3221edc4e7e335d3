//! Parses `shoal.http` and the labels that go with it.

use super::access_labels;
use super::names::{check_path, parse_header, parse_host};
use super::{
    CertificateSource, Compression, EntryPoints, HTTP_PORT, Middleware, ROUTES_PER_SERVICE_MAX,
    RouteAction, RouteOptions, RouteStep, WebRoute, WebSpec, reachable_names,
};
use crate::labels::{
    HTTP, HTTP_ALLOW, HTTP_AUTH, HTTP_CERT, HTTP_CLIENTS, HTTP_COMPRESS, HTTP_FORWARD_AUTH,
    HTTP_HEADERS, HTTP_PREVIEW, HTTP_PRIORITY, HTTP_PROTOCOL, HTTP_REDIRECT, HTTP_STICKY,
    HTTP_STRIP,
};
use crate::{Fault, Labels};

const COMPRESSED_TYPES: [&str; 6] = [
    "text/*",
    "application/json",
    "application/javascript",
    "application/xml",
    "application/wasm",
    "image/svg+xml",
];
pub(super) const STICKY_COOKIE: &str = "shoal-task";

pub(super) fn parse(labels: &Labels) -> Result<WebSpec, Fault> {
    let Some(list) = labels.get(HTTP) else { return Ok(WebSpec::default()) };
    // A misspelled option could leave a route without its password.
    let is_unknown = |key: &&String| key.starts_with(HTTP) && crate::labels::find(key).is_none();
    if let Some(key) = labels.keys().find(is_unknown) {
        let known: Vec<&str> = options().collect();
        return Err(Fault::invalid(key, "unknown label").hint(format!("use {}", known.join(", "))));
    }

    let shared = shared_settings(labels)?;
    let strips = flag(labels, HTTP_STRIP)?;
    let mut routes = Vec::new();
    let mut login_ports = Vec::new();
    for item in items(list) {
        if let Some(Ok(port @ 1..)) = item.strip_prefix(':').map(str::parse::<u16>) {
            login_ports.push(port);
            continue;
        }
        let (host, path, port) = parse_item(item).map_err(|reason| Fault::invalid(HTTP, reason))?;
        let mut route =
            WebRoute { host, path, action: RouteAction::Forward(port), ..shared.clone() };
        let strip = strips.then(|| Middleware::StripPrefix(vec![route.path.clone()]));
        route.steps.extend(strip.map(RouteStep::Ready));
        add_route(&mut routes, route, HTTP)?;
    }
    if routes.is_empty() && !login_ports.is_empty() {
        return Ok(WebSpec { login_ports, ..WebSpec::default() });
    }

    let Some(first) = routes.first().map(|route| route.host.clone()) else {
        return Err(Fault::invalid(HTTP, "specify a name, such as shop.example.com:8000"));
    };
    for item in items(labels.get(HTTP_REDIRECT).map_or("", String::as_str)) {
        if first.starts_with('*') {
            return Err(Fault::invalid(HTTP_REDIRECT, format!("cannot redirect to {first}")));
        }
        let route = WebRoute {
            host: parse_host(item).map_err(|reason| Fault::invalid(HTTP_REDIRECT, reason))?,
            action: RouteAction::Redirect(first.clone()),
            certificate: shared.certificate.clone(),
            options: shared.options.clone(),
            steps: Vec::from_iter(response_headers(labels)?.map(RouteStep::Ready)),
            precedence: shared.precedence,
            ..WebRoute::default()
        };
        if route.host == first {
            return Err(Fault::invalid(HTTP_REDIRECT, format!("{first} would redirect to itself")));
        }
        add_route(&mut routes, route, HTTP_REDIRECT)?;
    }
    if let Some(name) = labels.get(HTTP_PREVIEW) {
        add_preview(&mut routes, name, &first)?;
    }
    Ok(WebSpec { routes, login_ports, ..WebSpec::default() })
}

/// The labels that go with `shoal.http`.
fn options() -> impl Iterator<Item = &'static str> {
    crate::labels::all().map(|it| it.name).filter(|name| name.starts_with(HTTP) && *name != HTTP)
}

/// Gives the preview name the paths, ports and restrictions of the service's first name.
fn add_preview(routes: &mut Vec<WebRoute>, name: &str, first: &str) -> Result<(), Fault> {
    let host = parse_host(name.trim()).map_err(|reason| Fault::invalid(HTTP_PREVIEW, reason))?;
    if routes.iter().any(|route| route.host == host) {
        let message = format!("{host} is already one of the service's names: use another one");
        return Err(Fault::invalid(HTTP_PREVIEW, message));
    }

    let originals: Vec<_> = routes.iter().filter(|route| route.host == first).cloned().collect();
    for original in originals {
        let route = WebRoute { host: host.clone(), is_preview: true, ..original };
        add_route(routes, route, HTTP_PREVIEW)?;
    }
    Ok(())
}

/// A service's routes come from one kind of labels, so a restriction in the other kind would be
/// dropped. `traefik` is what Traefik's labels ask for.
pub(super) fn check_mix(labels: &Labels, own: &WebSpec, traefik: &WebSpec) -> Result<(), Fault> {
    let has = |label: &&str| labels.contains_key(*label);
    if own.routes.is_empty() {
        // A preview name restricts nothing, and earlier releases ignored it here.
        let mut options = options().filter(|option| *option != HTTP_PREVIEW);
        let option = options
            .find(has)
            .filter(|_| !traefik.routes.is_empty() || !traefik.hostless.is_empty());
        return option.map_or(Ok(()), |option| {
            let fault = Fault::invalid(option, "does not apply to routes from Traefik's labels");
            Err(fault.hint(format!("name the routes in {HTTP} instead")))
        });
    }
    if may_restrict(traefik)
        && ![HTTP_AUTH, HTTP_CLIENTS, HTTP_ALLOW, HTTP_FORWARD_AUTH].iter().any(has)
    {
        let fault = Fault::invalid(HTTP, "would replace Traefik's labels, which restrict access");
        return Err(fault.hint(format!("set {HTTP_AUTH} too, or remove traefik.enable")));
    }
    Ok(())
}

impl WebSpec {
    /// `true` if a route to this port of the container asks for a login or has an allow list.
    #[must_use]
    pub fn guards_port(&self, port: u16) -> bool {
        let guards = |step: &RouteStep| {
            use Middleware::{AllowList, BasicAuth, ForwardAuth};
            matches!(
                step,
                RouteStep::Users(_)
                    | RouteStep::Ready(AllowList { .. } | BasicAuth(_) | ForwardAuth(_))
            )
        };
        let routes = self.routes.iter().chain(&self.hostless);
        routes.filter(|route| route.action == RouteAction::Forward(port)).any(|route| {
            let names = reachable_names(route.steps.iter(), &[&self.middlewares]);
            let named = names.into_iter().filter_map(|name| self.middlewares.get(name));
            route.steps.iter().chain(named.flat_map(|it| it.steps.iter().flatten())).any(guards)
        })
    }
}

/// Anything that these labels don't define themselves counts as a restriction.
fn may_restrict(traefik: &WebSpec) -> bool {
    let is_tls = |route: &WebRoute| route.options.entry_points == EntryPoints::Tls;
    let is_twin = |route: &WebRoute| {
        !is_tls(route) && traefik.routes.iter().any(|it| is_tls(it) && it.has_same_requests(route))
    };
    let mut routes = traefik.routes.iter().chain(&traefik.hostless).filter(|it| !is_twin(it));
    let names = reachable_names(routes.clone().flat_map(|it| &it.steps), &[&traefik.middlewares]);

    let restricts = |step: &RouteStep| match step {
        RouteStep::Ready(Middleware::RedirectRegex(_)) | RouteStep::Named(_) => false,
        RouteStep::Ready(middleware) => middleware.restricts(),
        RouteStep::Users(_) => true,
    };
    let has_restriction = names.into_iter().any(|name| {
        let steps = traefik.middlewares.get(name).and_then(|it| it.steps.as_ref().ok());
        steps.is_none_or(|steps| steps.iter().any(restricts))
    });
    has_restriction
        || !traefik.rejections.is_empty()
        || routes.any(|it| it.rule.is_some() || it.router.iter().any(|it| it.tls_options.is_some()))
}

fn add_route(routes: &mut Vec<WebRoute>, route: WebRoute, label: &str) -> Result<(), Fault> {
    if routes.iter().any(|other| other.host == route.host && other.path == route.path) {
        return Err(Fault::invalid(label, format!("{}{} is listed twice", route.host, route.path)));
    }
    if routes.len() == ROUTES_PER_SERVICE_MAX {
        let message = format!("a service can have at most {ROUTES_PER_SERVICE_MAX} names");
        return Err(Fault::invalid(label, message));
    }
    routes.push(route);
    Ok(())
}

/// Splits the value of a label that is a list.
pub fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split([',', '\n']).map(str::trim).filter(|item| !item.is_empty())
}

fn parse_item(item: &str) -> Result<(String, String, u16), String> {
    if item.contains("://") {
        return Err(format!("`{item}`: leave out the scheme, as in shop.example.com:8000"));
    }
    let (name, port) = match item.rsplit_once(':') {
        Some((name, port)) => (name, port.parse().ok().filter(|port| *port != 0)),
        None => (item, Some(HTTP_PORT)),
    };
    let port = port.ok_or_else(|| {
        format!("`{item}` must end with the container's port, as in shop.example.com/api:8000")
    })?;
    let (host, path) = name.find('/').map_or((name, "/"), |at| name.split_at(at));
    check_path(path)?;
    Ok((parse_host(host)?, path.trim_end_matches('/').to_owned(), port))
}

/// Returns a route with the settings that apply to all of the service's names.
fn shared_settings(labels: &Labels) -> Result<WebRoute, Fault> {
    let certificate = match secret(labels, HTTP_CERT)?.as_deref() {
        None => CertificateSource::Automatic,
        Some("acme") => CertificateSource::Acme,
        Some("cluster") => CertificateSource::ClusterCa,
        Some("none") => CertificateSource::None,
        Some(name) => CertificateSource::Secret(name.to_owned()),
    };
    let client_ca = secret(labels, HTTP_CLIENTS)?;
    let allows_http = certificate == CertificateSource::None;
    if allows_http && client_ca.is_some() {
        return Err(Fault::invalid(HTTP_CLIENTS, format!("cannot be used with {HTTP_CERT}=none")));
    }
    let is_h2c = match labels.get(HTTP_PROTOCOL).map(String::as_str) {
        None | Some("http") => false,
        Some("h2c") => true,
        Some(other) => {
            return Err(Fault::invalid(HTTP_PROTOCOL, format!("`{other}`: use http or h2c")));
        }
    };
    let options = RouteOptions {
        allows_http,
        is_h2c,
        sticky_cookie: if flag(labels, HTTP_STICKY)? { STICKY_COOKIE } else { "" }.to_owned(),
        ..RouteOptions::default()
    };
    let precedence = labels.get(HTTP_PRIORITY).map_or(Ok(0), |text| text.trim().parse::<i64>());
    let precedence = precedence.map_err(|_| Fault::invalid(HTTP_PRIORITY, "use a whole number"))?;
    Ok(WebRoute {
        certificate,
        steps: steps(labels)?,
        client_ca,
        options,
        precedence,
        ..WebRoute::default()
    })
}

fn steps(labels: &Labels) -> Result<Vec<RouteStep>, Fault> {
    let first = response_headers(labels)?.into_iter().chain(access_labels::parse(labels)?);
    let mut steps: Vec<_> = first.map(RouteStep::Ready).collect();
    steps.extend(secret(labels, HTTP_AUTH)?.map(RouteStep::Users));
    steps.extend(access_labels::maintenance(labels)?.map(RouteStep::Ready));

    if flag(labels, HTTP_COMPRESS)? {
        let bytes_min = Compression::DEFAULT_BYTES_MIN;
        let included_types = COMPRESSED_TYPES.map(str::to_owned).to_vec();
        let compression = Compression { bytes_min, included_types, ..Compression::default() };
        steps.push(RouteStep::Ready(Middleware::Compress(compression)));
    }
    Ok(steps)
}

fn response_headers(labels: &Labels) -> Result<Option<Middleware>, Fault> {
    let header = |line: &str| {
        let missing = || format!("`{line}`: use `Name: value`, one header on each line");
        let parsed = line.split_once(':').ok_or_else(missing);
        let parsed = parsed.and_then(|(name, value)| parse_header(name, value));
        parsed.map_err(|reason| Fault::invalid(HTTP_HEADERS, reason))
    };
    let lines = labels.get(HTTP_HEADERS).map_or("", String::as_str).lines();
    let headers = lines.filter(|line| !line.trim().is_empty()).map(header);
    let response = headers.collect::<Result<Vec<_>, _>>()?;
    Ok((!response.is_empty()).then_some(Middleware::Headers { request: Vec::new(), response }))
}

/// An empty value is an error, because it is usually a variable that wasn't set.
fn secret(labels: &Labels, label: &str) -> Result<Option<String>, Fault> {
    match labels.get(label).map(|name| name.trim()) {
        Some("") => Err(Fault::invalid(label, "is empty: name a secret, or remove the label")),
        name => Ok(name.map(str::to_owned)),
    }
}

fn flag(labels: &Labels, label: &str) -> Result<bool, Fault> {
    let Some(value) = labels.get(label) else { return Ok(false) };
    value.parse().map_err(|_| Fault::invalid(label, format!("`{value}`: use true or false")))
}
