//! Connection hijacking, which turns an HTTP request into a raw two-way stream for attach and exec.
//!
//! A client that doesn't ask for an upgrade gets the output as the response body, and can't send
//! input.

use std::time::Duration;

use http::{HeaderValue, Request, Response, StatusCode, header};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;

use crate::response::Body;

/// A connection that will be taken over, once the answer has been sent.
#[derive(Debug)]
pub struct Hijack {
    upgrade: OnUpgrade,
    /// docker-py, and Ansible's copy of it, read the response headers through a buffer and then
    /// switch to the raw socket, losing any output that has already arrived.
    loses_early_output: bool,
}

/// The connection itself.
pub type HijackedStream = TokioIo<Upgraded>;

impl Hijack {
    pub(crate) fn from_request(request: &mut Request<Body>) -> Option<Self> {
        let wants = request.headers().contains_key(header::UPGRADE);
        let agent = request.headers().get(header::USER_AGENT).and_then(|agent| agent.to_str().ok());
        let loses_early_output =
            agent.is_some_and(|agent| agent.contains("python") || agent.contains("ansible"));
        wants.then(|| Self { upgrade: hyper::upgrade::on(request), loses_early_output })
    }

    /// Returns the response that accepts the upgrade, and a future that yields `None` if the client
    /// is gone.
    pub fn accept(
        self,
        kind: &'static str,
    ) -> (Response<Body>, impl Future<Output = Option<HijackedStream>> + Send) {
        let mut response = Response::new(Body::default());
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        let headers = response.headers_mut();
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(header::UPGRADE, HeaderValue::from_static("tcp"));
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
        let taken = async move {
            let stream = self.upgrade.await.ok()?;
            if self.loses_early_output {
                tokio::time::sleep(HEAD_START).await;
            }
            Some(TokioIo::new(stream))
        };
        (response, taken)
    }
}

/// Time for such a client to read the headers. With dockerd, it has as long as runc takes to start.
const HEAD_START: Duration = Duration::from_millis(100);
