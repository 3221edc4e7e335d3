//! Fails a connection, or a stream of chunks, that keeps its user waiting without progress.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::{Stream, StreamExt};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::progress::{Progress, StallTimer, Stalled};

/// The timeout for the HTTP/2 pings of a [`Watched`] connection. hyper can't ping without one.
pub const NO_PING_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3_600);

/// Wraps a stream that one task uses. Only waiting counts toward the limit, so the task itself may
/// pause for any time.
///
/// Progress is anything that arrives, and a write that completes after it had to wait. Other writes
/// prove nothing, because the kernel of a hung peer accepts them too.
#[derive(Debug)]
pub struct Watched<S> {
    stream: S,
    timer: StallTimer,
    is_read_waiting: bool,
    is_write_waiting: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Read,
    Write,
}

impl<S> Watched<S> {
    pub fn new(stream: S, limit: Duration) -> Self {
        let timer = StallTimer::new(Progress::default(), limit);
        Self { stream, timer, is_read_waiting: false, is_write_waiting: false }
    }

    pub fn get_ref(&self) -> &S {
        &self.stream
    }

    fn watch<T>(
        &mut self,
        direction: Direction,
        polled: Poll<T>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<T, Stalled>> {
        let was_idle = !self.is_read_waiting && !self.is_write_waiting;
        let is_waiting = match direction {
            Direction::Read => &mut self.is_read_waiting,
            Direction::Write => &mut self.is_write_waiting,
        };
        let had_to_wait = std::mem::replace(is_waiting, polled.is_pending());

        match polled {
            Poll::Ready(result) => {
                if had_to_wait || direction == Direction::Read {
                    self.timer.progress.record();
                }
                Poll::Ready(Ok(result))
            }
            Poll::Pending => {
                if was_idle {
                    self.timer.progress.record();
                }
                self.timer.poll_stalled(cx).map(Err)
            }
        }
    }

    fn watch_write<T>(
        &mut self,
        polled: Poll<io::Result<T>>,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<T>> {
        self.watch(Direction::Write, polled, cx).map(|result| result?)
    }
}

impl<S: Stream + Unpin> Stream for Watched<S> {
    type Item = Result<S::Item, Stalled>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let polled = self.stream.poll_next_unpin(cx);
        self.watch(Direction::Read, polled, cx).map(Result::transpose)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Watched<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_read(cx, buffer);
        self.watch(Direction::Read, polled, cx).map(|result| result?)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Watched<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.watch_write(polled, cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.watch_write(polled, cx)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_flush(cx);
        self.watch_write(polled, cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.watch_write(polled, cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex, split};
    use tokio::time::{Instant, sleep};

    use super::*;

    const LIMIT: Duration = Duration::from_secs(10);
    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn an_upload_keeps_a_connection_open_on_which_nothing_arrives() {
        let (near, mut far) = duplex(100);
        tokio::spawn(async move {
            for _ in 0..100 {
                sleep(SECOND).await;
                far.read_exact(&mut [0; 100]).await.unwrap();
            }
            far.write_u8(7).await.unwrap();
        });

        let (mut from, mut into) = split(Watched::new(near, LIMIT));
        let (written, reply) = tokio::join!(into.write_all(&[0; 10_000]), from.read_u8());
        written.unwrap();
        assert_eq!(reply.unwrap(), 7);
    }

    #[tokio::test(start_paused = true)]
    async fn small_writes_do_not_hide_a_hung_peer() {
        let (near, _far) = duplex(10_000);
        let (mut from, mut into) = split(Watched::new(near, LIMIT));
        let heartbeats = async {
            loop {
                into.write_u8(1).await.unwrap();
                sleep(SECOND).await;
            }
        };

        let started = Instant::now();
        let error = tokio::select! {
            biased;
            reply = from.read_u8() => reply.unwrap_err(),
            never = heartbeats => never,
        };
        assert_eq!(error.to_string(), "the transfer made no progress for 10 s");
        assert_eq!(started.elapsed(), LIMIT);
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_fails_if_the_peer_stops_reading() {
        let (near, _far) = duplex(100);
        let started = Instant::now();
        let error = Watched::new(near, LIMIT).write_all(&[0; 200]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert_eq!(started.elapsed(), LIMIT);
    }

    #[tokio::test(start_paused = true)]
    async fn the_readers_own_pauses_do_not_count() {
        let slow = futures::stream::iter(0..3).then(|_| sleep(LIMIT - SECOND));
        let mut chunks = Watched::new(slow.chain(futures::stream::pending()).boxed(), LIMIT);
        for _ in 0..3 {
            assert_eq!(chunks.next().await, Some(Ok(())));
            sleep(LIMIT * 10).await;
        }

        let started = Instant::now();
        assert!(chunks.next().await.unwrap().is_err());
        assert_eq!(started.elapsed(), LIMIT);
    }
}
