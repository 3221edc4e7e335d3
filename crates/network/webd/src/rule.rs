//! Decides whether a request matches a route's rule.

use std::cell::Cell;
use std::net::IpAddr;

use http::request::Parts;
use http::{HeaderName, StatusCode, header};
use ipnet::IpNet;
use regex_lite::Regex;
use types::web::{Matcher, compile_pattern, host_matches};

use crate::path::decode;
use crate::request::{FORWARDED_FOR, Rejection, header_name};

/// Matching blocks a thread, so all patterns together may read only this much of one request.
const SCANNED_BYTES_MAX: usize = 64 << 10;
const TOO_LONG: Rejection = (StatusCode::BAD_REQUEST, "the request is too long for the rules");
const FINAL_DOT: Rejection = (StatusCode::BAD_REQUEST, "the host must not end with a dot");

/// What the choice of a route depends on, besides the path.
pub(crate) struct Subject<'a> {
    pub name: &'a str,
    pub head: &'a Parts,
    pub peer: IpAddr,
    pub is_tls: bool,
    pub is_secure: bool,
    pub scan: Scan,
}

/// What the patterns have done with one request so far.
#[derive(Default)]
pub(crate) struct Scan {
    bytes: Cell<usize>,
    /// If this is set, the results of the rules can't be trusted.
    pub rejection: Cell<Option<Rejection>>,
}

impl Subject<'_> {
    fn is_match(&self, pattern: &Regex, text: &str) -> bool {
        self.scan.bytes.set(self.scan.bytes.get() + text.len() + 1);
        if self.scan.bytes.get() > SCANNED_BYTES_MAX {
            self.scan.rejection.set(Some(TOO_LONG));
            return false;
        }
        pattern.is_match(text)
    }

    /// Traefik's patterns see a name's final dot. Doing the same would let `a.com.` get round the
    /// password for `^a\.com$`, and ignoring the dot would serve requests that Traefik refuses.
    fn is_host_match(&self, pattern: &Regex) -> bool {
        let matches = self.is_match(pattern, self.name);
        let host = self.head.headers.get(header::HOST);
        let has_dot = host.is_some_and(|it| it.as_bytes().get(self.name.len()) == Some(&b'.'));
        if has_dot && matches != self.is_match(pattern, &format!("{}.", self.name)) {
            self.scan.rejection.set(Some(FINAL_DOT));
        }
        matches
    }
}

pub(crate) enum Rule {
    Host(Text),
    Path(Text),
    Method(String),
    Header(HeaderName, Text),
    Query(String, Text),
    Peer(IpNet),
    Not(Box<Rule>),
    All(Vec<Rule>),
    Any(Vec<Rule>),
}

pub(crate) enum Text {
    Exact(String),
    Prefix(String),
    Name(String),
    Pattern(Regex),
}

impl Text {
    fn matches(&self, subject: &Subject<'_>, text: &str) -> bool {
        match self {
            Self::Exact(expected) => text == expected,
            Self::Prefix(prefix) => text.starts_with(prefix.as_str()),
            Self::Name(name) => host_matches(name, text),
            Self::Pattern(pattern) => subject.is_match(pattern, text),
        }
    }
}

impl Rule {
    pub(crate) fn compile(matcher: &Matcher) -> Result<Self, String> {
        let exact = |text: &str| Text::Exact(text.to_owned());
        let pattern = |text: &str| compile_pattern(text).map(Text::Pattern);
        let each = |all: &[Matcher]| all.iter().map(Self::compile).collect::<Result<Vec<_>, _>>();
        Ok(match matcher {
            Matcher::Host(name) => Self::Host(Text::Name(name.clone())),
            Matcher::HostRegexp(text) => Self::Host(pattern(text)?),
            Matcher::Path(text) => Self::Path(exact(text)),
            Matcher::PathPrefix(text) => Self::Path(Text::Prefix(text.clone())),
            Matcher::PathRegexp(text) => Self::Path(pattern(text)?),
            Matcher::Method(method) => Self::Method(method.clone()),
            Matcher::Header(name, text) => Self::Header(header_name(name)?, exact(text)),
            Matcher::HeaderRegexp(name, text) => Self::Header(header_name(name)?, pattern(text)?),
            Matcher::Query(key, text) => Self::Query(key.clone(), exact(text)),
            Matcher::QueryRegexp(key, text) => Self::Query(key.clone(), pattern(text)?),
            Matcher::ClientIp(range) => Self::Peer(*range),
            Matcher::Not(inner) => Self::Not(Box::new(Self::compile(inner)?)),
            Matcher::All(all) => Self::All(each(all)?),
            Matcher::Any(all) => Self::Any(each(all)?),
        })
    }

    pub(crate) fn matches(&self, subject: &Subject<'_>, path: &str) -> bool {
        let head = subject.head;
        match self {
            Self::Host(Text::Pattern(pattern)) => subject.is_host_match(pattern),
            Self::Host(text) => text.matches(subject, subject.name),
            Self::Path(text) => text.matches(subject, path),
            // Some frameworks read `post` as `POST`.
            Self::Method(method) => method.eq_ignore_ascii_case(head.method.as_str()),
            Self::Header(name, text) => head.headers.get_all(name).iter().any(|value| {
                let value = String::from_utf8_lossy(value.as_bytes());
                visible_part(name, &value).is_some_and(|it| text.matches(subject, it))
            }),
            Self::Query(key, text) => {
                let query = head.uri.query().unwrap_or_default().replace('+', " ");
                let mut pairs =
                    query.split(['&', ';']).map(|it| it.split_once('=').unwrap_or((it, "")));
                pairs.any(|(name, value)| {
                    decode(name) == key.as_str() && text.matches(subject, &decode(value))
                })
            }
            Self::Peer(range) => range.contains(&subject.peer.to_canonical()),
            Self::Not(inner) => !inner.matches(subject, path),
            Self::All(all) => all.iter().all(|rule| rule.matches(subject, path)),
            Self::Any(all) => all.iter().any(|rule| rule.matches(subject, path)),
        }
    }
}

/// Returns as much of a header as Traefik's rules see. The last entry of `X-Forwarded-For` is the
/// peer, so a pattern for private addresses would match every client of a load balancer.
fn visible_part<'a>(name: &HeaderName, value: &'a str) -> Option<&'a str> {
    if *name == FORWARDED_FOR {
        return value.rsplit_once(", ").map(|(received, _)| received);
    }
    (*name != header::HOST).then_some(value)
}
