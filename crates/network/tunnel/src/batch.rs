//! Batches outgoing messages, so that many are sent with one system call.
//!
//! Messages are stored back to back, in runs of equal size to the same peer, as UDP segmentation
//! offload requires. They are sent in the order in which they were added.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use crate::counters::{Counters, DropCause};
use crate::peer::Peer;
use crate::udp::TunnelSocket;

/// Messages that are waiting to be sent.
pub(crate) struct SendBatch {
    buffer: Vec<u8>,
    used: usize,
    runs: Vec<Run>,
}

/// Messages that are sent with one system call.
struct Run {
    peer: Option<Arc<Peer>>,
    to: SocketAddr,
    begin: usize,
    end: usize,
    /// The size of each message except the last.
    size: usize,
    count: usize,
    closed: bool,
}

impl SendBatch {
    pub(crate) fn new() -> Self {
        Self { buffer: vec![0; CAPACITY], used: 0, runs: Vec::with_capacity(RUNS_MAX) }
    }

    /// Returns `true` if the batch should be sent before more is added.
    pub(crate) fn is_full(&self) -> bool {
        self.used >= FULL || self.runs.len() >= RUNS_MAX
    }

    /// Returns space for a message with `length` bytes of payload. If there is none, the batch is
    /// sent first.
    pub(crate) fn reserve(
        &mut self,
        length: usize,
        socket: &TunnelSocket,
        counters: &Counters,
    ) -> &mut [u8] {
        let needed = (length + OVERHEAD).max(MESSAGE_MIN);
        if self.used + needed > self.buffer.len() {
            self.send(socket, counters);
        }
        &mut self.buffer[self.used..]
    }

    /// Commits the data message that was written into the reserved space.
    pub(crate) fn add(&mut self, peer: &Arc<Peer>, to: SocketAddr, length: usize) {
        let begin = self.used;
        self.used += length;
        if let Some(run) = self.runs.last_mut()
            && run.accepts(peer, to, length)
        {
            run.end += length;
            run.count += 1;
            run.closed = length < run.size;
            return;
        }
        let peer = Some(Arc::clone(peer));
        let closed = false;
        let run = Run { peer, to, begin, end: self.used, size: length, count: 1, closed };
        self.runs.push(run);
    }

    /// Commits a message that has to be sent on its own.
    pub(crate) fn add_alone(&mut self, to: SocketAddr, length: usize) {
        let begin = self.used;
        self.used += length;
        let run =
            Run { peer: None, to, begin, end: self.used, size: length, count: 1, closed: true };
        self.runs.push(run);
    }

    pub(crate) fn send(&mut self, socket: &TunnelSocket, counters: &Counters) {
        for run in self.runs.drain(..) {
            run.send(&self.buffer[run.begin..run.end], socket, counters);
        }
        self.used = 0;
    }

    /// Sends everything except a last run that can still grow.
    pub(crate) fn send_complete_runs(&mut self, socket: &TunnelSocket, counters: &Counters) {
        let Some(mut last) = self.runs.pop_if(|run| run.is_open()) else {
            return self.send(socket, counters);
        };
        if self.runs.is_empty() {
            self.runs.push(last);
            return self.send(socket, counters);
        }
        self.send(socket, counters);
        self.buffer.copy_within(last.begin..last.end, 0);
        last.end -= last.begin;
        last.begin = 0;
        self.used = last.end;
        self.runs.push(last);
    }
}

impl Run {
    /// Returns `true` if another message of the same size may be added.
    fn is_open(&self) -> bool {
        !self.closed && self.count < SEGMENTS_MAX && self.end - self.begin + self.size <= BYTES_MAX
    }

    fn accepts(&self, peer: &Arc<Peer>, to: SocketAddr, length: usize) -> bool {
        !self.closed
            && self.to == to
            && length <= self.size
            && self.count < SEGMENTS_MAX
            && self.end - self.begin + length <= BYTES_MAX
            && self.peer.as_ref().is_some_and(|own| Arc::ptr_eq(own, peer))
    }

    fn send(&self, bytes: &[u8], socket: &TunnelSocket, counters: &Counters) {
        let joined =
            self.count > 1 && !self.peer.as_ref().is_some_and(|peer| peer.is_gso_disabled());
        if joined {
            let size = self.size as u16;
            match socket.send_segments(bytes, size, self.to) {
                Ok(()) => return,
                Err(error) if is_gso_error(&error) => {
                    // The path MTU has shrunk, or the kernel doesn't support segmentation.
                    if let Some(peer) = &self.peer {
                        peer.disable_gso();
                    }
                }
                Err(_) => return self.count_lost(self.count as u64, counters),
            }
        }
        let lost = bytes.chunks(self.size).filter(|item| socket.send(item, self.to).is_err());
        self.count_lost(lost.count() as u64, counters);
    }

    fn count_lost(&self, count: u64, counters: &Counters) {
        if count > 0 {
            counters.count_drops(DropCause::SendFailed, count);
            if let Some(peer) = &self.peer {
                peer.counters.count_drops(DropCause::SendFailed, count);
            }
        }
    }
}

pub(crate) fn is_gso_error(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EINVAL | libc::EMSGSIZE | libc::EIO))
}

const OVERHEAD: usize = 32;
/// The longest message that is not data, which is a handshake initiation.
const MESSAGE_MIN: usize = 148;
/// The kernel's limit for one system call.
const SEGMENTS_MAX: usize = 64;
const BYTES_MAX: usize = 65_000;
const RUNS_MAX: usize = 64;
/// Two super-packets, so that the other end has work while the next one is being encrypted.
const FULL: usize = 2 * BYTES_MAX;
const CAPACITY: usize = FULL + 2 * 65_536 + 4096;
