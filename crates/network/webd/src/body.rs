//! The bodies that the proxy passes on. Neither is ever buffered.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};
use http_body_util::{Either, Full};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::time::Sleep;

use crate::backend::Lease;
use crate::connection::RequestSlot;

type BodyError = Box<dyn std::error::Error + Send + Sync>;

/// How long a client may pause in the middle of a body.
const BODY_PAUSE_MAX: Duration = Duration::from_secs(60);

/// A client's body. The default is an empty one.
#[derive(Default)]
pub(crate) struct RequestBody {
    inner: Option<Incoming>,
    may_pause: bool,
    deadline: Option<Pin<Box<Sleep>>>,
}

impl RequestBody {
    /// `may_pause` is for gRPC, whose streams can be silent for any time.
    pub(crate) fn new(inner: Incoming, may_pause: bool) -> Self {
        Self { inner: Some(inner).filter(|it| !it.is_end_stream()), may_pause, deadline: None }
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let Some(inner) = &mut self.inner else { return Poll::Ready(None) };
        if let Poll::Ready(frame) = Pin::new(inner).poll_frame(cx) {
            self.deadline = None;
            return Poll::Ready(frame.map(|frame| frame.map_err(Into::into)));
        }
        if self.may_pause {
            return Poll::Pending;
        }
        let start = || Box::pin(tokio::time::sleep(BODY_PAUSE_MAX));
        ready!(self.deadline.get_or_insert_with(start).as_mut().poll(cx));
        Poll::Ready(Some(Err(io::Error::from(io::ErrorKind::TimedOut).into())))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.as_ref().map_or(SizeHint::with_exact(0), Incoming::size_hint)
    }
}

/// A task's body or the proxy's own, with everything that is in use until it has been sent.
pub(crate) struct ResponseBody {
    inner: Either<Incoming, Full<Bytes>>,
    _lease: Option<Lease>,
    pub slot: Option<RequestSlot>,
}

impl ResponseBody {
    pub(crate) fn from_task(body: Incoming, lease: Lease) -> Self {
        Self { inner: Either::Left(body), _lease: Some(lease), slot: None }
    }

    pub(crate) fn own(bytes: impl Into<Bytes>) -> Self {
        Self { inner: Either::Right(Full::new(bytes.into())), _lease: None, slot: None }
    }
}

/// Returns a response of the proxy itself.
pub(crate) fn text_response(status: StatusCode, text: String) -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::own(text));
    *response.status_mut() = status;
    let plain = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, plain);
    response
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let polled = Pin::new(&mut self.inner).poll_frame(cx);
        if let Some(slot) = &mut self.slot {
            slot.record_poll(polled.is_ready());
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}
