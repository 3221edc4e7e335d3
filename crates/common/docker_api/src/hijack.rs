//! Connection hijacking, which turns an HTTP request into a raw two-way stream for attach and exec.
//!
//! A client that doesn't ask for an upgrade gets the output as the response body. If it has input
//! to send, the response has status 200, and the connection is taken over all the same.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};
use http::{HeaderValue, Request, Response, StatusCode, header};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::oneshot;

use crate::client::Transport;
use crate::response::Body;

/// Marks a response whose handler takes the connection over without an upgrade. hyper can't do
/// that, so the server takes the connection from it and sends it here.
#[derive(Clone)]
pub(crate) struct Takeover(Arc<Mutex<Option<StreamSender>>>);

type StreamSender = oneshot::Sender<Box<dyn Transport>>;

impl Takeover {
    pub(crate) fn hand_over(&self, stream: Box<dyn Transport>) {
        if let Some(handler) = self.0.lock().take() {
            let _ = handler.send(stream);
        }
    }
}

/// A connection that will be taken over, once the answer has been sent.
#[derive(Debug)]
pub struct Hijack {
    /// `None` if the client didn't ask for an upgrade.
    upgrade: Option<hyper::upgrade::OnUpgrade>,
    /// docker-py, and Ansible's copy of it, read the response headers through a buffer and then
    /// switch to the raw socket, losing any output that has already arrived.
    loses_early_output: bool,
}

/// The connection itself.
pub type HijackedStream = TokioIo<Upgraded>;

impl Hijack {
    pub(crate) fn from_request(request: &mut Request<Body>, has_input: bool) -> Option<Self> {
        let upgrades = request.headers().contains_key(header::UPGRADE);
        let agent = request.headers().get(header::USER_AGENT).and_then(|agent| agent.to_str().ok());
        let loses_early_output =
            agent.is_some_and(|agent| agent.contains("python") || agent.contains("ansible"));
        let can_take_over = has_input && request.version() < http::Version::HTTP_2;
        (upgrades || can_take_over).then(|| Self {
            upgrade: upgrades.then(|| hyper::upgrade::on(request)),
            loses_early_output,
        })
    }

    /// Returns the response that accepts the takeover, and a future that yields `None` if the
    /// client is gone.
    pub fn accept(
        self,
        kind: &'static str,
    ) -> (Response<Body>, impl Future<Output = Option<Box<dyn Transport>>> + Send) {
        let mut response = Response::new(Body::default());
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
        let stream: BoxFuture<'static, io::Result<Box<dyn Transport>>> = match self.upgrade {
            Some(upgrade) => {
                *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
                let headers = response.headers_mut();
                headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
                headers.insert(header::UPGRADE, HeaderValue::from_static("tcp"));
                let boxed = |stream| Box::new(TokioIo::new(stream)) as Box<dyn Transport>;
                upgrade.map_ok(boxed).map_err(io::Error::other).boxed()
            }
            None => {
                let (sender, receiver) = oneshot::channel();
                response.extensions_mut().insert(Takeover(Arc::new(Mutex::new(Some(sender)))));
                let head = Bytes::from(format!("HTTP/1.1 200 OK\r\nContent-Type: {kind}\r\n\r\n"));
                Box::pin(async move {
                    let mut stream = receiver.await.map_err(io::Error::other)?;
                    stream.write_all(&head).await?;
                    stream.flush().await?;
                    Ok(stream)
                })
            }
        };
        let taken = async move {
            let stream = stream.await.ok()?;
            if self.loses_early_output {
                tokio::time::sleep(HEAD_START).await;
            }
            Some(stream)
        };
        (response, taken)
    }
}

/// Time for such a client to read the headers. With dockerd, it has as long as runc takes to start.
const HEAD_START: Duration = Duration::from_millis(100);
