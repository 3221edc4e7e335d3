//! Passes a request through its route's middlewares, and the response back through them.

mod addresses;
mod basic_auth;
mod body_limit;
mod compress;
pub(crate) mod compressed_body;
mod cors;
mod forward_auth;
mod headers;
pub(crate) mod limiter;
mod redirect;
mod rewrite;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Response, StatusCode, header};
use ipnet::IpNet;
use regex_lite::Regex;
use types::request_log::Severity;
use types::web::{Compression, IpStrategy, Middleware, compile_pattern};

use self::basic_auth::PasswordCheck;
use self::compressed_body::Encoding;
use self::cors::CorsPolicy;
use self::forward_auth::Login;
use self::headers::HeaderRules;
use self::limiter::{Limit, Limiter};
use self::redirect::Redirect;
use self::rewrite::Rewrite;
use crate::body::ResponseBody;
use crate::log_record::LogRecord;
use crate::request::{FORWARDED_FOR, Rejection};
use crate::routed::{Routed, rejection_response};
use crate::table::TableBuilder;

/// Longer URLs aren't matched against a middleware's patterns.
const URL_BYTES_MAX: usize = 8 << 10;
const REPLACED_BYTES_MAX: usize = 4 << 20;
const TOO_LONG: Rejection = (StatusCode::URI_TOO_LONG, "the URL is too long");

/// A response or a rejection ends the request. `None` passes it on.
type Verdict = Result<Option<Response<ResponseBody>>, Rejection>;

/// A middleware that is ready for use.
pub(crate) enum Step {
    BasicAuth(Box<PasswordCheck>),
    AllowList(Vec<IpNet>, IpStrategy, StatusCode),
    ForwardAuth(Box<Login>),
    Limit(Arc<Limiter>),
    BodyLimit(u64),
    Headers { request: HeaderRules, response: HeaderRules },
    Cors(Box<CorsPolicy>),
    Rewrite(Rewrite),
    Redirect { to: Redirect, is_permanent: bool },
    Compress(Compression),
    Maintenance(Bytes),
}

impl Step {
    /// Equal limits with the same `position` share their counters.
    pub(crate) fn compile(
        spec: &Middleware,
        position: &str,
        builder: &mut TableBuilder,
    ) -> Result<Self, String> {
        Ok(match spec {
            Middleware::BasicAuth(auth) => Self::BasicAuth(Box::new(PasswordCheck::new(auth)?)),
            Middleware::AllowList { ranges, strategy, status } => {
                let status = StatusCode::from_u16(*status).ok().filter(|it| !it.is_informational());
                let status = status.unwrap_or(StatusCode::FORBIDDEN);
                Self::AllowList(ranges.clone(), strategy.clone(), status)
            }
            Middleware::ForwardAuth(auth) => {
                Self::ForwardAuth(Box::new(Login::new(auth, builder.service(&auth.service))?))
            }
            Middleware::RateLimit { average, period_ms, burst, source } => {
                let limit = Limit::rate(*average, *period_ms, *burst)?;
                Self::Limit(builder.limiters.share(position, limit, source))
            }
            Middleware::InFlightLimit { amount, source } => {
                Self::Limit(builder.limiters.share(position, Limit::InFlight(*amount), source))
            }
            Middleware::BodyLimit(bytes) => Self::BodyLimit(*bytes),
            Middleware::Headers { request, response } => Self::Headers {
                request: HeaderRules::new(request)?,
                response: HeaderRules::new(response)?,
            },
            Middleware::Cors(cors) => Self::Cors(Box::new(CorsPolicy::new(cors)?)),
            Middleware::StripPrefix(all) => Self::Rewrite(Rewrite::Strip(all.clone())),
            Middleware::StripPrefixRegex(all) => Self::Rewrite(Rewrite::StripMatch(patterns(all)?)),
            Middleware::AddPrefix(prefix) => Self::Rewrite(Rewrite::Prepend(prefix.clone())),
            Middleware::ReplacePath(path) => Self::Rewrite(Rewrite::Replace(path.clone())),
            Middleware::ReplacePathRegex { pattern, replacement } => {
                Self::Rewrite(Rewrite::ReplaceMatch(compile_pattern(pattern)?, replacement.clone()))
            }
            Middleware::RedirectScheme { scheme, port, is_permanent } => {
                let to = Redirect::Scheme(scheme.clone(), *port);
                Self::Redirect { to, is_permanent: *is_permanent }
            }
            Middleware::RedirectRegex(rule) => {
                let to = Redirect::Match(compile_pattern(&rule.pattern)?, rule.replacement.clone());
                Self::Redirect { to, is_permanent: rule.is_permanent }
            }
            Middleware::Compress(options) => Self::Compress(options.clone()),
            Middleware::Maintenance(page) => Self::Maintenance(page.clone().into()),
        })
    }
}

/// A change that a middleware will make to the response.
enum Effect<'a> {
    Headers(&'a HeaderRules),
    Cors(&'a CorsPolicy, Option<HeaderValue>),
    Cookies(Vec<HeaderValue>),
    Compress(&'a Compression, Option<Encoding>),
}

/// A request on its way through the middlewares.
struct Passage<'a> {
    request: Routed<'a>,
    record: &'a mut LogRecord,
    /// `X-Forwarded-For` before any middleware has changed it. The last entry is the peer.
    hops: Option<HeaderValue>,
    /// The headers in which a rewrite has already replaced the client's values.
    reported: Vec<HeaderName>,
    /// As in Traefik, the next rewrite sees an empty path, although the URI has to hold `/`.
    is_path_empty: bool,
    effects: Vec<Effect<'a>>,
    is_too_large: Option<Arc<AtomicBool>>,
}

pub(crate) async fn serve<'a>(
    request: Routed<'a>,
    record: &'a mut LogRecord,
) -> Response<ResponseBody> {
    let route = request.route;
    let omits_hsts = route.is_traefik() && !request.is_secure;
    let hops = request.head.headers.get(FORWARDED_FOR).cloned();
    let mut passage = Passage {
        request,
        record,
        hops,
        reported: Vec::new(),
        is_path_empty: false,
        effects: Vec::new(),
        is_too_large: None,
    };
    let verdict = passage.run(&route.steps).await;

    let Passage { request, record, effects, is_too_large, .. } = passage;
    let mut outcome = match verdict.transpose() {
        Some(outcome) => outcome,
        None => request.serve_target(record).await,
    };
    if is_too_large.is_some_and(|flag| flag.load(Ordering::Relaxed)) {
        outcome = Err(body_limit::TOO_LARGE);
    }

    let mut response = outcome.unwrap_or_else(|rejection| rejection_response(rejection, record));
    for effect in effects.into_iter().rev() {
        match effect {
            Effect::Headers(rules) => rules.apply(response.headers_mut(), omits_hsts),
            Effect::Cors(policy, origin) => policy.finish(response.headers_mut(), origin),
            Effect::Cookies(cookies) => forward_auth::add_cookies(response.headers_mut(), cookies),
            Effect::Compress(options, encoding) => {
                compress::finish(&mut response, options, encoding)
            }
        }
    }
    response
}

/// Sets the route's headers on a redirect that is made before any middleware runs.
pub(crate) fn set_response_headers(steps: &[Step], redirect: &mut Response<ResponseBody>) {
    for step in steps.iter().rev() {
        if let Step::Headers { response, .. } = step {
            response.apply(redirect.headers_mut(), false);
        }
    }
}

impl<'a> Passage<'a> {
    async fn run(&mut self, steps: &'a [Step]) -> Verdict {
        for step in steps {
            let response = match step {
                Step::BasicAuth(check) => Box::pin(self.check_password(check)).await?,
                Step::AllowList(ranges, strategy, status) => {
                    self.check_address(ranges, strategy, *status)?
                }
                Step::ForwardAuth(login) => Box::pin(self.check_login(login)).await?,
                Step::Limit(limiter) => self.check_limit(limiter)?,
                Step::BodyLimit(bytes) => self.limit_body(*bytes).await?,
                Step::Headers { request, response } => {
                    self.set_headers(request);
                    self.effects.push(Effect::Headers(response));
                    None
                }
                Step::Cors(policy) => self.check_origin(policy),
                Step::Rewrite(rewrite) => self.rewrite(rewrite)?,
                Step::Redirect { to, is_permanent } => self.redirect(to, *is_permanent)?,
                Step::Compress(options) => {
                    self.effects.extend(compress::negotiate(&self.request.head, options));
                    None
                }
                Step::Maintenance(page) => Some(self.show_maintenance(page)),
            };
            if response.is_some() {
                return Ok(response);
            }
        }
        Ok(None)
    }

    fn show_maintenance(&mut self, page: &Bytes) -> Response<ResponseBody> {
        let rejection = (StatusCode::SERVICE_UNAVAILABLE, "the service is in maintenance");
        let mut response = rejection_response(rejection, self.record);
        *response.body_mut() = ResponseBody::own(page.clone());

        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        response
    }

    /// Logs more detail than the client should see. A 5xx status raises the severity.
    fn explain(&mut self, reason: String) {
        self.record.fail(Severity::ClientError, reason);
    }
}

fn patterns(all: &[String]) -> Result<Vec<Regex>, String> {
    all.iter().map(|pattern| compile_pattern(pattern)).collect()
}

/// A pattern may match at every byte, which multiplies the replacement.
fn replace_all(pattern: &Regex, url: &str, replacement: &str) -> Result<String, Rejection> {
    match url.len() * replacement.len() > REPLACED_BYTES_MAX {
        true => Err(TOO_LONG),
        false => Ok(pattern.replace_all(url, replacement).into_owned()),
    }
}

fn check_length(url: &str) -> Result<(), Rejection> {
    match url.len() > URL_BYTES_MAX {
        true => Err(TOO_LONG),
        false => Ok(()),
    }
}
