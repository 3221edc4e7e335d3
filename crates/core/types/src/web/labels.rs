//! Parses `shoal.http` and the labels that go with it.

use super::names::{check_path, parse_header, parse_host};
use super::{
    CertificateSource, HTTP_PORT, ROUTES_PER_SERVICE_MAX, RouteAction, RouteOptions, UserList,
    WebRoute, WebSpec,
};
use crate::{Fault, Labels};

/// The service's names, as `HOST[/PATH][:CONTAINER_PORT]`, separated by commas.
pub const HTTP: &str = "shoal.http";
/// Other names, which redirect to the first one.
pub const HTTP_REDIRECT: &str = "shoal.http-redirect";
/// A secret with `user:hash` lines.
pub const HTTP_AUTH: &str = "shoal.http-auth";
/// A secret with the CA that client certificates must come from.
pub const HTTP_CLIENTS: &str = "shoal.http-clients";
/// Response headers, one on each line.
pub const HTTP_HEADERS: &str = "shoal.http-headers";
/// `true` removes the route's path from requests.
pub const HTTP_STRIP: &str = "shoal.http-strip";
/// `true` keeps a browser on one task.
pub const HTTP_STICKY: &str = "shoal.http-sticky";
/// `http` or `h2c`.
pub const HTTP_PROTOCOL: &str = "shoal.http-protocol";
/// `acme`, `cluster`, `none`, or a secret with a certificate chain and its key.
pub const HTTP_CERT: &str = "shoal.http-cert";
/// A name that reaches only the new tasks of a canary or blue-green update.
pub const HTTP_PREVIEW: &str = "shoal.http-preview";

const OPTIONS: [&str; 9] = [
    HTTP_REDIRECT,
    HTTP_AUTH,
    HTTP_CLIENTS,
    HTTP_HEADERS,
    HTTP_STRIP,
    HTTP_STICKY,
    HTTP_PROTOCOL,
    HTTP_CERT,
    HTTP_PREVIEW,
];
pub(super) const STICKY_COOKIE: &str = "shoal-task";

pub(super) fn parse(labels: &Labels) -> Result<Vec<WebRoute>, Fault> {
    let Some(list) = labels.get(HTTP) else { return Ok(Vec::new()) };
    // A misspelled option could leave a route without its password.
    let is_unknown =
        |key: &&String| key.starts_with(HTTP) && *key != HTTP && !OPTIONS.contains(&key.as_str());
    if let Some(key) = labels.keys().find(is_unknown) {
        return Err(
            Fault::invalid(key, "unknown label").hint(format!("use {}", OPTIONS.join(", ")))
        );
    }
    let shared = shared_settings(labels)?;
    let strips = flag(labels, HTTP_STRIP)?;
    let mut routes = Vec::new();
    for item in items(list) {
        let (host, path, port) = parse_item(item).map_err(|reason| Fault::invalid(HTTP, reason))?;
        let mut route =
            WebRoute { host, path, action: RouteAction::Forward(port), ..shared.clone() };
        route.options.strip_prefixes.extend(strips.then(|| route.path.clone()));
        add_route(&mut routes, route, HTTP)?;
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
    Ok(routes)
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
pub(super) fn check_mix(labels: &Labels, traefik: &WebSpec) -> Result<(), Fault> {
    let has = |label: &&str| labels.contains_key(*label);
    if !has(&HTTP) {
        // A preview name restricts nothing, and earlier releases ignored it here.
        let mut options = OPTIONS.into_iter().filter(|option| *option != HTTP_PREVIEW);
        let option = options.find(has).filter(|_| !traefik.routes.is_empty());
        return option.map_or(Ok(()), |option| {
            let fault = Fault::invalid(option, "does not apply to routes from Traefik's labels");
            Err(fault.hint(format!("name the routes in {HTTP} instead")))
        });
    }
    let is_restricted = traefik.routes.iter().any(|route| !route.users.is_empty())
        || !traefik.rejections.is_empty();
    if is_restricted && ![HTTP_AUTH, HTTP_CLIENTS].iter().any(has) {
        let fault = Fault::invalid(HTTP, "would replace Traefik's labels, which restrict access");
        return Err(fault.hint(format!("set {HTTP_AUTH} too, or remove traefik.enable")));
    }
    Ok(())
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

fn items(list: &str) -> impl Iterator<Item = &str> {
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
    let header = |line: &str| {
        let missing = || format!("`{line}`: use `Name: value`, one header on each line");
        let parsed = line.split_once(':').ok_or_else(missing);
        let parsed = parsed.and_then(|(name, value)| parse_header(name, value));
        parsed.map_err(|reason| Fault::invalid(HTTP_HEADERS, reason))
    };
    let lines = labels.get(HTTP_HEADERS).map_or("", String::as_str).lines();
    let headers = lines.filter(|line| !line.trim().is_empty()).map(header);
    let options = RouteOptions {
        allows_http,
        is_h2c,
        sticky_cookie: if flag(labels, HTTP_STICKY)? { STICKY_COOKIE } else { "" }.to_owned(),
        response_headers: headers.collect::<Result<_, _>>()?,
        ..RouteOptions::default()
    };
    let users = Vec::from_iter(secret(labels, HTTP_AUTH)?.map(UserList::Secret));
    Ok(WebRoute { certificate, users, client_ca, options, ..WebRoute::default() })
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
