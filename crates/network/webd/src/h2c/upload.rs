//! Sends a request's body to a task as fast as the task's window allows.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use h2::{Reason, SendStream};
use hyper::body::Body as _;
use tokio::time::timeout;

use crate::body::{BODY_PAUSE_MAX, RequestBody};

/// The most that is kept of a body, to send it again if the task refuses the request.
const COPY_BYTES_MAX: usize = 64 << 10;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    Sending,
    Sent,
    /// The task has reset the stream or closed the connection.
    TaskStopped,
    ClientFailed,
}

pub(super) struct Upload {
    body: RequestBody,
    stream: SendStream<Bytes>,
    progress: Progress,
    /// What has been read from the client and is waiting for the window.
    waiting: Bytes,
    sent: usize,
    /// All that has been read from the client, unless that is too much.
    copy: Option<BytesMut>,
}

impl Upload {
    pub(super) fn new(body: RequestBody, stream: SendStream<Bytes>, is_empty: bool) -> Self {
        let progress = if is_empty { Progress::Sent } else { Progress::Sending };
        Self { body, stream, progress, waiting: Bytes::new(), sent: 0, copy: Some(BytesMut::new()) }
    }

    pub(super) fn progress(&self) -> Progress {
        self.progress
    }

    pub(super) fn sent(&self) -> usize {
        self.sent
    }

    pub(super) fn discard_copy(&mut self) {
        self.copy = None;
    }

    /// Returns the body as it was before any of it was read, if a copy has been kept.
    pub(super) fn rewind(mut self) -> Option<RequestBody> {
        self.body.put_back(self.copy?.freeze());
        Some(self.body)
    }

    /// Sends what can be sent now, and arranges a wake-up for the rest.
    pub(super) fn advance(&mut self, cx: &mut Context<'_>) {
        while self.progress == Progress::Sending && self.poll_step(cx).is_ready() {}
    }

    /// Waits for the end, or returns `false` if the upload pauses for too long.
    pub(super) async fn finish(&mut self) -> bool {
        while self.progress == Progress::Sending {
            if timeout(BODY_PAUSE_MAX, poll_fn(|cx| self.poll_step(cx))).await.is_err() {
                return false;
            }
        }
        true
    }

    fn poll_step(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.progress = if self.stream.poll_reset(cx).is_ready() {
            Progress::TaskStopped
        } else if self.waiting.is_empty() {
            ready!(self.poll_client(cx)).unwrap_or(Progress::TaskStopped)
        } else {
            ready!(self.poll_task(cx)).unwrap_or(Progress::TaskStopped)
        };
        Poll::Ready(())
    }

    fn poll_client(&mut self, cx: &mut Context<'_>) -> Poll<Result<Progress, h2::Error>> {
        let frame = match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
            Some(Ok(frame)) => frame,
            Some(Err(_)) => {
                self.stream.send_reset(Reason::CANCEL);
                return Poll::Ready(Ok(Progress::ClientFailed));
            }
            None => {
                self.stream.send_data(Bytes::new(), true)?;
                return Poll::Ready(Ok(Progress::Sent));
            }
        };
        match frame.into_data() {
            Ok(data) => {
                self.copy.take_if(|copy| copy.len() + data.len() > COPY_BYTES_MAX);
                if let Some(copy) = &mut self.copy {
                    copy.extend_from_slice(&data);
                }
                self.waiting = data;
                Poll::Ready(Ok(Progress::Sending))
            }
            Err(trailers) => {
                self.discard_copy();
                self.stream.send_trailers(trailers.into_trailers().unwrap_or_default())?;
                Poll::Ready(Ok(Progress::Sent))
            }
        }
    }

    /// Never queues more than the window allows, so data that counts as sent can't be blocked.
    fn poll_task(&mut self, cx: &mut Context<'_>) -> Poll<Result<Progress, h2::Error>> {
        self.stream.reserve_capacity(self.waiting.len());
        while self.stream.capacity() == 0 {
            if ready!(self.stream.poll_capacity(cx)).transpose()?.is_none() {
                return Poll::Ready(Ok(Progress::TaskStopped));
            }
        }
        let chunk = self.waiting.split_to(self.stream.capacity().min(self.waiting.len()));
        let is_last = self.waiting.is_empty() && self.body.is_end_stream();
        self.sent += chunk.len();
        self.stream.send_data(chunk, is_last)?;
        Poll::Ready(Ok(if is_last { Progress::Sent } else { Progress::Sending }))
    }
}
