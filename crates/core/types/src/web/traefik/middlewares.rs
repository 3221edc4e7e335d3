//! Reads the definitions of Traefik's middlewares.

use std::collections::{BTreeMap, BTreeSet};

use super::config::{Config, Options, is_true, items};
use super::harmless::{HEADER_OPTIONS, MIDDLEWARES, is_listed};
use super::reader::{Reader, checked_pattern};
use super::restrictions;
use crate::web::names::{check_path, parse_header};
use crate::web::{Compression, Cors, Middleware, RegexRedirect, RouteStep};

/// Options of the `headers` middleware whose value is that of a response header.
const VALUE_HEADERS: [(&str, &str); 6] = [
    ("contentsecuritypolicyreportonly", "content-security-policy-report-only"),
    ("contentsecuritypolicy", "content-security-policy"),
    ("customframeoptionsvalue", "x-frame-options"),
    ("permissionspolicy", "permissions-policy"),
    ("referrerpolicy", "referrer-policy"),
    ("custombrowserxssvalue", "x-xss-protection"),
];
/// Options that add a fixed response header if they are `true`.
const FLAG_HEADERS: [(&str, &str, &str); 3] = [
    ("browserxssfilter", "x-xss-protection", "1; mode=block"),
    ("contenttypenosniff", "x-content-type-options", "nosniff"),
    ("framedeny", "x-frame-options", "DENY"),
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MiddlewareDefinition {
    /// An error says why the routes that use it must not be served.
    pub steps: Result<Vec<RouteStep>, String>,
    pub warnings: Vec<String>,
    /// The size of its labels.
    pub bytes: usize,
}

/// Returns the names of the middlewares that these steps use, directly or through chains.
pub fn reachable_names<'a>(
    steps: impl Iterator<Item = &'a RouteStep>,
    sources: &[&'a BTreeMap<String, MiddlewareDefinition>],
) -> BTreeSet<&'a str> {
    let mut pending: Vec<_> = steps.collect();
    let mut names = BTreeSet::new();
    while let Some(step) = pending.pop() {
        let RouteStep::Named(name) = step else { continue };
        if names.insert(name.as_str()) {
            let definitions = sources.iter().copied().filter_map(|source| source.get(name));
            pending.extend(definitions.flat_map(|it| it.steps.iter().flatten()));
        }
    }
    names
}

/// Reads a list of middlewares. `provider` is the suffix for names that have none.
pub(in crate::web) fn references(list: &str, provider: &str) -> Vec<RouteStep> {
    let qualify = |name: &str| match name.split_once('@') {
        Some((name, "docker" | "swarm")) => name.to_owned(),
        Some(_) => name.to_owned(),
        None => format!("{name}{provider}"),
    };
    items(list).map(qualify).map(RouteStep::Named).collect()
}

pub(super) fn read_all(
    config: &Config<'_>,
    provider: &str,
) -> BTreeMap<String, MiddlewareDefinition> {
    let mut all = BTreeMap::new();
    // A name with `@` could pose as another provider's middleware.
    for (name, options) in config.middlewares.iter().filter(|(name, _)| !name.contains('@')) {
        let mut warnings = Vec::new();
        let steps = read(options, provider, &mut warnings);
        let bytes = options.iter().map(|(key, value)| name.len() + key.len() + value.len()).sum();
        all.insert(format!("{name}{provider}"), MiddlewareDefinition { steps, warnings, bytes });
    }
    all
}

fn read(
    all: &Options<'_>,
    provider: &str,
    warnings: &mut Vec<String>,
) -> Result<Vec<RouteStep>, String> {
    let mut kinds = all.keys().filter_map(|key| key.split('.').next());
    let kind = kinds.next().unwrap_or_default();
    if let Some(other) = kinds.find(|other| *other != kind) {
        return Err(format!("it is both {kind} and {other}: give each its own name"));
    }
    if is_listed(MIDDLEWARES, kind) {
        warnings.push(format!("{kind} has no effect"));
        return Ok(Vec::new());
    }
    if all.get(kind).is_some_and(|value| kind != "compress" || !is_true(value)) {
        return Err(format!("{kind} needs options below it"));
    }

    let mut options = Reader::new(all, kind);
    let steps = match kind {
        "chain" => references(options.required("middlewares")?, provider),
        "headers" => headers(&mut options)?.into_iter().map(RouteStep::Ready).collect(),
        _ => Vec::from_iter(single(kind, &mut options)?.map(RouteStep::Ready)),
    };

    for key in options.unread.keys() {
        let option = format!("{kind}.{key}");
        let is_harmless =
            is_listed(MIDDLEWARES, &option) || kind == "headers" && is_listed(HEADER_OPTIONS, key);
        if !is_harmless {
            return Err(format!("{option} is not supported: remove it if you don't need it"));
        }
        warnings.push(format!("{option} has no effect"));
    }
    Ok(steps)
}

/// Returns `None` if the options turn the middleware off.
fn single(kind: &str, options: &mut Reader<'_>) -> Result<Option<Middleware>, String> {
    let path = |text: &str| check_path(text).map(|()| text.to_owned());
    Ok(Some(match kind {
        "basicauth" => restrictions::basic_auth(options)?,
        "ipallowlist" | "ipwhitelist" => restrictions::allow_list(options)?,
        "forwardauth" => restrictions::forward_auth(options)?,
        "inflightreq" => restrictions::in_flight_limit(options)?,
        "ratelimit" => return restrictions::rate_limit(options),
        "buffering" => {
            let limit = options.number::<u64>("maxrequestbodybytes")?;
            options.unread.retain(|key, value| key != "maxresponsebodybytes" || *value != "0");
            return Ok(limit.filter(|bytes| *bytes > 0).map(Middleware::BodyLimit));
        }
        "stripprefix" => {
            options.flag("forceslash")?;
            let prefixes = items(options.required("prefixes")?).map(path);
            Middleware::StripPrefix(prefixes.collect::<Result<_, _>>()?)
        }
        "stripprefixregex" => Middleware::StripPrefixRegex(options.patterns("regex")?),
        "addprefix" => Middleware::AddPrefix(new_path(options.required("prefix")?)?),
        "replacepath" => Middleware::ReplacePath(new_path(options.required("path")?)?),
        "replacepathregex" => Middleware::ReplacePathRegex {
            pattern: checked_pattern(options.required("regex")?)?,
            replacement: options.required("replacement")?.to_owned(),
        },
        "redirectscheme" => Middleware::RedirectScheme {
            scheme: options.text("scheme").ok_or("scheme is missing")?.to_owned(),
            port: options.number("port")?,
            is_permanent: options.flag("permanent")?,
        },
        "redirectregex" => Middleware::RedirectRegex(RegexRedirect {
            pattern: checked_pattern(options.required("regex")?)?,
            replacement: options.required("replacement")?.to_owned(),
            is_permanent: options.flag("permanent")?,
        }),
        "compress" => Middleware::Compress(compression(options)?),
        _ => return Err(format!("{kind} is not supported: remove it if you don't need it")),
    }))
}

/// No request is matched against this path, so it may have escapes and any punctuation.
fn new_path(text: &str) -> Result<String, String> {
    match text.starts_with('/') && text.bytes().all(|byte| byte.is_ascii_graphic()) {
        true => Ok(text.to_owned()),
        false => Err(format!("`{text}` is not a percent-encoded path such as /a%20b")),
    }
}

fn compression(options: &mut Reader<'_>) -> Result<Compression, String> {
    let bytes_min = options.number::<u64>("minresponsebodybytes")?.filter(|bytes| *bytes > 0);
    let included_types = options.list("includedcontenttypes");
    let excluded_types = options.list("excludedcontenttypes");
    if !included_types.is_empty() && !excluded_types.is_empty() {
        return Err("use either includedcontenttypes or excludedcontenttypes".to_owned());
    }

    let bytes_min = bytes_min.unwrap_or(Compression::DEFAULT_BYTES_MIN);
    Ok(Compression {
        bytes_min,
        included_types,
        excluded_types,
        encodings: options.list("encodings"),
    })
}

/// CORS comes first, because the response to a preflight request gets none of the other headers.
fn headers(options: &mut Reader<'_>) -> Result<Vec<Middleware>, String> {
    let mut all = Vec::new();
    let cors = Cors {
        allows_credentials: options.flag("accesscontrolallowcredentials")?,
        headers: options.list("accesscontrolallowheaders"),
        methods: options.list("accesscontrolallowmethods"),
        origins: options.list("accesscontrolalloworiginlist"),
        origin_patterns: options.patterns("accesscontrolalloworiginlistregex")?,
        exposed_headers: options.list("accesscontrolexposeheaders"),
        max_age: options.number("accesscontrolmaxage")?,
        adds_vary: options.flag("addvaryheader")?,
    };
    if cors != Cors::default() {
        all.push(Middleware::Cors(Box::new(cors)));
    }

    let is_temporary = options.flag("ssltemporaryredirect")?;
    if options.flag("sslredirect")? || is_temporary {
        let scheme = "https".to_owned();
        all.push(Middleware::RedirectScheme { scheme, port: None, is_permanent: !is_temporary });
    }

    let mut response = security_headers(options)?;
    response.extend(options.headers("customresponseheaders")?);
    all.push(Middleware::Headers { request: options.headers("customrequestheaders")?, response });
    Ok(all)
}

fn security_headers(options: &mut Reader<'_>) -> Result<Vec<(String, String)>, String> {
    let mut all = Vec::new();
    for (key, name, value) in FLAG_HEADERS {
        all.extend(options.flag(key)?.then(|| (name.to_owned(), value.to_owned())));
    }
    for (key, name) in VALUE_HEADERS {
        all.extend(options.text(key).map(|value| parse_header(name, value)).transpose()?);
    }

    options.flag("forcestsheader")?;
    let subdomains = if options.flag("stsincludesubdomains")? { "; includeSubDomains" } else { "" };
    let preload = if options.flag("stspreload")? { "; preload" } else { "" };
    if let Some(seconds) = options.number::<u64>("stsseconds")? {
        let policy = format!("max-age={seconds}{subdomains}{preload}");
        all.push(("strict-transport-security".to_owned(), policy));
    }
    Ok(all)
}
