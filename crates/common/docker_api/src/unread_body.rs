//! Drains what a handler left unread of a request body, so that a client that is still sending gets
//! the response instead of a broken pipe.
//!
//! Draining is bounded in time, both before and after the response.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, header};
use http_body_util::BodyExt;
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::response::Body;

/// Go's servers, including Docker's, read this much before they respond.
const DRAIN_BEFORE_RESPONSE_BYTES: usize = 256 * 1024;
const DRAIN_BEFORE_RESPONSE: Duration = Duration::from_secs(1);
/// A longer body is drained while the response is sent. After this long the connection is closed.
const DRAIN_AFTER_RESPONSE: Duration = Duration::from_secs(30);

/// Receives a body that was dropped before its end.
#[derive(Clone, Debug, Default)]
pub(crate) struct UnreadBody(Arc<Mutex<Option<Incoming>>>);

impl UnreadBody {
    /// Wraps the request's body so that it comes back here when dropped.
    pub(crate) fn lend(&self, request: Request<Incoming>) -> Request<Body> {
        // A client that waits for `100 Continue` has not started sending.
        let waits = request.headers().contains_key(header::EXPECT);
        let back = (!waits).then(|| self.clone());
        request.map(|body| LentBody { body: Some(body), back }.map_err(Into::into).boxed_unsync())
    }

    /// Reads what is left, once there is a response.
    pub(crate) async fn drain(&self) {
        let left = self.0.lock().take();
        let Some(mut body) = left else { return };
        let mut count = 0;
        let started = async {
            while count < DRAIN_BEFORE_RESPONSE_BYTES {
                let Some(Ok(frame)) = body.frame().await else { return true };
                count += frame.data_ref().map_or(0, Bytes::len);
            }
            false
        };
        if !timeout(DRAIN_BEFORE_RESPONSE, started).await.unwrap_or(false) {
            tokio::spawn(timeout(DRAIN_AFTER_RESPONSE, async move {
                while let Some(Ok(_)) = body.frame().await {}
            }));
        }
    }
}

/// A body that is handed back for draining when it is dropped.
struct LentBody {
    body: Option<Incoming>,
    back: Option<UnreadBody>,
}

impl HttpBody for LentBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        match &mut self.body {
            Some(body) => Pin::new(body).poll_frame(cx),
            None => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map(HttpBody::size_hint).unwrap_or_default()
    }
}

impl Drop for LentBody {
    fn drop(&mut self) {
        let left = self.body.take().filter(|body| !body.is_end_stream());
        if let (Some(body), Some(back)) = (left, &self.back) {
            *back.0.lock() = Some(body);
        }
    }
}
