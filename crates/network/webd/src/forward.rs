//! Sends a request to a task, tries another one where that is safe, and passes on the response.

use std::sync::Arc;

use http::request::Parts;
use http::uri::{PathAndQuery, Scheme};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri, Version, header};
use hyper::body::{Body as _, Incoming};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;

use crate::backend::{Backend, Dial, Lease, Sender, Service};
use crate::body::{RequestBody, ResponseBody};
use crate::request::{Rejection, remove_hop_by_hop};

/// The number of tasks that one request may fail on.
const TASKS_TRIED_MAX: usize = 3;
const BAD_GATEWAY: Rejection = (StatusCode::BAD_GATEWAY, "the service did not respond");

pub(crate) struct Forwarding<'a> {
    pub service: &'a Service,
    pub dial: Dial,
    /// The name and the attributes of the cookie that keeps a browser on one task.
    pub sticky: Option<(&'a str, String)>,
    /// The protocol that the client wants to switch to, and its connection once it has.
    pub upgrade: Option<(HeaderValue, OnUpgrade)>,
}

impl Forwarding<'_> {
    pub(crate) async fn send(
        mut self,
        mut head: Parts,
        mut body: RequestBody,
    ) -> Result<Response<ResponseBody>, Rejection> {
        let upload = self.dial.is_h2c.then(|| body.watch());
        self.address(&mut head)?;
        let cookies = self.sticky.as_ref().and_then(|_| head.headers.get(header::COOKIE).cloned());
        let preferred = self.preferred_tasks(cookies.as_ref());
        let (response, lease, backend) = self.exchange(head, body, &preferred).await?;
        let (mut head, body) = response.into_parts();
        let protocol = head.headers.get(header::UPGRADE).cloned();
        remove_hop_by_hop(&mut head.headers);
        head.version = Version::HTTP_11;
        if let Some((name, attributes)) = &self.sticky
            && !preferred.contains(&backend.task.as_str())
            && let Ok(cookie) = format!("{name}={}; {attributes}", backend.task).parse()
        {
            head.headers.append(header::SET_COOKIE, cookie);
        }
        if head.status != StatusCode::SWITCHING_PROTOCOLS {
            return Ok(Response::from_parts(head, ResponseBody::from_task(body, lease, upload)));
        }
        let (wanted, client) = self.upgrade.take().ok_or(BAD_GATEWAY)?;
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
            return Ok(());
        }
        head.uri = path.into();
        head.version = Version::HTTP_11;
        if let Some((protocol, _)) = &self.upgrade {
            set_upgrade(&mut head.headers, protocol.clone());
        }
        Ok(())
    }

    fn preferred_tasks<'c>(&self, cookies: Option<&'c HeaderValue>) -> Vec<&'c str> {
        let Some(((name, _), cookies)) = self.sticky.as_ref().zip(cookies) else {
            return Vec::new();
        };
        let all = std::str::from_utf8(cookies.as_bytes()).unwrap_or_default().split(';');
        let pairs = all.filter_map(|cookie| cookie.trim().split_once('='));
        pairs.filter(|pair| pair.0 == *name).map(|pair| pair.1).take(8).collect()
    }

    /// A request is repeated if none of it was sent, or if it only reads and has no body.
    async fn exchange(
        &self,
        head: Parts,
        body: RequestBody,
        preferred: &[&str],
    ) -> Result<(Response<Incoming>, Lease, Arc<Backend>), Rejection> {
        let only_reads = [Method::GET, Method::HEAD, Method::OPTIONS].contains(&head.method);
        let copy = (only_reads && body.is_end_stream()).then(|| head.clone());
        let mut request = Request::from_parts(head, body);
        let mut failed = Vec::new();
        let mut may_reuse = true;
        while failed.len() < TASKS_TRIED_MAX {
            let Some(backend) = self.service.choose(preferred, &failed) else { break };
            let Ok(mut lease) = backend.lease(self.dial, may_reuse).await else {
                failed.push(backend);
                continue;
            };
            let result = match lease.sender.as_mut().ok_or(BAD_GATEWAY)? {
                Sender::Http1(sender) => sender.try_send_request(request).await,
                Sender::Http2(connection) => connection.sender.try_send_request(request).await,
            };
            let mut error = match result {
                Ok(response) => return Ok((response, lease, backend)),
                Err(error) => error,
            };
            let again = || Some(Request::from_parts(copy.clone()?, RequestBody::default()));
            request = match error.take_message().or_else(again) {
                Some(request) => request,
                None if error.error().is_user() => {
                    return Err((StatusCode::BAD_REQUEST, "the request's body is incomplete"));
                }
                None => return Err(BAD_GATEWAY),
            };
            // A kept connection may have been closed just now, which says nothing about the task.
            failed.extend((!lease.is_reused).then_some(backend));
            may_reuse = false;
        }
        match failed.is_empty() {
            true => Err((StatusCode::SERVICE_UNAVAILABLE, "the service has no running task")),
            false => Err(BAD_GATEWAY),
        }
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
