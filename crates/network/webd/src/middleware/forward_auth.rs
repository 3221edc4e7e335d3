//! Asks a login service whether a request may pass.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, Uri, header};
use http_body_util::BodyExt as _;
use regex_lite::Regex;
use tokio::time::timeout;
use types::web::{ForwardAuth, compile_pattern};

use super::headers::{header_value, is_same_name, remove_where};
use super::{Effect, Passage, Verdict};
use crate::backend::{Dial, Service};
use crate::body::{RequestBody, ResponseBody};
use crate::failures::PendingRequest;
use crate::forward::Forwarding;
use crate::log_record::LogRecord;
use crate::request::{FORWARDED_PREFIX, Origin, Rejection, is_about_origin, public_port};

const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
const REPLY_BYTES_MAX: u64 = 1 << 20;
const FAILED: Rejection = (StatusCode::INTERNAL_SERVER_ERROR, "the login service failed");
/// These describe a body, or make some login services check another URL than the one requested.
const WITHHELD: [&str; 5] =
    ["content-length", "trailer", "x-original-url", "x-original-uri", "x-original-method"];

pub(crate) struct Login {
    spec: ForwardAuth,
    service: Arc<Service>,
    host: HeaderValue,
    target: Uri,
    pattern: Option<Regex>,
}

impl Login {
    pub(super) fn new(spec: &ForwardAuth, service: Arc<Service>) -> Result<Self, String> {
        let target = format!("/{}", spec.path.strip_prefix('/').unwrap_or(&spec.path));
        let pattern = spec.response_headers_pattern.as_ref();
        Ok(Self {
            spec: spec.clone(),
            service,
            host: header_value("host", &spec.authority)?,
            target: target.parse::<Uri>().map_err(|_| "the login service's path is invalid")?,
            pattern: pattern.map(|it| compile_pattern(&format!("(?i){it}"))).transpose()?,
        })
    }

    /// Returns `true` if only the login service may set this request header.
    fn controls(&self, name: &str) -> bool {
        let spelled = |mark: &str| name.replace(|it: char| !it.is_ascii_alphanumeric(), mark);
        let matches = |it: &Regex| {
            it.is_match(name) || it.is_match(&spelled("-")) || it.is_match(&spelled("_"))
        };
        let is_listed = self.spec.response_headers.iter().any(|it| is_same_name(it, name));
        !["host", "content-length"].contains(&name)
            && (is_listed || self.pattern.as_ref().is_some_and(matches))
    }

    /// Reads the whole reply, so that its connection can be used again.
    async fn ask(
        &self,
        forwarding: Forwarding<'_>,
        head: Parts,
    ) -> Result<Response<Bytes>, String> {
        let mut record = LogRecord::default();
        let sent = forwarding.send(head, RequestBody::default(), &mut record).await;
        let reply = sent.map_err(|(_, reason)| record.reason().unwrap_or(reason).to_owned())?;
        let (head, mut body) = reply.into_parts();

        let limit = self.spec.response_bytes_max.unwrap_or(u64::MAX).min(REPLY_BYTES_MAX);
        let mut bytes = Vec::new();
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| format!("its response broke off: {error}"))?;
            bytes.extend_from_slice(&frame.into_data().unwrap_or_default());
            if bytes.len() as u64 > limit {
                return Err(format!("its response is larger than {limit} bytes"));
            }
        }
        Ok(Response::from_parts(head, bytes.into()))
    }

    /// Makes a relative `Location` absolute.
    fn resolve_location(&self, headers: &HeaderMap) -> Option<HeaderValue> {
        let location = headers.get(header::LOCATION)?.to_str().ok()?;
        let has_scheme = location.split(['/', '?', '#']).next()?.contains(':');
        if has_scheme || self.spec.preserves_location {
            return None;
        }

        let host = &self.spec.authority;
        let path = self.target.path();
        let base = match location.as_bytes() {
            [b'/', b'/', ..] => "http:".to_owned(),
            [b'/', ..] => format!("http://{host}"),
            [] | [b'?' | b'#', ..] => format!("http://{host}{path}"),
            _ => format!("http://{host}{}/", path.rsplit_once('/')?.0),
        };
        HeaderValue::from_bytes((base + location).as_bytes()).ok()
    }
}

impl Passage<'_> {
    pub(super) async fn check_login(&mut self, login: &Login) -> Verdict {
        let question =
            self.question(login).ok_or((StatusCode::BAD_REQUEST, "the URL is invalid"))?;
        let dial = Dial { source: self.request.table.source, port: login.spec.port, is_h2c: false };
        let forwarding = Forwarding::new(&self.request.client.proxy, &login.service, dial);
        let mut pending = PendingRequest::new(&login.service.failures);
        pending.start_waiting();
        let reply = timeout(REPLY_TIMEOUT, login.ask(forwarding, question)).await;
        let reply = reply.unwrap_or_else(|_| Err("it did not respond in time".to_owned()));

        let status = reply.as_ref().map_or(FAILED.0, Response::status);
        pending.set_status(status);
        // The protected service is unusable too, and may have another owner.
        if status.is_server_error()
            && let Some(service) = &self.request.route.service
        {
            PendingRequest::new(&service.failures).set_status(status);
        }

        let name = &login.spec.authority;
        match reply {
            Ok(reply) if status.is_success() => {
                self.accept_login(login, reply.headers());
                Ok(None)
            }
            Ok(mut reply) => {
                self.explain(format!("the login service {name} responded with {status}"));
                if let Some(location) = login.resolve_location(reply.headers()) {
                    reply.headers_mut().insert(header::LOCATION, location);
                }
                Ok(Some(reply.map(ResponseBody::own)))
            }
            Err(cause) => {
                self.explain(format!("the login service {name} failed: {cause}"));
                Err(FAILED)
            }
        }
    }

    fn question(&self, login: &Login) -> Option<Parts> {
        let spec = &login.spec;
        let request = &self.request;
        let (mut head, ()) = Request::new(()).into_parts();
        head.uri = login.target.clone();
        head.headers = request.head.headers.clone();
        if spec.preserves_method {
            head.method = request.head.method.clone();
        }

        let headers = &mut head.headers;
        let wanted = &spec.request_headers;
        if spec.omits_proxy_headers {
            remove_where(headers, is_about_origin);
        } else if !spec.trusts_forwarded_headers {
            self.forget_other_proxies(headers);
        }
        remove_where(headers, |name| {
            let is_wanted = wanted.is_empty()
                || wanted.iter().any(|it| it == name)
                || spec.trusts_forwarded_headers && is_about_origin(name);
            !is_wanted || WITHHELD.iter().any(|it| is_same_name(it, name))
        });

        self.describe_request(headers)?;
        headers.insert(header::HOST, login.host.clone());
        Some(head)
    }

    fn forget_other_proxies(&self, headers: &mut HeaderMap) {
        let has_own_prefix = self.reported.contains(&FORWARDED_PREFIX);
        remove_where(headers, |name| match name {
            "x-forwarded-prefix" => !has_own_prefix,
            _ => is_about_origin(name),
        });
        headers.insert("x-real-ip", self.request.client.address_header.clone());
    }

    fn describe_request(&self, headers: &mut HeaderMap) -> Option<()> {
        let request = &self.request;
        let host = request.head.headers.get(header::HOST)?;
        let scheme = HeaderValue::from_static(request.scheme());
        headers.entry("x-forwarded-for").or_insert(request.client.address_header.clone());
        headers.entry("x-forwarded-proto").or_insert(scheme);
        headers.entry("x-forwarded-host").or_insert(host.clone());
        headers.entry("x-forwarded-port").or_insert(public_port(host, request.is_secure));

        // Most load balancers pass on a client's values for the remaining headers.
        headers.insert("x-forwarded-method", request.head.method.as_str().parse().ok()?);
        headers
            .insert("x-forwarded-uri", HeaderValue::from_bytes(request.target().as_bytes()).ok()?);
        if !request.route.is_traefik() {
            let host = host.to_str().ok()?.to_ascii_lowercase().replace(".:", ":");
            let unknown = HeaderValue::from_static("unknown");
            let client = self.record.client.map_or(unknown, Origin::address_header);
            headers.insert("x-forwarded-host", host.trim_end_matches('.').parse().ok()?);
            headers.insert("x-forwarded-for", client.clone());
            headers.insert("x-real-ip", client);
        }
        Some(())
    }

    fn accept_login(&mut self, login: &Login, reply: &HeaderMap) {
        self.remove_headers(|name| login.controls(name));
        for (name, value) in reply.iter().filter(|(name, _)| login.controls(name.as_str())) {
            self.request.head.headers.append(name, value.clone());
        }

        let is_wanted = |cookie: &&HeaderValue| login.spec.returns_cookie(cookie_name(cookie));
        let cookies = reply.get_all(header::SET_COOKIE).iter().filter(is_wanted);
        self.effects.push(Effect::Cookies(cookies.cloned().collect()));
    }
}

/// The login service's cookies replace the task's cookies of the same name.
pub(super) fn add_cookies(headers: &mut HeaderMap, cookies: Vec<HeaderValue>) {
    let mut all: Vec<_> = headers.get_all(header::SET_COOKIE).iter().cloned().collect();
    all.retain(|own| cookies.iter().all(|it| cookie_name(it) != cookie_name(own)));

    headers.remove(header::SET_COOKIE);
    for cookie in all.into_iter().chain(cookies) {
        headers.append(header::SET_COOKIE, cookie);
    }
}

fn cookie_name(cookie: &HeaderValue) -> &[u8] {
    cookie.as_bytes().split(|byte| *byte == b'=').next().unwrap_or_default()
}
