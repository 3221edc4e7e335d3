//! Answers CORS preflight requests, and adds the CORS headers to other responses.

use http::{HeaderMap, HeaderValue, Method, Response, header};
use regex_lite::Regex;
use types::web::Cors;

use super::headers::{HeaderRules, add_vary};
use super::{Effect, Passage, check_length, patterns};
use crate::body::ResponseBody;

pub(crate) struct CorsPolicy {
    origins: Vec<String>,
    patterns: Vec<Regex>,
    preflight: HeaderRules,
    ordinary: HeaderRules,
    adds_vary: bool,
}

impl CorsPolicy {
    pub(super) fn new(spec: &Cors) -> Result<Self, String> {
        let rules = |mut all: Vec<(&str, String)>| {
            all.extend(spec.allows_credentials.then(|| ("allow-credentials", "true".to_owned())));
            let given = all.into_iter().filter(|(_, value)| !value.is_empty());
            let named = given.map(|(name, value)| (format!("access-control-{name}"), value));
            HeaderRules::new(&named.collect::<Vec<_>>())
        };
        Ok(Self {
            origins: spec.origins.clone(),
            patterns: patterns(&spec.origin_patterns)?,
            preflight: rules(vec![
                ("allow-headers", spec.headers.join(",")),
                ("allow-methods", spec.methods.join(",")),
                ("max-age", spec.max_age.unwrap_or(0).to_string()),
            ])?,
            ordinary: rules(vec![("expose-headers", spec.exposed_headers.join(","))])?,
            adds_vary: spec.adds_vary,
        })
    }

    fn allowed_origin(&self, origin: Option<&HeaderValue>) -> Option<HeaderValue> {
        let text = origin.and_then(|it| it.to_str().ok()).unwrap_or_default();
        check_length(text).ok()?;
        match self.origins.iter().map(String::as_str).find(|it| ["*", text].contains(it)) {
            Some(listed) => HeaderValue::from_bytes(listed.as_bytes()).ok(),
            None => origin.filter(|_| self.patterns.iter().any(|it| it.is_match(text))).cloned(),
        }
    }

    pub(super) fn finish(&self, headers: &mut HeaderMap, allowed: Option<HeaderValue>) {
        set_origin(headers, allowed);
        self.ordinary.apply(headers, false);
        if self.adds_vary {
            add_vary(headers, "Origin");
        }
    }
}

impl<'a> Passage<'a> {
    pub(super) fn check_origin(
        &mut self,
        policy: &'a CorsPolicy,
    ) -> Option<Response<ResponseBody>> {
        let head = &self.request.head;
        let origin = head.headers.get(header::ORIGIN);
        let allowed = policy.allowed_origin(origin);
        let is_preflight = head.method == Method::OPTIONS
            && origin.is_some()
            && head.headers.contains_key(header::ACCESS_CONTROL_REQUEST_METHOD);
        if !is_preflight {
            self.effects.push(Effect::Cors(policy, allowed));
            return None;
        }

        let mut response = Response::new(ResponseBody::own(""));
        set_origin(response.headers_mut(), allowed);
        policy.preflight.apply(response.headers_mut(), false);
        Some(response)
    }
}

fn set_origin(headers: &mut HeaderMap, allowed: Option<HeaderValue>) {
    if let Some(origin) = allowed {
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    }
}
