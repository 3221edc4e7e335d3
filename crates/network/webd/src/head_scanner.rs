//! Notices a `Content-Length` in the head of an HTTP/1 request.
//!
//! If a request also has `Transfer-Encoding`, hyper removes the length before the proxy sees it.
//! Another proxy in front of this one may have believed that length, so such a request is rejected.
//! A pipelined request isn't scanned. It is still safe: hyper closes the connection after it.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::limits::ConnectionSlot;

const NAME: &[u8] = b"content-length";

#[derive(Debug, Default)]
pub(crate) struct HeadFacts {
    /// The head has ended, so the bytes that follow aren't scanned.
    is_complete: AtomicBool,
    has_length: AtomicBool,
}

impl HeadFacts {
    pub(crate) fn has_length(&self) -> bool {
        self.has_length.load(Ordering::Relaxed)
    }

    pub(crate) fn expect_next_request(&self) {
        self.has_length.store(false, Ordering::Relaxed);
        self.is_complete.store(false, Ordering::Relaxed);
    }
}

/// A client's stream. It holds the connection's slot, since an upgraded stream outlives hyper's
/// connection.
pub(crate) struct ClientStream<S> {
    stream: S,
    facts: Arc<HeadFacts>,
    /// The length of the current line so far, and whether it differs from `NAME`.
    column: usize,
    differs: bool,
    has_started: bool,
    _slot: ConnectionSlot,
}

impl<S> ClientStream<S> {
    pub(crate) fn new(stream: S, facts: Arc<HeadFacts>, slot: ConnectionSlot) -> Self {
        Self { stream, facts, column: 0, differs: false, has_started: false, _slot: slot }
    }

    fn scan(&mut self, bytes: &[u8]) {
        for byte in bytes {
            match byte {
                b'\r' => {}
                // Empty lines before a request are allowed.
                b'\n' if self.column == 0 && !self.has_started => {}
                b'\n' if self.column == 0 => {
                    self.has_started = false;
                    return self.facts.is_complete.store(true, Ordering::Relaxed);
                }
                b'\n' => (self.column, self.differs) = (0, false),
                b':' if self.column == NAME.len() && !self.differs => {
                    self.facts.has_length.store(true, Ordering::Relaxed);
                }
                _ => {
                    self.differs |= NAME.get(self.column) != Some(&byte.to_ascii_lowercase());
                    self.column += 1;
                    self.has_started = true;
                }
            }
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ClientStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        if !self.facts.is_complete.load(Ordering::Relaxed) {
            self.scan(&buffer.filled()[before..]);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ClientStream<S> {
    streams::forward_async_write!(stream);
}
