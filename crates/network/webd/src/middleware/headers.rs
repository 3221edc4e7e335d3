//! Sets and removes headers, so that a client can't bring its own value past the proxy.

use http::{HeaderMap, HeaderName, HeaderValue, header};

use super::Passage;
use crate::request::header_name;

/// An empty value removes the header.
pub(crate) struct HeaderRules(Vec<(HeaderName, HeaderValue)>);

impl HeaderRules {
    pub(super) fn new(pairs: &[(String, String)]) -> Result<Self, String> {
        let mut rules = Vec::new();
        for (name, value) in pairs {
            rules.push((header_name(name)?, header_value(name, value)?));
        }
        Ok(Self(rules))
    }

    pub(super) fn apply(&self, headers: &mut HeaderMap, omits_hsts: bool) {
        for (name, value) in &self.0 {
            if value.is_empty() {
                headers.remove(name);
            } else if !omits_hsts || *name != header::STRICT_TRANSPORT_SECURITY {
                headers.insert(name, value.clone());
            }
        }
    }
}

impl Passage<'_> {
    pub(super) fn set_headers(&mut self, rules: &HeaderRules) {
        if !rules.0.is_empty() {
            self.remove_headers(|name| rules.0.iter().any(|it| is_same_name(name, it.0.as_str())));
            rules.apply(&mut self.request.head.headers, false);
        }
    }

    /// Also discards the request's trailers, which some servers merge into its headers.
    pub(super) fn remove_headers(&mut self, is_unwanted: impl Fn(&str) -> bool) {
        remove_where(&mut self.request.head.headers, is_unwanted);
        self.request.body.discard_trailers();
    }
}

pub(super) fn remove_where(headers: &mut HeaderMap, is_unwanted: impl Fn(&str) -> bool) {
    let names: Vec<_> = headers.keys().filter(|it| is_unwanted(it.as_str())).cloned().collect();
    for name in names {
        headers.remove(name);
    }
}

/// CGI and many frameworks don't tell `Remote_User` or `Remote.User` from `Remote-User`.
pub(super) fn is_same_name(first: &str, second: &str) -> bool {
    let fold = |byte: u8| byte.is_ascii_alphanumeric().then_some(byte.to_ascii_lowercase());
    first.bytes().map(fold).eq(second.bytes().map(fold))
}

pub(super) fn header_value(name: &str, value: &str) -> Result<HeaderValue, String> {
    HeaderValue::from_bytes(value.as_bytes()).map_err(|_| format!("header {name} is invalid"))
}

pub(super) fn add_vary(headers: &mut HeaderMap, name: &'static str) {
    if !crate::request::tokens(headers, &header::VARY).any(|it| it.eq_ignore_ascii_case(name)) {
        headers.append(header::VARY, HeaderValue::from_static(name));
    }
}
