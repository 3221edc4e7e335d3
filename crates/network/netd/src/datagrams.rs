//! Receives and sends many DNS datagrams per system call.
//!
//! All containers share one set of buffers, so nothing is allocated from one batch to the next.

use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::RawFd;

use nix::sys::socket::{MsgFlags, MultiHeaders, SockaddrIn, recvmmsg, sendmmsg};

/// A batch of queries from one container, and their responses.
#[derive(Debug)]
pub(crate) struct DatagramBatch {
    incoming: MultiHeaders<SockaddrIn>,
    outgoing: MultiHeaders<SockaddrIn>,
    buffers: Box<[[u8; QUERY_BYTES_MAX]]>,
    received: Vec<(usize, SockaddrIn)>,
    responses: Vec<Vec<u8>>,
    peers: Vec<Option<SockaddrIn>>,
}

/// Result of handling a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The answer is in the buffer.
    Answer,
    Nothing,
}

impl DatagramBatch {
    pub(crate) fn new() -> Self {
        Self {
            incoming: MultiHeaders::preallocate(BATCH_MAX, None),
            outgoing: MultiHeaders::preallocate(BATCH_MAX, None),
            buffers: vec![[0; QUERY_BYTES_MAX]; BATCH_MAX].into(),
            received: Vec::with_capacity(BATCH_MAX),
            responses: vec![Vec::new(); BATCH_MAX],
            peers: Vec::with_capacity(BATCH_MAX),
        }
    }

    /// Receives up to [`BATCH_MAX`] datagrams, and returns whether more may be waiting. Oversized
    /// ones are truncated.
    pub(crate) fn receive(&mut self, socket: RawFd) -> io::Result<bool> {
        self.received.clear();
        let mut slices = slices(&mut self.buffers);
        let flags = MsgFlags::MSG_DONTWAIT;
        let messages = recvmmsg(socket, &mut self.incoming, slices.iter_mut(), flags, None)?;
        for message in messages {
            // Every message has an address, as the socket is not connected.
            let Some(peer) = message.address else { continue };
            self.received.push((message.bytes, peer));
        }
        Ok(self.received.len() == BATCH_MAX)
    }

    /// Calls `each` for every query, sends all responses, and returns how many could not be sent.
    pub(crate) fn respond(
        &mut self,
        socket: RawFd,
        mut each: impl FnMut(&[u8], SockaddrIn, &mut Vec<u8>) -> Outcome,
    ) -> u64 {
        self.peers.clear();
        for ((length, peer), question) in self.received.iter().zip(&self.buffers) {
            let answer = &mut self.responses[self.peers.len()];
            if each(&question[..*length], *peer, answer) == Outcome::Answer {
                self.peers.push(Some(*peer));
            }
        }
        let mut sent = 0;
        let mut undelivered = 0;
        while sent < self.peers.len() {
            match self.send(socket, sent) {
                Ok(count @ 1..) => sent += count,
                // The error belongs to the first unsent message.
                Ok(_) | Err(_) => {
                    undelivered += 1;
                    sent += 1;
                }
            }
        }
        undelivered
    }

    fn send(&mut self, socket: RawFd, begin: usize) -> io::Result<usize> {
        let mut slices = [[IoSlice::new(&[])]; BATCH_MAX];
        for (slice, answer) in slices.iter_mut().zip(&self.responses[begin..]) {
            *slice = [IoSlice::new(answer)];
        }
        let peers = &self.peers[begin..];
        let flags = MsgFlags::MSG_DONTWAIT;
        let slices = &slices[..peers.len()];
        Ok(sendmmsg(socket, &mut self.outgoing, slices, peers, [], flags)?.count())
    }
}

fn slices(buffers: &mut [[u8; QUERY_BYTES_MAX]]) -> [[IoSliceMut<'_>; 1]; BATCH_MAX] {
    let mut buffers = buffers.iter_mut();
    std::array::from_fn(|_| {
        let buffer = buffers.next().map_or(&mut [][..], |buffer| &mut buffer[..]);
        [IoSliceMut::new(buffer)]
    })
}

/// Many times the size of a query with every option that is in use.
pub(crate) const QUERY_BYTES_MAX: usize = 4_096;
/// How many queries of one container are handled before the others get their turn.
pub(crate) const BATCH_MAX: usize = 32;
