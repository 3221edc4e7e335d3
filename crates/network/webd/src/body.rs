//! The bodies that the proxy passes on. Neither is ever buffered.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};
use http_body_util::{Either, Full};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Sleep, timeout};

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
    progress: Option<watch::Sender<()>>,
}

impl RequestBody {
    /// `may_pause` is for gRPC, whose streams can be silent for any time.
    pub(crate) fn new(inner: Incoming, may_pause: bool) -> Self {
        let inner = Some(inner).filter(|it| !it.is_end_stream());
        Self { inner, may_pause, ..Self::default() }
    }

    pub(crate) fn watch(&mut self) -> Upload {
        Upload(self.progress.insert(watch::Sender::new(())).subscribe())
    }
}

/// Follows a [`RequestBody`] that a connection is sending, until the connection drops it.
pub(crate) struct Upload(watch::Receiver<()>);

impl Upload {
    fn has_ended(&self) -> bool {
        self.0.has_changed().is_err()
    }

    /// Waits for the end, or returns `false` if the upload pauses for too long.
    async fn wait(mut self) -> bool {
        while let Ok(changed) = timeout(BODY_PAUSE_MAX, self.0.changed()).await {
            if changed.is_err() {
                return true;
            }
        }
        false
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
            if let Some(progress) = &self.progress {
                progress.send_replace(());
            }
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
    lease: Option<Lease>,
    /// Only for HTTP/2, where the request may outlast its response.
    upload: Option<Upload>,
    has_ended: bool,
    pub slot: Option<RequestSlot>,
}

impl ResponseBody {
    pub(crate) fn from_task(body: Incoming, lease: Lease, upload: Option<Upload>) -> Self {
        Self { inner: Either::Left(body), lease: Some(lease), upload, has_ended: false, slot: None }
    }

    pub(crate) fn own(bytes: impl Into<Bytes>) -> Self {
        let inner = Either::Right(Full::new(bytes.into()));
        Self { inner, lease: None, upload: None, has_ended: false, slot: None }
    }

    /// hyper stops polling a body as soon as it knows that no data is left.
    fn is_complete(&self) -> bool {
        self.has_ended || self.is_end_stream() || self.size_hint().exact() == Some(0)
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        let Some(upload) = self.upload.take().filter(|_| self.is_complete()) else { return };
        let Some(mut lease) = self.lease.take() else { return };
        lease.is_complete = upload.has_ended();
        if !lease.is_complete
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(finish_upload(upload, lease, self.slot.take()));
        }
    }
}

/// Keeps a request counted, and its connection in use, while a task that has already responded
/// reads the rest of it.
async fn finish_upload(upload: Upload, mut lease: Lease, mut slot: Option<RequestSlot>) {
    if let Some(slot) = &mut slot {
        slot.record_poll(false);
    }
    lease.is_complete = upload.wait().await;
    drop(lease);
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
        self.has_ended |= match &polled {
            Poll::Ready(None) => true,
            Poll::Ready(Some(Ok(frame))) => frame.is_trailers(),
            _ => false,
        };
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
