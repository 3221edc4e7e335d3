//! Decides whether a request matches a route's rule.

use std::net::IpAddr;

use http::HeaderName;
use http::request::Parts;
use ipnet::IpNet;
use regex_lite::Regex;
use types::web::{Matcher, compile_pattern, host_matches};

use crate::path::decode;
use crate::request::header_name;

/// What the choice of a route depends on, besides the path.
pub(crate) struct Subject<'a> {
    pub name: &'a str,
    pub head: &'a Parts,
    pub peer: IpAddr,
    pub is_tls: bool,
    pub is_secure: bool,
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
    fn matches(&self, text: &str) -> bool {
        match self {
            Self::Exact(expected) => text == expected,
            Self::Prefix(prefix) => text.starts_with(prefix.as_str()),
            Self::Name(name) => host_matches(name, text),
            Self::Pattern(pattern) => pattern.is_match(text),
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
            Self::Host(text) => text.matches(subject.name),
            Self::Path(text) => text.matches(path),
            // Some frameworks read `post` as `POST`.
            Self::Method(method) => method.eq_ignore_ascii_case(head.method.as_str()),
            Self::Header(name, text) => {
                let mut values = head.headers.get_all(name).iter();
                values.any(|value| text.matches(&String::from_utf8_lossy(value.as_bytes())))
            }
            Self::Query(key, text) => {
                let query = head.uri.query().unwrap_or_default().replace('+', " ");
                let mut pairs =
                    query.split(['&', ';']).map(|it| it.split_once('=').unwrap_or((it, "")));
                pairs.any(|(name, value)| {
                    decode(name) == key.as_str() && text.matches(&decode(value))
                })
            }
            Self::Peer(range) => range.contains(&subject.peer.to_canonical()),
            Self::Not(inner) => !inner.matches(subject, path),
            Self::All(all) => all.iter().all(|rule| rule.matches(subject, path)),
            Self::Any(all) => all.iter().any(|rule| rule.matches(subject, path)),
        }
    }
}
