//! A client's connection as the server reads it. It replays bytes that were read ahead, and lets
//! the client close its sending side after the request, as `nc` and `socat` do.
//!
//! hyper takes the end of input for a client that has left, and cancels the request. That is how
//! builds and streams end, so it can't be turned off. Instead, the end of input is withheld while a
//! response is due and the client may still be reading.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use http_body_util::BodyExt;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

use crate::response::Body;

/// Over TCP, a client that has left looks the same, so its request is cancelled this much later.
const GRACE: Duration = Duration::from_secs(10);
const POLL_PERIOD: Duration = Duration::from_millis(20);

/// A response is due for as long as a second clone of this is alive.
#[derive(Clone, Debug, Default)]
pub(crate) struct PendingResponse(Arc<()>);

impl PendingResponse {
    /// Returns a body that keeps the response pending until it is dropped.
    pub(crate) fn until_sent(self, body: Body) -> Body {
        let holding = move |error| {
            let _pending = &self;
            error
        };
        // Unlike `map_frame`, this keeps the body's length known.
        body.map_err(holding).boxed_unsync()
    }
}

pub(crate) struct ClientStream<S> {
    /// Bytes that were already read from `stream`.
    head: Bytes,
    stream: S,
    pending: std::sync::Weak<()>,
    /// When the input ended, and the time until the next check.
    ended: Option<(Instant, Pin<Box<Sleep>>)>,
}

impl<S> ClientStream<S> {
    /// Returns the stream, and the value that each request clones until its response is sent.
    pub(crate) fn new(head: Bytes, stream: S) -> (Self, PendingResponse) {
        let pending = PendingResponse::default();
        (Self { head, stream, pending: Arc::downgrade(&pending.0), ended: None }, pending)
    }

    /// Puts bytes back, so that they are read next.
    pub(crate) fn unread(self, bytes: &[u8]) -> Self {
        Self { head: [bytes, &self.head].concat().into(), ..self }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for ClientStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { head, stream, pending, ended } = &mut *self;
        let room = buffer.remaining();
        if !head.is_empty() {
            let count = head.len().min(room);
            buffer.put_slice(&head[..count]);
            head.advance(count);
            return Poll::Ready(Ok(()));
        }
        ready!(Pin::new(&mut *stream).poll_read(cx, buffer))?;
        if room == 0 || buffer.remaining() < room {
            return Poll::Ready(Ok(()));
        }
        loop {
            let is_due = pending.strong_count() > 1;
            let is_late = ended.as_ref().is_some_and(|(at, _)| at.elapsed() >= GRACE);
            // On a Unix socket, even an empty write fails once the client has left.
            if !is_due
                || is_late
                || matches!(Pin::new(&mut *stream).poll_write(cx, &[]), Poll::Ready(Err(_)))
            {
                return Poll::Ready(Ok(()));
            }
            let (_, pause) =
                ended.get_or_insert_with(|| (Instant::now(), Box::pin(sleep(POLL_PERIOD))));
            ready!(pause.as_mut().poll(cx));
            pause.as_mut().reset(Instant::now() + POLL_PERIOD);
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ClientStream<S> {
    streams::forward_async_write!(stream);
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::UnixStream;
    use tokio::time::timeout;

    use super::*;

    const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n";

    #[tokio::test]
    async fn a_client_that_has_closed_its_sending_side_gets_a_slow_response() {
        let (mut client, server) = UnixStream::pair().unwrap();
        tokio::spawn(crate::serve(server, |_| async {
            sleep(POLL_PERIOD * 3).await;
            crate::json(&"late")
        }));
        client.write_all(REQUEST).await.unwrap();
        client.shutdown().await.unwrap();
        let mut response = String::new();
        timeout(GRACE / 2, client.read_to_string(&mut response)).await.unwrap().unwrap();
        assert!(response.contains("content-length") && response.contains("late"), "{response}");
    }

    #[tokio::test]
    async fn the_request_of_a_client_that_has_left_is_cancelled() {
        let (mut client, server) = UnixStream::pair().unwrap();
        client.write_all(REQUEST).await.unwrap();
        drop(client);
        let served = crate::serve(server, |_| std::future::pending());
        assert!(timeout(GRACE / 2, served).await.is_ok());
    }
}
