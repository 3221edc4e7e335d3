//! HTTP/2 connections to tasks.
//!
//! A connection carries one request at a time. A task's flow-control window covers a whole
//! connection, so a request whose body the task isn't reading would stall all others on it.
//!
//! This uses h2 directly. hyper's client doesn't tell when a body has been sent, can't cancel one
//! that is blocked, and doesn't return a request that the task has refused.

mod download;
mod upload;

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use h2::client::{Builder, SendRequest};
use h2::{Reason, RecvStream};
use http::response::Parts;
use http::{Request, Response};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::oneshot;
use tokio::time::timeout;

use self::download::Relay;
pub(crate) use self::download::{Download, RequestFacts};
use self::upload::{Progress, Upload};
use crate::backend::{Lease, SendError, Sender};
use crate::body::{BODY_PAUSE_MAX, RequestBody};
use crate::connection::HEAD_BYTES_MAX;

/// How much of a response a task may send ahead of the client.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;
const CONNECTION_WINDOW_BYTES: u32 = 2 * STREAM_WINDOW_BYTES;
/// h2 charges up to 256 bytes for each small frame until it is read. This allows for a burst that
/// fills the window with empty gRPC messages, which take five bytes each.
const FRAME_BUDGET_BYTES: usize = STREAM_WINDOW_BYTES as usize / 5 * 256;
/// How long a dropped connection has to send what it has queued.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Uploads of this size in all leave most of a task's window free, even if they stay unread.
const LATE_BYTES_MAX: usize = 16 << 10;

pub(crate) struct Connection {
    sender: SendRequest<Bytes>,
    /// The size of the uploads that have outlasted their responses.
    late_bytes: usize,
    _in_use: oneshot::Sender<()>,
}

impl Connection {
    pub(crate) async fn open<S>(stream: S) -> io::Result<Self>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let (opened, sender) = oneshot::channel();
        let (in_use, dropped) = oneshot::channel();
        let overdue = async move {
            // Nothing is ever sent, so this returns when the sender is dropped.
            let _ = dropped.await;
            tokio::time::sleep(CLOSE_TIMEOUT).await;
        };
        tokio::spawn(async move {
            tokio::select! {
                biased;
                _ = drive(stream, opened) => {}
                () = overdue => {}
            }
        });
        let sender = sender.await.map_err(|_| io::ErrorKind::ConnectionAborted)?;
        Ok(Self { sender, late_bytes: 0, _in_use: in_use })
    }

    /// Returns `false` once the task has closed the connection, or has announced that it will.
    pub(crate) fn is_open(&self) -> bool {
        let state = self.sender.clone().poll_ready(&mut Context::from_waker(Waker::noop()));
        matches!(state, Poll::Ready(Ok(())))
    }

    /// Sends a request until the head of its response arrives.
    pub(crate) async fn send(
        &mut self,
        request: Request<RequestBody>,
    ) -> Result<Response<Call>, SendError> {
        let (head, body) = request.into_parts();
        let is_empty = hyper::body::Body::is_end_stream(&body);
        let opened = async {
            poll_fn(|cx| self.sender.poll_ready(cx)).await?;
            self.sender.send_request(Request::from_parts(head.clone(), ()), is_empty)
        };
        let unsent = |head, body| SendError::Unsent(Box::new(Request::from_parts(head, body)));
        let Ok((mut response, stream)) = opened.await else { return Err(unsent(head, body)) };
        let mut upload = Upload::new(body, stream, is_empty);
        let responded = poll_fn(|cx| {
            upload.advance(cx);
            Pin::new(&mut response).poll(cx)
        });
        match responded.await {
            Ok(response) => {
                upload.discard_copy();
                Ok(response.map(|response| Call { upload, response }))
            }
            Err(_) if upload.progress() == Progress::ClientFailed => Err(SendError::Client),
            Err(error) if is_refusal(&error) => {
                let failed = SendError::Task(error.to_string());
                Err(upload.rewind().map_or(failed, |body| unsent(head, body)))
            }
            Err(error) => Err(SendError::Task(error.to_string())),
        }
    }
}

/// Runs a connection until both sides have closed it.
async fn drive<S>(mut stream: S, opened: oneshot::Sender<SendRequest<Bytes>>) -> Option<()>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let handshake = Builder::new()
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .data_frame_budget(FRAME_BUDGET_BYTES)
        .max_header_list_size(HEAD_BYTES_MAX as u32)
        .max_send_buffer_size(HEAD_BYTES_MAX)
        .enable_push(false)
        .handshake(&mut stream);
    let (sender, connection) = handshake.await.ok()?;
    opened.send(sender).ok()?;
    connection.await.ok()?;
    // A closed socket would answer the task's next window update with a reset, and discard the end
    // of an upload that the kernel has yet to transmit.
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.ok().map(drop)
}

/// The two ways in which a server guarantees that it hasn't processed a request (RFC 9113, 8.7).
fn is_refusal(error: &h2::Error) -> bool {
    let expected = if error.is_go_away() { Reason::NO_ERROR } else { Reason::REFUSED_STREAM };
    error.is_remote() && error.reason() == Some(expected)
}

/// A request whose response has started. Both may continue, and either may end first.
pub(crate) struct Call {
    upload: Upload,
    response: RecvStream,
}

impl Call {
    /// Continues the call in the background. Dropping the result before its end cancels the call.
    pub(crate) fn start(self, request: RequestFacts, head: &Parts, lease: Lease) -> Download {
        let (relay, download) = download::channel(request, head, self.response.is_end_stream());
        tokio::spawn(self.run(relay, lease));
        download
    }

    async fn run(self, mut relay: Relay, mut lease: Lease) {
        let Self { mut upload, mut response } = self;
        let is_complete = {
            let mut received = pin!(relay.receive(&mut response));
            let both = poll_fn(|cx| {
                upload.advance(cx);
                received.as_mut().poll(cx)
            });
            both.await
        };
        let is_late = upload.progress() != Progress::Sent;
        let finish_upload = async move {
            // Dropping a response before its end would discard what the upload still has queued.
            let has_ended = is_complete
                && upload.finish().await
                && timeout(BODY_PAUSE_MAX, download::ends(&mut response)).await == Ok(true);
            if let Some(Sender::Http2(connection)) = &mut lease.sender {
                // What a task leaves unread takes up the window that the next request would need.
                connection.late_bytes += if is_late { upload.sent() } else { 0 };
                lease.is_reusable = has_ended && connection.late_bytes <= LATE_BYTES_MAX;
            }
            drop((upload, response, lease));
        };
        tokio::join!(biased; finish_upload, relay.flush());
    }
}
