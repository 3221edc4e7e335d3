//! Carries a task's response to the client.
//!
//! Frames are read as they arrive and merged, since each one that waits in h2 costs far more memory
//! than a small message has bytes. The task's window only opens as the client takes the data.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use h2::{Reason, RecvStream};
use http::response::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use hyper::body::{Body, Frame};
use tokio::sync::{mpsc, oneshot};

use crate::body::BodyError;
use crate::connection::RequestSlot;

const CHUNK_BYTES_MAX: usize = 32 << 10;

/// A response ends with its trailers, if it has any.
type Ending = Result<Option<HeaderMap>, h2::Error>;

enum Part {
    Data(Bytes),
    End(Box<Ending>),
}

/// What a response's handling depends on in the client's request.
#[derive(Clone, Copy)]
pub(crate) struct RequestFacts {
    pub is_head: bool,
    pub is_http2: bool,
}

pub(super) fn channel(request: RequestFacts, head: &Parts, is_empty: bool) -> (Relay, Download) {
    let text = |name| head.headers.get(name).and_then(|value| value.to_str().ok());
    let length = match head.status {
        StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED => Some(0),
        _ if request.is_head => Some(0),
        _ => text(header::CONTENT_LENGTH).and_then(|length| length.parse().ok()),
    };
    let media_type = text(header::CONTENT_TYPE).and_then(|it| it.split(['+', ';']).next());
    // An HTTP/1 client might not get the trailers that report a failure.
    let is_grpc = request.is_http2 && media_type == Some("application/grpc");
    let (sender, parts) = mpsc::channel(1);
    let (slot, kept_slot) = oneshot::channel();
    let relay = Relay { sender, buffer: BytesMut::new(), length, ending: None, _slot: kept_slot };
    (relay, Download { parts, has_ended: is_empty, is_grpc, is_lost: false, slot: Some(slot) })
}

/// The task's end of a response.
pub(super) struct Relay {
    sender: mpsc::Sender<Part>,
    buffer: BytesMut,
    length: Option<u64>,
    ending: Option<Ending>,
    _slot: oneshot::Receiver<RequestSlot>,
}

impl Relay {
    /// Returns `true` once the whole response has arrived, or `false` if either side gives it up.
    pub(super) async fn receive(&mut self, response: &mut RecvStream) -> bool {
        let mut received = 0;
        loop {
            tokio::select! {
                biased;
                next = poll_fn(|cx| poll_part(response, cx)) => match next {
                    Part::Data(data) => {
                        received += data.len() as u64;
                        self.buffer.extend_from_slice(&data);
                    }
                    Part::End(ending) => return self.ending.insert(*ending).is_ok(),
                },
                Ok(permit) = self.sender.reserve(), if !self.buffer.is_empty() => {
                    let chunk = take_chunk(&mut self.buffer);
                    // A stream that has failed says so when it is read.
                    let _ = response.flow_control().release_capacity(chunk.len());
                    permit.send(Part::Data(chunk));
                }
                // An HTTP/1 connection drops a body as soon as it has sent the announced length.
                () = self.sender.closed() => return self.length == Some(received),
            }
        }
    }

    /// Passes on what is left after [`Self::receive`], unless the client leaves.
    pub(super) async fn flush(&mut self) {
        while !self.buffer.is_empty() {
            if self.sender.send(Part::Data(take_chunk(&mut self.buffer))).await.is_err() {
                return;
            }
        }
        if let Some(ending) = self.ending.take() {
            let _ = self.sender.send(Part::End(Box::new(ending))).await;
        }
    }
}

/// Waits for the end of a response whose data has all arrived, or returns `false` if it fails.
pub(super) async fn ends(response: &mut RecvStream) -> bool {
    while !response.is_end_stream() {
        match poll_fn(|cx| poll_part(response, cx)).await {
            Part::Data(data) if data.is_empty() => {}
            Part::Data(_) => return false,
            Part::End(ending) => return ending.is_ok(),
        }
    }
    true
}

fn poll_part(response: &mut RecvStream, cx: &mut Context<'_>) -> Poll<Part> {
    let ending = match ready!(response.poll_data(cx)) {
        Some(Ok(data)) => return Poll::Ready(Part::Data(data)),
        Some(Err(error)) => Err(error),
        None => ready!(response.poll_trailers(cx)),
    };
    Poll::Ready(Part::End(Box::new(ending)))
}

fn take_chunk(buffer: &mut BytesMut) -> Bytes {
    match buffer.len() > CHUNK_BYTES_MAX {
        true => buffer.split_to(CHUNK_BYTES_MAX).freeze(),
        // A stream that falls silent then keeps no memory.
        false => std::mem::take(buffer).freeze(),
    }
}

/// The status that a gRPC client gets when it loses its own connection. Clients reconnect after it,
/// but not after the `INTERNAL` that they make of a reset.
fn unavailable() -> HeaderMap {
    let fields =
        [("grpc-status", "14"), ("grpc-message", "the connection to the service was lost")];
    let field = |(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value));
    fields.into_iter().map(field).collect()
}

/// The client's end of a response.
pub(crate) struct Download {
    parts: mpsc::Receiver<Part>,
    has_ended: bool,
    is_grpc: bool,
    /// The connection to the task broke, which the client was told in the trailers.
    pub is_lost: bool,
    slot: Option<oneshot::Sender<RequestSlot>>,
}

impl Download {
    /// Keeps the request counted while a task that has already responded reads the rest of it.
    pub(crate) fn keep_until_finished(&mut self, slot: RequestSlot) {
        if let Some(sender) = self.slot.take() {
            drop(sender.send(slot));
        }
    }
}

impl Body for Download {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        let cut_off = || Some(Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()));
        Poll::Ready(match ready!(self.parts.poll_recv(cx)) {
            Some(Part::Data(data)) => Some(Ok(Frame::data(data))),
            Some(Part::End(ending)) => match *ending {
                Ok(trailers) => {
                    self.has_ended = true;
                    trailers.map(Frame::trailers).map(Ok)
                }
                Err(error) if self.is_grpc && !error.is_reset() => {
                    self.has_ended = true;
                    self.is_lost = true;
                    Some(Ok(Frame::trailers(unavailable())))
                }
                // hyper passes on the reason, and some clients would take this one for success.
                Err(error) if error.reason() == Some(Reason::NO_ERROR) => cut_off(),
                Err(error) => Some(Err(error.into())),
            },
            None => cut_off(),
        })
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended
    }
}
