//! Validates a request's head, and prepares its headers for the task.
//!
//! The proxy and the task must agree on what a request means. Anything that they could read
//! differently is rejected or removed here.

use std::borrow::Cow;
use std::net::IpAddr;

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use http::uri::Authority;
use http::{Method, StatusCode, Uri, Version};

pub(crate) const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
pub(crate) const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
pub(crate) const FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");
const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");
const HOP_BY_HOP: [&str; 7] = [
    "connection",
    "keep-alive",
    "proxy-connection",
    "te",
    "transfer-encoding",
    "upgrade",
    "http2-settings",
];

/// A status, and a sentence for the client.
pub type Rejection = (StatusCode, &'static str);

/// Returns the host name in lower case, and the `Host` header for the task.
///
/// # Errors
/// Rejects ambiguous framing, and a host that is missing, malformed or given twice.
pub fn check_head(head: &Parts, had_length: bool) -> Result<(String, HeaderValue), Rejection> {
    let bad = |reason| (StatusCode::BAD_REQUEST, reason);
    if head.method == Method::CONNECT || head.method == Method::TRACE {
        return Err((StatusCode::METHOD_NOT_ALLOWED, "this method is not allowed"));
    }
    let mut encodings = head.headers.get_all(header::TRANSFER_ENCODING).iter();
    match (encodings.next(), encodings.next()) {
        (None, _) => {}
        (Some(_), Some(_)) => return Err(bad("Transfer-Encoding is given twice")),
        (Some(only), None) if !only.as_bytes().eq_ignore_ascii_case(b"chunked") => {
            return Err((StatusCode::NOT_IMPLEMENTED, "only chunked encoding is supported"));
        }
        _ if had_length => return Err(bad("Transfer-Encoding and Content-Length are both given")),
        _ => {}
    }
    if !head.uri.path().starts_with('/') {
        return Err(bad("the path must start with a slash"));
    }
    let mut hosts = head.headers.get_all(header::HOST).iter();
    let given = hosts.next().map(HeaderValue::as_bytes);
    let in_uri = head.uri.authority().map(|authority| authority.as_str().as_bytes());
    let is_contradicted = in_uri.zip(given).is_some_and(|(uri, it)| !uri.eq_ignore_ascii_case(it));
    if hosts.next().is_some() || is_contradicted && head.version == Version::HTTP_2 {
        return Err(bad("the host is given twice"));
    }
    let invalid = || bad("the host is missing or invalid");
    let text = in_uri.or(given).ok_or_else(invalid)?;
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"-._:[]".contains(byte);
    let authority = Authority::try_from(text).ok().filter(|_| text.iter().all(is_plain));
    let authority = authority.ok_or_else(invalid)?;
    let host = authority.host();
    let has_valid_port = host.len() == text.len() || authority.port().is_some();
    if host.is_empty() || host.starts_with('.') || host.contains("..") || !has_valid_port {
        return Err(invalid());
    }
    let name = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();
    Ok((name, HeaderValue::from_bytes(text).map_err(|_| invalid())?))
}

/// Returns `true` if all servers read this path in the same way.
pub(crate) fn is_plain_path(path: &str) -> bool {
    !path.contains(['%', '\\', ';']) && !path.contains("//") && !path.contains("/.")
}

/// Returns the path as the most lenient server would read it: decoded, with `.` and `..` resolved,
/// and without repeated slashes or `;` parameters. Both forms must lead to the same route.
///
/// # Errors
/// Rejects invalid escapes, NUL, and paths that leave the root.
pub fn normalize_path(path: &str) -> Result<Cow<'_, str>, Rejection> {
    if is_plain_path(path) {
        return Ok(Cow::Borrowed(path));
    }
    let invalid = (StatusCode::BAD_REQUEST, "the path is invalid");
    let is_escape = |rest: &str| {
        rest.as_bytes()
            .get(..2)
            .is_some_and(|it| it.iter().all(u8::is_ascii_hexdigit) && it != b"00")
    };
    if !path.split('%').skip(1).all(is_escape) {
        return Err(invalid);
    }
    let decoded = percent_encoding::percent_decode_str(path).decode_utf8_lossy();
    let mut segments = Vec::new();
    let mut ends_with_slash = false;
    for segment in decoded.split(['/', '\\']) {
        let segment = segment.split(';').next().unwrap_or_default();
        ends_with_slash = matches!(segment, "" | "." | "..");
        match segment {
            "" | "." => {}
            ".." => drop(segments.pop().ok_or(invalid)?),
            name => segments.push(name),
        }
    }
    segments.extend(ends_with_slash.then_some(""));
    Ok(Cow::Owned(format!("/{}", segments.join("/"))))
}

/// Removes repeated slashes and `.` segments from the path. Returns `None` if it has neither.
pub(crate) fn without_empty_segments(uri: &Uri) -> Option<Uri> {
    let has_any = |path: &str| path.contains("//") || path.contains("/./");
    let mut path = has_any(uri.path()).then(|| uri.path().to_owned())?;
    while has_any(&path) {
        path = path.replace("//", "/").replace("/./", "/");
    }
    path.extend(uri.query().into_iter().flat_map(|query| ["?", query]));
    path.parse().ok()
}

/// Returns `true` if some server might read a segment of this path as `..`. Servers differ in which
/// segment that removes.
pub(crate) fn has_parent_segment(path: &str) -> bool {
    let decoded = percent_encoding::percent_decode_str(path).decode_utf8_lossy();
    decoded.split(['/', '\\']).any(|segment| segment.split(';').next() == Some(".."))
}

pub(crate) fn tokens<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> impl Iterator<Item = &'a str> + use<'a> {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(str::trim)
}

/// The protocol that an HTTP/1.1 client wants to switch to.
pub(crate) fn wanted_upgrade(head: &Parts) -> Option<HeaderValue> {
    let protocol = head.headers.get(header::UPGRADE)?;
    let mut options = tokens(&head.headers, &header::CONNECTION);
    let is_wanted = options.any(|option| option.eq_ignore_ascii_case("upgrade"));
    (is_wanted && head.version == Version::HTTP_11).then(|| protocol.clone())
}

/// Removes the headers that concern only one connection.
pub(crate) fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let find = |headers: &HeaderMap| {
        headers.keys().find(|name| HOP_BY_HOP.contains(&name.as_str())).cloned()
    };
    if find(headers).is_none() {
        return;
    }
    // A client must not be able to remove what a load balancer has said about it.
    let listed = tokens(headers, &header::CONNECTION)
        .filter(|name| !HOP_BY_HOP.contains(name))
        .filter_map(|name| name.parse::<HeaderName>().ok())
        .filter(|name| *name != header::HOST && !is_about_origin(name.as_str()));
    for name in listed.collect::<Vec<HeaderName>>() {
        headers.remove(name);
    }
    while let Some(name) = find(headers) {
        headers.remove(name);
    }
}

/// Where a request has come from.
#[derive(Clone, Debug)]
pub struct Origin {
    pub address: HeaderValue,
    pub is_tls: bool,
    /// It is another proxy, whose `X-Forwarded-*` headers are kept.
    pub is_trusted: bool,
}

impl Origin {
    #[must_use]
    pub fn address_header(address: IpAddr) -> HeaderValue {
        HeaderValue::try_from(address.to_string()).unwrap_or(HeaderValue::from_static("unknown"))
    }
}

pub(crate) fn header_name(name: &str) -> Result<HeaderName, String> {
    name.parse().map_err(|_| format!("header {name} is invalid"))
}

/// Removes the headers about the client's connection, except for its acceptance of trailers.
pub fn remove_connection_headers(headers: &mut HeaderMap) {
    let wants_trailers = tokens(headers, &header::TE).any(|it| it.eq_ignore_ascii_case("trailers"));
    remove_hop_by_hop(headers);
    if wants_trailers {
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
    }
}

/// Replaces whatever a client claims about its origin with what the proxy knows.
pub fn prepare_headers(headers: &mut HeaderMap, host: HeaderValue, origin: &Origin) {
    remove_forged(headers, origin.is_trusted);

    // HTTP/2 may split the cookies, which HTTP/1 servers don't expect.
    join(headers, &header::COOKIE, b"; ");
    headers.append(FORWARDED_FOR, origin.address.clone());
    join(headers, &FORWARDED_FOR, b", ");
    let scheme = HeaderValue::from_static(if origin.is_tls { "https" } else { "http" });
    let is_https = headers.entry(FORWARDED_PROTO).or_insert(scheme).as_bytes() == b"https";
    headers.entry(FORWARDED_PORT).or_insert_with(|| public_port(&host, is_https));
    headers.entry(FORWARDED_HOST).or_insert_with(|| host.clone());
    headers.entry(REAL_IP).or_insert_with(|| origin.address.clone());
    headers.insert(header::HOST, host);
}

/// Behind NAT or a load balancer, only the `Host` header has the port that the client used.
pub(crate) fn public_port(host: &HeaderValue, is_https: bool) -> HeaderValue {
    let port = host.to_str().ok().and_then(|host| host.rsplit_once(':')?.1.parse::<u16>().ok());
    port.map_or(HeaderValue::from_static(if is_https { "443" } else { "80" }), HeaderValue::from)
}

/// Removes the headers or trailers with which a client could mislead the task.
pub(crate) fn remove_forged(headers: &mut HeaderMap, is_trusted: bool) {
    // CGI and many frameworks read any punctuation as `-`, and `Proxy` as `HTTP_PROXY`.
    let is_separator = |it: char| it != '-' && !it.is_ascii_alphanumeric();
    let is_forged = |name: &&HeaderName| match name.as_str() {
        "proxy" | "expect" => true,
        name if name.contains(is_separator) => {
            let name = name.replace(is_separator, "-");
            is_about_origin(&name) || ["content-length", "transfer-encoding"].contains(&&*name)
        }
        name => !is_trusted && is_about_origin(name),
    };
    for name in headers.keys().filter(is_forged).cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
}

pub(crate) fn is_about_origin(name: &str) -> bool {
    name.starts_with("x-forwarded-") || name == "forwarded" || name == "x-real-ip"
}

fn join(headers: &mut HeaderMap, name: &HeaderName, separator: &[u8]) {
    if headers.get_all(name).iter().nth(1).is_some() {
        let values: Vec<&[u8]> = headers.get_all(name).iter().map(HeaderValue::as_bytes).collect();
        if let Ok(joined) = HeaderValue::from_bytes(&values.join(separator)) {
            headers.insert(name, joined);
        }
    }
}
