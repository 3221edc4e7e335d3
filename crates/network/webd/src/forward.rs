//! Sends a request to a task, tries another one where that is safe, and passes on the response.

use std::sync::Arc;

use http::request::Parts;
use http::uri::{PathAndQuery, Scheme};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri, Version, header};
use hyper::body::Body as _;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use types::request_log::Severity;

use crate::Proxy;
use crate::backend::{Backend, Dial, Lease, Reuse, SendError, Service, TaskBody};
use crate::body::{RequestBody, ResponseBody, StartedResponse};
use crate::h2c::RequestFacts;
use crate::log_record::LogRecord;
use crate::meter::MeteredRequest;
use crate::middleware::limiter::InFlight;
use crate::request::{Rejection, remove_hop_by_hop};
use crate::waking::HeldRequest;

/// The number of tasks that one request may fail on.
const TASKS_TRIED_MAX: usize = 3;
const BAD_GATEWAY: Rejection = (StatusCode::BAD_GATEWAY, "the service did not respond");
const NO_TASK: Rejection = (StatusCode::SERVICE_UNAVAILABLE, "the service has no running task");
const UNWANTED_UPGRADE: Rejection =
    (StatusCode::BAD_GATEWAY, "the service switched protocols without being asked");

pub(crate) struct Forwarding<'a> {
    pub service: &'a Service,
    pub dial: Dial,
    /// The name and the attributes of the cookie that keeps a browser on one task.
    pub sticky: Option<(&'a str, String)>,
    /// The protocol that the client wants to switch to, and its connection once it has.
    pub upgrade: Option<(HeaderValue, OnUpgrade)>,
    pub metered: Option<MeteredRequest>,
    pub in_flight: Vec<InFlight>,
    pub hides_host: bool,
}

impl<'a> Forwarding<'a> {
    /// Counts the request, which wakes the service if it is asleep.
    pub(crate) fn new(proxy: &Proxy, service: &'a Service, dial: Dial) -> Self {
        let metered = service.begin_request();
        if metered.as_ref().is_some_and(|it| it.was_idle) && service.waking.is_enabled() {
            proxy.use_changes.send_replace(());
        }
        Self {
            service,
            dial,
            sticky: None,
            upgrade: None,
            metered,
            in_flight: Vec::new(),
            hides_host: false,
        }
    }

    pub(crate) async fn send(
        mut self,
        mut head: Parts,
        body: RequestBody,
        record: &mut LogRecord,
    ) -> Result<Response<ResponseBody>, Rejection> {
        let is_head = head.method == Method::HEAD;
        let facts = RequestFacts { is_head, is_http2: head.version == Version::HTTP_2 };
        self.address(&mut head)?;
        if !self.dial.is_h2c {
            set_framing(&mut head, &body);
        }
        let cookies = self.sticky.as_ref().and_then(|_| head.headers.get(header::COOKIE).cloned());
        let preferred = self.preferred_tasks(cookies.as_ref());
        let (response, mut lease, backend) = self.exchange(head, body, &preferred, record).await?;
        let started = (!response.status().is_server_error()).then(|| StartedResponse {
            status: response.status(),
            failures: Arc::clone(&self.service.failures),
            success: self.metered.as_ref().and_then(|it| it.success_of(&backend.task)),
        });
        lease.keep_in_progress(self.metered.take(), std::mem::take(&mut self.in_flight));
        let (mut head, body) = response.into_parts();
        let protocol = head.headers.get(header::UPGRADE).cloned();
        // The encoding overrides the length (RFC 9112, 6.3).
        if head.headers.contains_key(header::TRANSFER_ENCODING) {
            head.headers.remove(header::CONTENT_LENGTH);
        }
        remove_hop_by_hop(&mut head.headers);
        head.version = Version::HTTP_11;
        if let Some((name, attributes)) = &self.sticky
            && !preferred.contains(&backend.task.as_str())
            && let Ok(cookie) =
                HeaderValue::try_from(format!("{name}={}; {attributes}", backend.task).into_bytes())
        {
            head.headers.append(header::SET_COOKIE, cookie);
        }
        if head.status != StatusCode::SWITCHING_PROTOCOLS {
            let mut body = match body {
                TaskBody::Http1(body) => ResponseBody::http1(body, lease),
                TaskBody::H2c(call) => ResponseBody::h2c(call.start(facts, &head, lease)),
            };
            body.started = started;
            return Ok(Response::from_parts(head, body));
        }
        let (wanted, client) = self.upgrade.take().ok_or(UNWANTED_UPGRADE)?;
        let task = head.extensions.remove::<OnUpgrade>().ok_or(BAD_GATEWAY)?;
        set_upgrade(&mut head.headers, protocol.unwrap_or(wanted));
        tokio::spawn(tunnel(client, task, lease));
        Ok(Response::from_parts(head, ResponseBody::own("")))
    }

    /// Gives the request the form that the task's protocol needs.
    fn address(&self, head: &mut Parts) -> Result<(), Rejection> {
        let invalid = (StatusCode::BAD_REQUEST, "the URL is invalid");
        let path = head.uri.path_and_query().cloned().unwrap_or(PathAndQuery::from_static("/"));
        head.extensions.clear();
        if self.dial.is_h2c {
            let host = head.headers.remove(header::HOST).ok_or(invalid)?;
            let uri = Uri::builder().scheme(Scheme::HTTP).authority(host.as_bytes());
            head.uri = uri.path_and_query(path).build().map_err(|_| invalid)?;
            head.version = Version::HTTP_2;
            // A route's own rules may have added headers that HTTP/2 forbids.
            let te = head.headers.remove(header::TE).filter(|value| value == "trailers");
            remove_hop_by_hop(&mut head.headers);
            head.headers.extend(te.map(|value| (header::TE, value)));
            return Ok(());
        }
        head.uri = path.into();
        head.version = Version::HTTP_11;
        if let Some((protocol, _)) = &self.upgrade {
            set_upgrade(&mut head.headers, protocol.clone());
        }
        Ok(())
    }

    fn hide_host(&self, request: &mut Request<RequestBody>, backend: &Backend) -> Option<()> {
        let host = backend.socket_address(self.dial.port)?.to_string();
        if self.dial.is_h2c {
            let url = format!("http://{host}{}", request.uri().path_and_query()?);
            *request.uri_mut() = url.parse().ok()?;
        } else {
            request.headers_mut().insert(header::HOST, host.parse().ok()?);
        }
        Some(())
    }

    fn preferred_tasks<'c>(&self, cookies: Option<&'c HeaderValue>) -> Vec<&'c str> {
        let Some(((name, _), cookies)) = self.sticky.as_ref().zip(cookies) else {
            return Vec::new();
        };
        let all = std::str::from_utf8(cookies.as_bytes()).unwrap_or_default().split(';');
        let pairs = all.filter_map(|cookie| cookie.trim().split_once('='));
        pairs.filter(|pair| pair.0 == *name).map(|pair| pair.1).take(8).collect()
    }

    fn count_attempt(&self, backend: &Backend, is_error: bool) {
        if let Some(request) = &self.metered {
            request.count_attempt(&backend.task, is_error);
        }
    }

    async fn connect(
        &self,
        backend: &Arc<Backend>,
        reuse: Reuse,
        record: &mut LogRecord,
    ) -> Option<Lease> {
        record.start_attempt(&backend.task);
        let leased = backend.lease(self.dial, reuse).await;
        if let Err(error) = &leased {
            let reason = format!("cannot connect to the task on port {}: {error}", self.dial.port);
            record.fail(Severity::ServerError, reason);
        }
        leased.ok()
    }

    /// Sends the request to one task, and counts the result.
    async fn attempt(
        &self,
        lease: &mut Lease,
        backend: &Backend,
        request: Request<RequestBody>,
        is_repeatable: bool,
        record: &mut LogRecord,
    ) -> Result<Result<Response<TaskBody>, SendError>, Rejection> {
        let sender = lease.sender.as_mut().ok_or(BAD_GATEWAY)?;
        let awaited = self.metered.as_ref().map(|it| it.await_response(&backend.task));
        let sent = sender.send(request).await;
        lease.responded = Some(std::time::Instant::now());
        if let Some(awaited) = awaited {
            awaited.end();
        }

        self.record_failure(sent.as_ref().err(), record);
        match &sent {
            Ok(response) => self.count_attempt(backend, response.status().is_server_error()),
            Err(SendError::Client) => {}
            Err(SendError::Task(_)) if !is_repeatable => self.count_attempt(backend, true),
            Err(_) if lease.is_reused => {}
            Err(_) => self.count_attempt(backend, true),
        }
        Ok(sent)
    }

    fn record_failure(&self, error: Option<&SendError>, record: &mut LogRecord) {
        let cause = match error {
            Some(SendError::Task(cause)) => cause.as_str(),
            Some(SendError::Unsent(_)) => "it refused the request, or closed the connection",
            Some(SendError::Client) | None => return,
        };
        let reason = format!("the task failed on port {}: {cause}", self.dial.port);
        record.fail(Severity::ServerError, reason);
    }

    /// A request is repeated if the task hasn't processed it, or if it only reads and has no body.
    async fn exchange(
        &self,
        head: Parts,
        body: RequestBody,
        preferred: &[&str],
        record: &mut LogRecord,
    ) -> Result<(Response<TaskBody>, Lease, Arc<Backend>), Rejection> {
        let only_reads = [Method::GET, Method::HEAD, Method::OPTIONS].contains(&head.method);
        let copy = (only_reads && body.is_end_stream()).then(|| head.clone());
        let mut request = Request::from_parts(head, body);
        let mut failed: Vec<Arc<Backend>> = Vec::new();
        let mut reuse = if copy.is_some() { Reuse::Any } else { Reuse::Recent };
        let mut held: Option<HeldRequest<'_>> = None;
        let mut is_unreachable = false;

        loop {
            let may_try = failed.len() < TASKS_TRIED_MAX;
            let next = may_try.then(|| self.service.choose(preferred, &failed)).flatten();
            let Some(backend) = next else {
                // The held requests connect all at once, which may overflow the task's backlog.
                let is_waking = held.is_some() && is_unreachable
                    || failed.iter().all(|it| it.is_starting_or_retired());
                if !is_waking || !self.service.waking.is_enabled() {
                    break;
                }
                let mut place = held.take().map_or_else(|| self.service.waking.hold(), Ok)?;
                Box::pin(place.wait()).await?;
                held = Some(place);
                failed.clear();
                continue;
            };

            let leased = self.connect(&backend, reuse, record).await;
            is_unreachable = leased.is_none();
            let Some(mut lease) = leased else {
                if held.is_none() {
                    self.count_attempt(&backend, true);
                }
                failed.push(backend);
                continue;
            };

            if self.hides_host {
                self.hide_host(&mut request, &backend).ok_or(BAD_GATEWAY)?;
            }
            let sent = self.attempt(&mut lease, &backend, request, copy.is_some(), record).await?;
            request = match sent {
                Ok(response) => return Ok((response, lease, backend)),
                Err(SendError::Unsent(request)) => *request,
                Err(SendError::Client) if copy.is_none() => {
                    return Err((StatusCode::BAD_REQUEST, "the request's body is incomplete"));
                }
                Err(SendError::Client | SendError::Task(_)) => {
                    Request::from_parts(copy.clone().ok_or(BAD_GATEWAY)?, RequestBody::default())
                }
            };
            // A kept connection may have been closed just now, which says nothing about the task.
            failed.extend((!lease.is_reused).then_some(backend));
            reuse = Reuse::Never;
        }
        Err(if failed.is_empty() { NO_TASK } else { BAD_GATEWAY })
    }
}

/// hyper would drop the body of a `GET` whose length is unknown, and send an empty `POST` without
/// the length that many servers require.
fn set_framing(head: &mut Parts, body: &RequestBody) {
    if body.is_end_stream() {
        if [Method::POST, Method::PUT, Method::PATCH].contains(&head.method) {
            head.headers.insert(header::CONTENT_LENGTH, HeaderValue::from_static("0"));
        }
    } else if body.size_hint().exact().is_none() {
        head.headers.insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }
}

fn set_upgrade(headers: &mut HeaderMap, protocol: HeaderValue) {
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, protocol);
}

async fn tunnel(client: OnUpgrade, task: OnUpgrade, _lease: Lease) {
    if let Ok((client, task)) = tokio::try_join!(client, task) {
        // Either side may end it in any way.
        let _ =
            tokio::io::copy_bidirectional(&mut TokioIo::new(client), &mut TokioIo::new(task)).await;
    }
}
