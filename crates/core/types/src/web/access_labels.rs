//! Parses the `shoal.http-*` labels that decide who gets through to a service.

use super::labels::items;
use super::names::{parse_header, parse_subnet};
use super::{ForwardAuth, HTTP_PORT, IpStrategy, Middleware, RequestSource};
use crate::labels::{
    HTTP_ALLOW, HTTP_FORWARD_AUTH, HTTP_FORWARD_AUTH_HEADERS, HTTP_MAINTENANCE, HTTP_RATE_LIMIT,
};
use crate::{Fault, Labels, parse_go_duration};

/// Authelia and oauth2-proxy identify the user with these.
const LOGIN_HEADERS: &str = "remote-user, remote-groups, remote-name, remote-email, \
    x-auth-request-user, x-auth-request-groups, x-auth-request-email, \
    x-auth-request-preferred-username";
const PAGE: &str = "<!doctype html><title>Down for maintenance</title>\
    <h1>Down for maintenance</h1><p>Please try again later.</p>\n";
const PAGE_BYTES_MAX: usize = 16 << 10;

/// The limit comes before the login service, to protect that too.
pub(super) fn parse(labels: &Labels) -> Result<Vec<Middleware>, Fault> {
    let read = |label: &str, parser: fn(&str) -> Result<Middleware, String>| {
        let parsed = labels.get(label).map(|value| parser(value.trim())).transpose();
        parsed.map_err(|reason| Fault::invalid(label, reason))
    };
    let all = [read(HTTP_ALLOW, allow_list)?, read(HTTP_RATE_LIMIT, rate_limit)?, login(labels)?];
    Ok(all.into_iter().flatten().collect())
}

pub(crate) fn allow_list(text: &str) -> Result<Middleware, String> {
    let ranges = items(text).map(parse_subnet).collect::<Result<Vec<_>, _>>()?;
    if ranges.is_empty() {
        return Err("is empty: list subnets such as 10.0.0.0/8, or remove the label".to_owned());
    }
    Ok(Middleware::AllowList { ranges, strategy: IpStrategy::Client, status: 403 })
}

pub(crate) fn rate_limit(text: &str) -> Result<Middleware, String> {
    let invalid = || format!("`{text}`: use a rate such as 100/s, 5/10m or `600/m burst 50`");
    let count = |text: &str| {
        text.trim().parse::<u32>().ok().filter(|it| *it > 0).map(u64::from).ok_or_else(invalid)
    };
    let (average, rest) = text.split_once('/').ok_or_else(invalid)?;
    let (period, burst) = rest.split_once(" burst ").unwrap_or((rest, average));
    let period = match period.trim() {
        unit @ ("s" | "m" | "h") => parse_go_duration(&format!("1{unit}")),
        period => parse_go_duration(period),
    };

    Ok(Middleware::RateLimit {
        average: count(average)?,
        period_ms: period.ok().map(|it| it.0).filter(|it| *it > 0).ok_or_else(invalid)?,
        burst: count(burst)?,
        // One IPv6 client can choose any address in its /64.
        source: RequestSource::Address { strategy: IpStrategy::Client, ipv6_prefix: 64 },
    })
}

fn login(labels: &Labels) -> Result<Option<Middleware>, Fault> {
    let invalid_headers = |reason: String| Fault::invalid(HTTP_FORWARD_AUTH_HEADERS, reason);
    let headers = labels.get(HTTP_FORWARD_AUTH_HEADERS);
    let address = match labels.get(HTTP_FORWARD_AUTH) {
        Some(address) => address.trim(),
        None if headers.is_none() => return Ok(None),
        None => return Err(invalid_headers(format!("set {HTTP_FORWARD_AUTH} too"))),
    };

    let mut login =
        parse_login_address(address).map_err(|it| Fault::invalid(HTTP_FORWARD_AUTH, it))?;
    login.preserves_location = true;
    // A login service that refreshes its session sets a new cookie, under a name of its choice.
    login.cookies = vec![ForwardAuth::ALL_COOKIES.to_owned()];
    for name in items(LOGIN_HEADERS).chain(items(headers.map_or("", String::as_str))) {
        let (name, _) = parse_header(name, "").map_err(invalid_headers)?;
        if !login.response_headers.contains(&name) {
            login.response_headers.push(name);
        }
    }
    Ok(Some(Middleware::ForwardAuth(Box::new(login))))
}

/// The error doesn't quote the address, which may contain a password.
pub(crate) fn parse_login_address(address: &str) -> Result<ForwardAuth, String> {
    let invalid = "the address must name a service in this cluster, as in \
                   http://authelia:9091/api/authz/forward-auth";
    let rest = address.strip_prefix("http://").ok_or(invalid)?;
    let (authority, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    let (name, port) = match authority.split_once(':') {
        Some((name, port)) => (name, port.parse().unwrap_or(0)),
        None => (authority, HTTP_PORT),
    };
    let name = name.strip_prefix("tasks.").unwrap_or(name);

    let is_name = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    let is_path = path.bytes().all(|byte| byte.is_ascii_graphic() && !b"#\"<>`".contains(&byte));
    if name.is_empty() || !is_name || !is_path || port == 0 {
        return Err(invalid.to_owned());
    }
    Ok(ForwardAuth {
        service: name.to_owned(),
        port,
        authority: authority.to_owned(),
        path: format!("/{}", path.strip_prefix('/').unwrap_or(path)),
        ..ForwardAuth::default()
    })
}

pub(super) fn maintenance(labels: &Labels) -> Result<Option<Middleware>, Fault> {
    let page = labels.get(HTTP_MAINTENANCE).map_or(Ok(None), |text| maintenance_page(text));
    let page = page.map_err(|reason| Fault::invalid(HTTP_MAINTENANCE, reason))?;
    Ok(page.map(|page| Middleware::Maintenance(page.to_owned())))
}

pub(crate) fn maintenance_page(text: &str) -> Result<Option<&str>, String> {
    match text.trim() {
        "false" => Ok(None),
        "true" => Ok(Some(PAGE)),
        page if page.starts_with('<') && page.len() <= PAGE_BYTES_MAX => Ok(Some(page)),
        _ => Err(format!("use true, false, or at most {PAGE_BYTES_MAX} bytes of HTML")),
    }
}
