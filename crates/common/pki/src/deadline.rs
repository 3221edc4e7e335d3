//! Closes connections that stay anonymous or silent after their handshake.
//!
//! Only a fixed number of connections may lack a certificate, and none for longer than a join
//! takes. A client with a certificate must send its HTTP/2 preface promptly.

use std::collections::VecDeque;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep, sleep_until};

use crate::limits::{
    ANONYMOUS_CONNECTIONS_MAX, ANONYMOUS_LIFETIME, PREFACE_BYTES, PREFACE_TIMEOUT,
};

/// Decides when a connection must be closed.
#[derive(Debug)]
pub(crate) struct ConnectionDeadline {
    begun: Instant,
    /// Bytes that are still missing in the peer's greeting.
    missing: usize,
    is_anonymous: bool,
    /// `None` when the connection may last.
    deadline: Option<Pin<Box<Sleep>>>,
    /// Resolves when newer anonymous connections need the slot.
    slot: Option<oneshot::Receiver<()>>,
}

impl ConnectionDeadline {
    pub(crate) fn new(is_anonymous: bool) -> Self {
        let started = Instant::now();
        let deadline = Some(Box::pin(sleep_until(started + PREFACE_TIMEOUT)));
        Self { begun: started, missing: PREFACE_BYTES, is_anonymous, deadline, slot: None }
    }

    pub(crate) fn hold(&mut self, place: oneshot::Receiver<()>) {
        self.slot = Some(place);
    }

    /// Counts bytes received from the peer.
    pub(crate) fn on_read(&mut self, bytes: usize) {
        if self.missing == 0 {
            return;
        }
        self.missing = self.missing.saturating_sub(bytes);
        if self.missing == 0 {
            self.finish_preface();
        }
    }

    pub(crate) fn finish_preface(&mut self) {
        self.missing = 0;
        let life = self.begun + ANONYMOUS_LIFETIME;
        self.deadline = self.is_anonymous.then(|| Box::pin(sleep_until(life)));
    }

    /// Polls for the end of the connection: ready if it is to end now, else the task is woken when
    /// it is.
    pub(crate) fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        if let Some(deadline) = &mut self.deadline
            && deadline.as_mut().poll(cx).is_ready()
        {
            return Poll::Ready(io::ErrorKind::TimedOut.into());
        }
        if let Some(place) = &mut self.slot
            && Pin::new(place).poll(cx).is_ready()
        {
            return Poll::Ready(io::ErrorKind::ConnectionAborted.into());
        }
        Poll::Pending
    }
}

/// The open connections without a certificate, oldest first.
#[derive(Debug, Default)]
pub(crate) struct AnonymousSlots {
    slots: VecDeque<oneshot::Sender<()>>,
}

impl AnonymousSlots {
    /// Takes a slot, evicting the oldest connection if none is free.
    pub(crate) fn acquire(&mut self) -> oneshot::Receiver<()> {
        if self.slots.len() >= ANONYMOUS_CONNECTIONS_MAX {
            self.slots.retain(|place| !place.is_closed());
        }
        if self.slots.len() >= ANONYMOUS_CONNECTIONS_MAX {
            self.slots.pop_front();
            tracing::debug!("too many connections without a certificate; closed the oldest");
        }
        let (held, place) = oneshot::channel();
        self.slots.push_back(held);
        place
    }
}
