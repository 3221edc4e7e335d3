//! Validates and compares the host names, paths and headers in routes.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;

const NAME_BYTES_MAX: usize = 253;
const LABEL_BYTES_MAX: usize = 63;
const PATH_BYTES_MAX: usize = 1_024;
/// No public CA issues certificates below these.
const PRIVATE_DOMAINS: [&str; 9] =
    ["internal", "lan", "local", "localhost", "home", "home.arpa", "test", "example", "invalid"];
/// The proxy sets these itself, and other values would break the framing of messages.
const RESERVED_HEADERS: [&str; 7] =
    ["connection", "content-length", "keep-alive", "te", "trailer", "transfer-encoding", "upgrade"];

/// Returns a host name, a wildcard name or an IPv4 address in its canonical form.
///
/// # Errors
/// Says what is wrong with it.
pub fn parse_host(text: &str) -> Result<String, String> {
    if !text.is_ascii() {
        return Err(format!("`{text}`: write an international name in its xn-- form"));
    }
    let host = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
    let name = host.strip_prefix("*.").unwrap_or(&host);
    let is_label = |label: &str| {
        (1..=LABEL_BYTES_MAX).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    let last = name.rsplit('.').next().unwrap_or_default();
    let is_numeric = last.bytes().all(|byte| byte.is_ascii_digit());
    let is_name = host.len() <= NAME_BYTES_MAX && name.split('.').all(is_label) && !is_numeric;
    if is_name || host.parse::<Ipv4Addr>().is_ok() {
        return Ok(host);
    }
    Err(format!("`{text}` is not a host name, such as shop.example.com or *.example.com"))
}

/// Returns `true` if `pattern` is `host`, or a wildcard that covers it.
#[must_use]
pub fn host_matches(pattern: &str, host: &str) -> bool {
    let parent = host.split_once('.').map(|(_, parent)| parent);
    pattern == host || pattern.strip_prefix("*.").is_some_and(|domain| Some(domain) == parent)
}

/// Returns `true` if some request could match both names.
#[must_use]
pub fn hosts_overlap(first: &str, second: &str) -> bool {
    host_matches(first, second) || host_matches(second, first)
}

/// Returns `true` if a public CA can't issue a certificate for the name.
#[must_use]
pub fn is_private_name(host: &str) -> bool {
    let is_below = |domain: &&str| host.strip_suffix(domain).is_some_and(|it| it.ends_with('.'));
    !host.contains('.') || host.parse::<Ipv4Addr>().is_ok() || PRIVATE_DOMAINS.iter().any(is_below)
}

/// `true` for a name such as `wiki.internal`, whose site isn't meant for the internet.
#[must_use]
pub fn is_private_site(host: &str) -> bool {
    is_private_name(host) && host != super::ANY_HOST && host.parse::<Ipv4Addr>().is_err()
}

/// Accepts only paths that requests can match without being decoded.
pub(super) fn check_path(path: &str) -> Result<(), String> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/-._~@+=".contains(&byte);
    let has_dots = path.split('/').any(|segment| matches!(segment, "." | ".."));
    let is_valid = path.starts_with('/')
        && path.len() <= PATH_BYTES_MAX
        && path.bytes().all(is_plain)
        && !path.contains("//")
        && !has_dots;
    if is_valid {
        return Ok(());
    }
    Err(format!("`{path}` is not a path such as /api: use letters, digits and -._~@+="))
}

/// # Errors
/// The text is neither an address nor a subnet.
pub fn parse_subnet(text: &str) -> Result<IpNet, String> {
    let parsed = text.parse::<IpNet>().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    parsed.map_err(|_| format!("`{text}` is not an address or a subnet, such as 10.0.0.0/8"))
}

pub(super) fn is_token(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
    !text.is_empty() && text.bytes().all(is_allowed)
}

pub(super) fn parse_header(name: &str, value: &str) -> Result<(String, String), String> {
    let name = name.trim().to_ascii_lowercase();
    if !is_token(&name) {
        return Err(format!("`{name}` is not a header name"));
    }
    if RESERVED_HEADERS.contains(&name.as_str()) {
        return Err(format!("the header {name} cannot be changed"));
    }
    if value.trim().chars().any(char::is_control) {
        return Err(format!("the value of {name} contains a control character"));
    }
    Ok((name, value.trim().to_owned()))
}
