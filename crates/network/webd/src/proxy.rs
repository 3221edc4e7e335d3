//! Finds a request's route, and applies the route's redirects, restrictions and headers.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use arc_swap::ArcSwap;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Version, header};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use parking_lot::Mutex;
use rustls::pki_types::UnixTime;
use tokio::sync::watch;
use types::request_log::{NodeRequests, RequestQuery, Severity};
use types::web::{FailedRequests, RouteTarget};

use crate::backend::{Dial, Service};
use crate::body::{RequestBody, ResponseBody, text_response};
use crate::client_address::real_client;
use crate::connection::{Client, RequestSlot};
use crate::failures::PendingRequest;
use crate::forward::Forwarding;
use crate::limits::Limits;
use crate::log_record::LogRecord;
use crate::meter::Reading;
use crate::request::{self, FORWARDED_PREFIX, FORWARDED_PROTO, Origin, Rejection};
use crate::request_log::RequestLog;
use crate::table::{HeaderRule, Host, Route, Table, TableBuilder};
use crate::{NameStats, ProxyUpdate};

const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";
/// Longer URLs aren't matched against a route's redirects.
const URL_BYTES_MAX: usize = 8 << 10;
const RETRY_AFTER_SECONDS: u16 = 5;

type Outcome = Result<Response<ResponseBody>, Rejection>;

/// The proxy's state, which all connections share.
pub struct Proxy {
    pub(crate) table: ArcSwap<Table>,
    pub(crate) limits: Limits,
    pub(crate) log: RequestLog,
    pub(crate) draining: watch::Sender<bool>,
    /// Signals that the result of [`Self::service_use`] may have changed.
    pub(crate) use_changes: watch::Sender<()>,
    builder: Mutex<TableBuilder>,
    api: Service,
}

/// A request whose route has been found.
struct Routed<'a> {
    client: &'a Client,
    table: &'a Table,
    route: &'a Route,
    /// The host name, and the `Host` header for the task.
    name: String,
    host: HeaderValue,
    head: Parts,
    /// The client has used HTTPS, to this proxy or to a trusted one in front of it.
    is_secure: bool,
}

impl Proxy {
    /// Creates a proxy without routes. Requests for the API go to the Unix socket `api`.
    #[must_use]
    pub fn new(api: PathBuf) -> Arc<Self> {
        Arc::new(Self {
            table: ArcSwap::default(),
            limits: Limits::new(),
            log: RequestLog::new(),
            draining: watch::Sender::new(false),
            use_changes: watch::Sender::new(()),
            builder: Mutex::default(),
            api: Service::api(api),
        })
    }

    /// Puts an update into effect, and describes the parts that can't be used.
    pub fn apply(&self, update: ProxyUpdate) -> Vec<String> {
        let mut problems = Vec::new();
        let mut builder = self.builder.lock();
        if let Some(table) = builder.apply(update, &self.table.load(), &mut problems) {
            self.table.store(Arc::new(table));
            self.use_changes.send_replace(());
        }
        problems
    }

    #[must_use]
    pub fn stats(&self) -> Vec<NameStats> {
        self.table.load().hosts.iter().map(|(name, host)| host.counters.read(name)).collect()
    }

    /// Reads the request log.
    #[must_use]
    pub fn requests(&self, query: &RequestQuery) -> NodeRequests {
        self.log.read(query)
    }

    /// Lists the services whose requests fail, those with the most failures first.
    pub(crate) fn failed_requests(&self) -> Vec<FailedRequests> {
        let now = Instant::now();
        let report = |route: &Arc<Route>| {
            let RouteTarget::Service { id, .. } = &route.spec.target else { return None };
            let id = id.parse().ok()?;
            Some((id, route.service.as_ref()?.failures.lock().report(id, now)?))
        };
        let table = self.table.load();
        let routes = table.hosts.values().flat_map(|host| &host.routes);
        let by_service: BTreeMap<_, _> = routes.filter_map(report).collect();

        let mut all: Vec<_> = by_service.into_values().collect();
        all.sort_by_key(|failed| std::cmp::Reverse(failed.count));
        all.truncate(FailedRequests::REPORTED_MAX);
        all
    }

    /// Returns the load of each measured service since the last call.
    pub(crate) fn take_load(&self) -> Vec<(String, Reading)> {
        let table = self.table.load();
        table.measured.iter().filter_map(|(id, it)| Some((id.clone(), it.take_load()?))).collect()
    }

    /// Says for each service that may sleep whether it is in use.
    pub(crate) fn service_use(&self) -> BTreeMap<String, bool> {
        let table = self.table.load();
        let services = table.measured.iter().filter(|(_, service)| service.waking.is_enabled());
        services.map(|(id, service)| (id.clone(), service.is_used())).collect()
    }

    pub(crate) fn close_idle_connections(&self) {
        self.builder.lock().services.values().for_each(|it| it.close_idle_connections());
    }

    /// Asks clients to connect again, and waits until all have left. Stop accepting first.
    pub async fn drain(&self) {
        self.draining.send_replace(true);
        // No daemon will tell this process about new tasks.
        self.table.load().measured.values().for_each(|it| it.waking.set_enabled(false));
        self.limits.all_closed().await;
    }

    pub(crate) async fn respond(
        &self,
        client: &Client,
        mut slot: RequestSlot,
        request: Request<Incoming>,
    ) -> Response<ResponseBody> {
        let is_http1 = request.version() < Version::HTTP_2;
        let is_head = request.method() == Method::HEAD;
        slot.record.set_request(&request);
        let outcome = self.route(client, request, &mut slot).await;
        if let Err((_, reason)) = &outcome {
            // A 5xx status raises the severity.
            slot.record.fail(Severity::ClientError, *reason);
        }

        let is_malformed =
            matches!(outcome, Err((StatusCode::BAD_REQUEST | StatusCode::NOT_IMPLEMENTED, _)));
        let mut response = outcome.unwrap_or_else(rejection_response);
        if is_http1 && response.status() != StatusCode::SWITCHING_PROTOCOLS {
            client.head.expect_next_request();
            if is_malformed || *self.draining.borrow() {
                response
                    .headers_mut()
                    .insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
        }

        slot.record.status = response.status().as_u16();
        slot.length = if is_head { Some(0) } else { announced_length(&response) };
        slot.is_answered = true;
        response.body_mut().slot = Some(slot);
        response
    }

    async fn route(
        &self,
        client: &Client,
        request: Request<Incoming>,
        slot: &mut RequestSlot,
    ) -> Outcome {
        let started = Instant::now();
        let (mut head, body) = request.into_parts();
        let table = self.table.load_full();
        slot.record.client = real_client(&table, client.address, &head.headers);
        let (name, host) = request::check_head(&head, client.head.has_length())?;
        slot.record.set_host(&name);

        let path = head.uri.path();
        if let Some(response) =
            path.strip_prefix(CHALLENGE_PATH).and_then(|it| table.challenges.get(it))
        {
            return Ok(text_response(StatusCode::OK, response.clone()));
        }

        let is_secure = client.tls_name.is_some()
            || table.trusts(client.address)
                && head.headers.get(FORWARDED_PROTO).is_some_and(|scheme| scheme == "https");
        let mut found = find_route(&table, &name, path, is_secure);
        // The task gets the shorter path too, so it can't read it differently.
        if found.is_err()
            && let Some(uri) = request::without_empty_segments(&head.uri)
        {
            head.uri = uri;
            found = find_route(&table, &name, head.uri.path(), is_secure);
        }
        let (entry, route) = found.inspect_err(|rejection| {
            if let Some(host) = table.hosts_for(&name).next() {
                host.counters.record(rejection.0, started.elapsed());
            }
        })?;

        if let RouteTarget::Service { id, .. } = &route.spec.target {
            slot.record.set_service(id);
        }
        if slot.is_over_limit {
            return Err((StatusCode::SERVICE_UNAVAILABLE, "the proxy has too many requests"));
        }

        let routed = Routed { client, table: &table, route, name, host, head, is_secure };
        let mut outcome = self.serve_route(routed, body, &mut slot.record).await;
        if let Ok(response) = &mut outcome {
            apply_rules(response.headers_mut(), &route.response_headers);
        }
        let status = outcome.as_ref().map_or_else(|rejection| rejection.0, Response::status);
        entry.counters.record(status, started.elapsed());
        outcome
    }

    async fn serve_route(
        &self,
        mut routed: Routed<'_>,
        body: Incoming,
        record: &mut LogRecord,
    ) -> Outcome {
        if let Some(redirect) = routed.redirect() {
            return redirect;
        }
        routed.check_client_certificate()?;
        let route = routed.route;
        for users in &route.users {
            let credentials = routed.head.headers.get(header::AUTHORIZATION).cloned();
            let checked = users.check(credentials, &routed.client.share.hashing).await;
            checked.map_err(|status| (status, "a valid user name and password are required"))?;
        }
        let (service, port) = match (&route.spec.target, &route.service) {
            (RouteTarget::Service { port, .. }, Some(service)) => (&**service, *port),
            // A worker must neither handle a token, nor choose the address in the audit log.
            (RouteTarget::Api, _)
                if routed.client.is_passed_through
                    || routed.table.tls_end(&routed.name).is_none() =>
            {
                return Err((StatusCode::MISDIRECTED_REQUEST, "only managers serve the API"));
            }
            (RouteTarget::Api, _) => (&self.api, 0),
            _ => return Err((StatusCode::SERVICE_UNAVAILABLE, "this route is not served")),
        };
        let options = &route.spec.options;
        let upgrade = routed.take_upgrade();
        routed.rewrite()?;
        let sticky = (!options.sticky_cookie.is_empty()).then(|| {
            let path = if route.spec.path.is_empty() { "/" } else { &route.spec.path };
            let secure = if routed.client.tls_name.is_some() { "; Secure" } else { "" };
            (options.sticky_cookie.as_str(), format!("Path={path}; HttpOnly; SameSite=Lax{secure}"))
        });
        let dial = Dial { source: routed.table.source, port, is_h2c: options.is_h2c };
        let mut body = RequestBody::new(body, routed.head.version, options.is_h2c);
        let uploaded = body.completion();

        let metered = service.begin_request();
        if metered.as_ref().is_some_and(|it| it.was_idle) && service.waking.is_enabled() {
            self.use_changes.send_replace(());
        }

        let mut pending = PendingRequest::new(&service.failures);
        let forwarding = Forwarding { service, dial, sticky, upgrade, metered };
        let mut response = pin!(forwarding.send(routed.head, body, record));
        let outcome = tokio::select! {
            biased;
            true = uploaded => {
                pending.start_waiting();
                response.await
            }
            outcome = &mut response => outcome,
        };
        pending.set_status(outcome.as_ref().map_or_else(|rejection| rejection.0, Response::status));
        outcome
    }
}

impl Routed<'_> {
    fn redirect(&self) -> Option<Outcome> {
        let spec = &self.route.spec;
        let is_tls = self.client.tls_name.is_some();
        if spec.target == RouteTarget::Api && !is_tls {
            return Some(Err((StatusCode::FORBIDDEN, "the API is only served over HTTPS")));
        }
        let is_secure = self.is_secure;
        let scheme = if is_secure || !spec.options.allows_http { "https" } else { "http" };
        let path = self.head.uri.path_and_query().map_or("/", |path| path.as_str());
        let url = |host: &str| format!("{scheme}://{host}{path}");
        let permanent = StatusCode::PERMANENT_REDIRECT;
        if let RouteTarget::Redirect(host) = &spec.target {
            return Some(redirect_response(permanent, &url(host)));
        }
        if !is_secure && !spec.options.allows_http {
            return Some(redirect_response(permanent, &url(&self.name)));
        }
        for (pattern, rule) in self.route.patterns.iter().zip(&spec.options.redirects) {
            if path.len() > URL_BYTES_MAX {
                return Some(Err((StatusCode::URI_TOO_LONG, "the URL is too long")));
            }
            let own = url(&self.name);
            let target = pattern.replace(&own, &rule.replacement);
            if target != own {
                let status =
                    if rule.is_permanent { permanent } else { StatusCode::TEMPORARY_REDIRECT };
                return Some(redirect_response(status, &target));
            }
        }
        None
    }

    /// The handshake has only proved that the client has the key. It may have been for another
    /// name or another route's CA.
    fn check_client_certificate(&self) -> Result<(), Rejection> {
        let Some(verifier) = &self.route.clients else { return Ok(()) };
        let is_valid = self.client.certificates.split_first().is_some_and(|(own, issuers)| {
            verifier.verify_client_cert(own, issuers, UnixTime::now()).is_ok()
        });
        match &self.client.tls_name {
            _ if is_valid => Ok(()),
            // Browsers then open a connection for this name.
            Some(name) if *name != self.name => {
                Err((StatusCode::MISDIRECTED_REQUEST, "this connection is for another name"))
            }
            _ => Err((StatusCode::FORBIDDEN, "a valid client certificate is required")),
        }
    }

    fn take_upgrade(&mut self) -> Option<(HeaderValue, OnUpgrade)> {
        let protocol = request::wanted_upgrade(&self.head)?;
        // A tunnel of HTTP/2 would carry requests for any path past the other routes' passwords.
        let text = protocol.to_str().ok()?.to_ascii_lowercase();
        let is_tunnel = text.contains("h2") || text.contains("http/");
        if is_tunnel && self.route.spec.target != RouteTarget::Api {
            return None;
        }
        Some((protocol, self.head.extensions.remove()?))
    }

    /// Prepares the headers and the path for the task.
    fn rewrite(&mut self) -> Result<(), Rejection> {
        let origin = Origin {
            address: self.client.address_header.clone(),
            is_tls: self.client.tls_name.is_some(),
            is_trusted: self.table.trusts(self.client.address),
        };
        let Parts { headers, uri, .. } = &mut self.head;
        request::prepare_headers(headers, self.host.clone(), &origin);
        apply_rules(headers, &self.route.request_headers);
        let prefixes = &self.route.spec.options.strip_prefixes;
        let whole = uri.path_and_query().map_or("/", |path| path.as_str());
        let Some(prefix) = prefixes.iter().find(|it| !it.is_empty() && whole.starts_with(*it))
        else {
            return Ok(());
        };
        let invalid = (StatusCode::BAD_REQUEST, "the path is invalid");
        let rest = &whole[prefix.len()..];
        *uri =
            format!("/{}", rest.strip_prefix('/').unwrap_or(rest)).parse().map_err(|_| invalid)?;
        headers.insert(FORWARDED_PREFIX, prefix.parse().map_err(|_| invalid)?);
        Ok(())
    }
}

fn find_route<'a>(
    table: &'a Table,
    name: &str,
    path: &str,
    is_secure: bool,
) -> Result<(&'a Host, &'a Arc<Route>), Rejection> {
    let normalized = request::normalize_path(path)?;
    let found = table.find(name, path, is_secure);

    let address = |found: Option<(_, &Arc<Route>)>| found.map(|(_, route)| Arc::as_ptr(route));
    // Otherwise `/public/../admin` would reach the task without the password for `/admin`.
    let is_ambiguous = || {
        address(table.find(name, &normalized, is_secure)) != address(found)
            || request::has_parent_segment(path) && table.has_several_routes(name)
    };
    if normalized != path && is_ambiguous() {
        return Err((StatusCode::BAD_REQUEST, "the path is ambiguous"));
    }
    found.ok_or((StatusCode::NOT_FOUND, "no service has this name and path"))
}

fn announced_length(response: &Response<ResponseBody>) -> Option<u64> {
    match response.status() {
        StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED => Some(0),
        _ => response.headers().get(header::CONTENT_LENGTH)?.to_str().ok()?.parse().ok(),
    }
}

fn apply_rules(headers: &mut HeaderMap, rules: &[HeaderRule]) {
    for (name, value) in rules {
        match value {
            Some(value) => headers.insert(name, value.clone()),
            None => headers.remove(name),
        };
    }
}

fn redirect_response(status: StatusCode, url: &str) -> Outcome {
    let location = url.parse().map_err(|_| (StatusCode::BAD_REQUEST, "the URL is invalid"))?;
    let mut response = text_response(status, String::new());
    response.headers_mut().insert(header::LOCATION, location);
    Ok(response)
}

fn rejection_response((status, reason): Rejection) -> Response<ResponseBody> {
    let mut response = text_response(status, format!("{status}: {reason}\n"));
    if status == StatusCode::UNAUTHORIZED {
        let challenge = HeaderValue::from_static("Basic realm=\"restricted\", charset=\"UTF-8\"");
        response.headers_mut().insert(header::WWW_AUTHENTICATE, challenge);
    }
    if status == StatusCode::SERVICE_UNAVAILABLE {
        response.headers_mut().insert(header::RETRY_AFTER, RETRY_AFTER_SECONDS.into());
    }
    response
}
