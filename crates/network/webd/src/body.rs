//! The bodies that the proxy passes on. Both are streamed.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, Version, header};
use http_body_util::Full;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Sleep;
use types::request_log::Severity;

use crate::backend::Lease;
use crate::connection::RequestSlot;
use crate::failures::FailureTracker;
use crate::h2c::Download;
use crate::meter::CountedSuccess;
use crate::middleware::compressed_body::CompressedBody;
use crate::request::{Rejection, remove_forged};

pub(crate) type BodyError = Box<dyn std::error::Error + Send + Sync>;

/// How long a client may pause in the middle of a body.
pub(crate) const BODY_PAUSE_MAX: Duration = Duration::from_secs(60);
pub(crate) const TOO_SLOW: Rejection =
    (StatusCode::REQUEST_TIMEOUT, "the request's body is too slow");

/// A client's body. The default is an empty one.
#[derive(Default)]
pub(crate) struct RequestBody {
    /// Data that has been read once already, and comes before the rest.
    returned: Bytes,
    inner: Option<Incoming>,
    is_http2: bool,
    may_pause: bool,
    deadline: Option<Pin<Box<Sleep>>>,
    on_complete: Option<oneshot::Sender<UploadEnd>>,
    discards_trailers: bool,
    limit: Option<Box<SizeLimit>>,
}

pub(crate) enum UploadEnd {
    Complete,
    Stalled,
}

struct SizeLimit {
    bytes_max: u64,
    bytes_read: u64,
    is_exceeded: Arc<AtomicBool>,
}

impl RequestBody {
    /// `may_pause` is for gRPC, whose streams can be silent for any time.
    pub(crate) fn new(inner: Incoming, version: Version, may_pause: bool) -> Self {
        let inner = Some(inner).filter(|it| !it.is_end_stream());
        Self { inner, is_http2: version == Version::HTTP_2, may_pause, ..Self::default() }
    }

    /// Resolves once the body has been read or has stalled, or to `None` if it is dropped first.
    pub(crate) fn completion(&mut self) -> impl Future<Output = Option<UploadEnd>> + use<> {
        let (sender, receiver) = self.inner.is_some().then(oneshot::channel::<UploadEnd>).unzip();
        self.on_complete = sender;
        async move {
            match receiver {
                Some(receiver) => receiver.await.ok(),
                None => Some(UploadEnd::Complete),
            }
        }
    }

    fn report(&mut self, end: UploadEnd) {
        if let Some(sender) = self.on_complete.take() {
            let _ = sender.send(end);
        }
    }

    pub(crate) fn discard_trailers(&mut self) {
        self.discards_trailers = true;
    }

    /// Makes the body fail and set `is_exceeded`, instead of passing on more than `bytes_max`.
    pub(crate) fn set_limit(&mut self, bytes_max: u64, is_exceeded: Arc<AtomicBool>) {
        let new = SizeLimit { bytes_max, bytes_read: 0, is_exceeded };
        let limit = self.limit.get_or_insert_with(|| Box::new(new));
        limit.bytes_max = limit.bytes_max.min(bytes_max);
    }

    fn check(&mut self, mut frame: Frame<Bytes>) -> Result<Frame<Bytes>, BodyError> {
        match frame.trailers_mut() {
            Some(trailers) if self.discards_trailers => trailers.clear(),
            Some(trailers) => remove_forged(trailers, false),
            None => {}
        }

        if let Some(limit) = &mut self.limit {
            limit.bytes_read += frame.data_ref().map_or(0, Bytes::len) as u64;
            if limit.bytes_read > limit.bytes_max {
                limit.is_exceeded.store(true, Ordering::Relaxed);
                return Err(io::Error::from(io::ErrorKind::FileTooLarge).into());
            }
        }
        Ok(frame)
    }

    /// Undoes the reading of `data`.
    pub(crate) fn put_back(&mut self, data: Bytes) {
        self.returned = [data, std::mem::take(&mut self.returned)].concat().into();
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if !self.returned.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut self.returned)))));
        }
        let Some(inner) = &mut self.inner else { return Poll::Ready(None) };
        match Pin::new(&mut *inner).poll_frame(cx) {
            Poll::Ready(Some(frame)) => {
                if frame.as_ref().is_ok_and(|it| it.is_trailers() || inner.is_end_stream()) {
                    self.report(UploadEnd::Complete);
                }
                self.deadline = None;
                return Poll::Ready(Some(
                    frame.map_err(BodyError::from).and_then(|it| self.check(it)),
                ));
            }
            // hyper reports a stream that was reset without an error code like one that has ended.
            Poll::Ready(None) if !inner.is_end_stream() && self.is_http2 => {
                return Poll::Ready(Some(
                    Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
                ));
            }
            Poll::Ready(None) => {
                self.inner = None;
                self.report(UploadEnd::Complete);
                return Poll::Ready(None);
            }
            Poll::Pending => {}
        }
        if self.may_pause {
            return Poll::Pending;
        }
        let start = || Box::pin(tokio::time::sleep(BODY_PAUSE_MAX));
        ready!(self.deadline.get_or_insert_with(start).as_mut().poll(cx));
        self.report(UploadEnd::Stalled);
        Poll::Ready(Some(Err(io::Error::from(io::ErrorKind::TimedOut).into())))
    }

    fn is_end_stream(&self) -> bool {
        self.returned.is_empty() && self.inner.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        let rest = self.inner.as_ref().map_or(Some(0), |inner| inner.size_hint().exact());
        let whole = rest.map(|rest| rest + self.returned.len() as u64);
        whole.map(SizeHint::with_exact).unwrap_or_default()
    }
}

/// A task's body or the proxy's own, with everything that is in use until it has been sent.
pub(crate) struct ResponseBody {
    source: Source,
    pub slot: Option<RequestSlot>,
    pub started: Option<StartedResponse>,
}

/// A task's response that has been counted as a success, which is wrong if it breaks off.
pub(crate) struct StartedResponse {
    pub status: StatusCode,
    pub failures: Arc<Mutex<FailureTracker>>,
    pub success: Option<CountedSuccess>,
}

impl StartedResponse {
    fn count_as_failed(self) {
        self.failures.lock().record_break(self.status, std::time::Instant::now());
        if let Some(success) = self.success {
            success.turn_into_error();
        }
    }
}

enum Source {
    Http1 { body: Incoming, _lease: Lease },
    H2c(Download),
    Own(Full<Bytes>),
    Compressed(Box<CompressedBody>),
}

impl ResponseBody {
    pub(crate) fn http1(body: Incoming, lease: Lease) -> Self {
        Self { source: Source::Http1 { body, _lease: lease }, slot: None, started: None }
    }

    pub(crate) fn h2c(download: Download) -> Self {
        Self { source: Source::H2c(download), slot: None, started: None }
    }

    pub(crate) fn compressed(body: CompressedBody) -> Self {
        Self { source: Source::Compressed(Box::new(body)), slot: None, started: None }
    }

    pub(crate) fn own(bytes: impl Into<Bytes>) -> Self {
        Self { source: Source::Own(Full::new(bytes.into())), slot: None, started: None }
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        let has_ended = self.is_end_stream();
        if let Some(slot) = &mut self.slot {
            if matches!(&self.source, Source::H2c(download) if download.is_lost) {
                slot.record.fail(Severity::ServerError, "the connection to the task was lost");
            }
            if !has_ended && slot.length.is_none_or(|length| slot.record.bytes < length) {
                slot.record.fail(Severity::ClientError, "the client left during the response");
            }
        }

        if let Source::H2c(download) = &mut self.source
            && let Some(mut slot) = self.slot.take()
        {
            slot.record_poll(false);
            download.keep_until_finished(slot);
        }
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

/// Prepares the response to a HEAD request. Over HTTP/2, hyper would send its body, which clients
/// treat as a protocol error.
pub(crate) fn remove_body(response: &mut Response<ResponseBody>) {
    if response.body().is_end_stream() {
        return;
    }
    if let Some(length) = response.body().size_hint().exact() {
        response.headers_mut().entry(header::CONTENT_LENGTH).or_insert(length.into());
    }
    response.body_mut().source = Source::Own(Full::default());
}

pub(crate) fn announced_length(response: &Response<ResponseBody>) -> Option<u64> {
    match response.status() {
        StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED => Some(0),
        _ => response.headers().get(header::CONTENT_LENGTH)?.to_str().ok()?.parse().ok(),
    }
}

fn record_frame(slot: &mut RequestSlot, frame: Option<&Result<Frame<Bytes>, BodyError>>) {
    match frame.map(|frame| frame.as_ref().map(Frame::data_ref)) {
        Some(Ok(Some(data))) => slot.record.bytes += data.len() as u64,
        Some(Ok(None)) | None => slot.length = Some(slot.record.bytes),
        Some(Err(error)) => {
            let cause = error.source().map_or_else(|| error.to_string(), |it| it.to_string());
            slot.record.fail(Severity::ServerError, format!("the response broke off: {cause}"));
        }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let polled: Poll<Option<Result<Frame<Bytes>, BodyError>>> = match &mut self.source {
            Source::Http1 { body, .. } => Pin::new(body).poll_frame(cx).map_err(Into::into),
            Source::H2c(download) => Pin::new(download).poll_frame(cx),
            Source::Compressed(body) => body.poll_next(cx),
            Source::Own(body) => Pin::new(body).poll_frame(cx).map_err(Into::into),
        };
        let is_broken = matches!(polled, Poll::Ready(Some(Err(_))))
            || matches!(&self.source, Source::H2c(download) if download.is_lost);
        if let Some(started) = self.started.take_if(|_| is_broken) {
            started.count_as_failed();
        }

        if let Some(slot) = &mut self.slot {
            slot.record_poll(polled.is_ready());
            if let Poll::Ready(frame) = &polled {
                record_frame(slot, frame.as_ref());
            }
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        match &self.source {
            Source::Http1 { body, .. } => body.is_end_stream(),
            Source::H2c(download) => download.is_end_stream(),
            Source::Compressed(_) => false,
            Source::Own(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.source {
            Source::Http1 { body, .. } => body.size_hint(),
            Source::H2c(download) => download.size_hint(),
            Source::Compressed(_) => SizeHint::default(),
            Source::Own(body) => body.size_hint(),
        }
    }
}
