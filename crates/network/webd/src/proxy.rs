//! Holds the proxy's state, and takes each request from its connection to its route.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use arc_swap::ArcSwap;
use http::{HeaderValue, Method, Request, Response, StatusCode, Version, header};
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio::sync::watch;
use types::request_log::{NodeRequests, RequestQuery};
use types::web::FailedRequests;

use crate::backend::Service;
use crate::body::{RequestBody, ResponseBody, announced_length, remove_body, text_response};
use crate::client_address::real_client;
use crate::connection::{Client, RequestSlot};
use crate::limits::Limits;
use crate::lookup::find_route;
use crate::meter::Reading;
use crate::request::{self, FORWARDED_PROTO, Origin};
use crate::request_log::RequestLog;
use crate::routed::{Outcome, Routed, rejection_response};
use crate::rule::{Scan, Subject};
use crate::table::{Table, TableBuilder, service_id};
use crate::{NameStats, ProxyUpdate, middleware};

const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";

/// The proxy's state, which all connections share.
pub struct Proxy {
    pub(crate) table: ArcSwap<Table>,
    pub(crate) limits: Limits,
    pub(crate) log: RequestLog,
    pub(crate) draining: watch::Sender<bool>,
    /// Signals that the result of [`Self::service_use`] may have changed.
    pub(crate) use_changes: watch::Sender<()>,
    builder: Mutex<TableBuilder>,
    pub(crate) api: Service,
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
        let builder = self.builder.lock();
        let mut all: Vec<_> = builder
            .services
            .iter()
            .filter_map(|(key, service)| {
                service.failures.lock().report(service_id(key).parse().ok()?, now)
            })
            .collect();

        all.sort_by_key(|failed| (std::cmp::Reverse(failed.count), failed.service));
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

        let is_malformed =
            matches!(outcome, Err((StatusCode::BAD_REQUEST | StatusCode::NOT_IMPLEMENTED, _)));
        let mut response = outcome.unwrap_or_else(|it| rejection_response(it, &mut slot.record));
        if is_http1 && response.status() != StatusCode::SWITCHING_PROTOCOLS {
            client.head.expect_next_request();
            if is_malformed || *self.draining.borrow() {
                response
                    .headers_mut()
                    .insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
        }

        if is_head {
            remove_body(&mut response);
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

        let token = head.uri.path().strip_prefix(CHALLENGE_PATH);
        if let Some(response) = token.and_then(|it| table.challenges.get(it)) {
            return Ok(text_response(StatusCode::OK, response.clone()));
        }

        let is_tls = client.tls_name.is_some();
        let is_trusted = table.trusts(client.address);
        let is_secure = is_tls
            || is_trusted && head.headers.get(FORWARDED_PROTO).is_some_and(|it| it == "https");
        // Rules must not see forged headers either.
        let address = client.address_header.clone();
        request::prepare_headers(&mut head.headers, host, &Origin { address, is_tls, is_trusted });

        let scan = Scan::default();
        let subject =
            Subject { name: &name, head: &head, peer: client.address, is_tls, is_secure, scan };
        let ((entry, route), cleaned) = find_route(&table, &subject).inspect_err(|rejection| {
            if let Some(host) = table.hosts_for(&name).next() {
                host.counters.record(rejection.0, started.elapsed());
            }
        })?;
        slot.record.set_service(&route.owner);
        if slot.is_over_limit {
            return Err((StatusCode::SERVICE_UNAVAILABLE, "the proxy has too many requests"));
        }

        let body = RequestBody::new(body, head.version, route.spec.options.is_h2c);
        let mut routed = Routed {
            client,
            table: &table,
            route,
            name,
            head,
            body,
            is_secure,
            upgrade: None,
            in_flight: Vec::new(),
        };
        let outcome = if let Some(outcome) = routed.admit(cleaned.as_deref()).transpose() {
            outcome
        } else if route.steps.is_empty() {
            routed.serve_target(&mut slot.record).await
        } else {
            // The box keeps this future small for routes without middlewares.
            Ok(Box::pin(middleware::serve(routed, &mut slot.record)).await)
        };

        let status = outcome.as_ref().map_or_else(|rejection| rejection.0, Response::status);
        entry.counters.record(status, started.elapsed());
        outcome
    }
}
