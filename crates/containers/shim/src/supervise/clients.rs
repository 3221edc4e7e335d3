//! Buffers the connections of a shim's clients: daemons, and readers that are attached to its
//! streams.
//!
//! Each connection has a bounded send queue. An attached connection gets only output and the exit
//! report, so a slow reader never delays a daemon's connection.

use std::io::{ErrorKind, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;

use nix::poll::PollFlags;

use super::freeze::Freeze;
use crate::proto::{AttachOptions, CHUNK_BYTES_MAX, FrameDecoder, ShimReport, ShimRequest};

pub(super) struct Client {
    stream: UnixStream,
    decoder: FrameDecoder,
    out: Vec<u8>,
    attached: Option<AttachOptions>,
    /// The bytes of output that were dropped and not reported yet.
    missed: u64,
    pub(super) freeze: Option<Freeze>,
}

impl Client {
    pub(super) fn new(stream: UnixStream, greeting: Vec<u8>) -> Self {
        let decoder = FrameDecoder::default();
        Self { stream, decoder, out: greeting, attached: None, missed: 0, freeze: None }
    }

    pub(super) fn attach(&mut self, attach: AttachOptions) {
        self.attached = Some(attach);
    }

    pub(super) fn is_attached(&self) -> bool {
        self.attached.is_some()
    }

    /// Returns `true` if the process has to wait for this client.
    pub(super) fn blocks_output(&self) -> bool {
        self.attached.is_some_and(|attach| attach.lossless) && self.out.len() >= LOSSLESS_BYTES_MAX
    }

    pub(super) fn has_pending(&self) -> bool {
        !self.out.is_empty()
    }

    /// Unless `takes_input` is set, the client's input stays in the socket.
    pub(super) fn events(&self, takes_input: bool) -> PollFlags {
        let mut events = PollFlags::empty();
        let types = self.attached.is_some_and(|attach| attach.stdin);
        events.set(PollFlags::POLLIN, takes_input || !types);
        events.set(PollFlags::POLLOUT, !self.out.is_empty());
        events
    }

    pub(super) fn send(&mut self, report: &ShimReport) {
        self.out.extend(report.encode());
    }

    /// Sends output to this client if it is attached to that stream.
    pub(super) fn send_output(&mut self, stderr: bool, bytes: &[u8]) {
        let Some(attach) = self.attached else { return };
        if !(if stderr { attach.stderr } else { attach.stdout }) {
            return;
        }
        if !attach.lossless && self.out.len() + bytes.len() > LOSSY_BYTES_MAX {
            self.missed += bytes.len() as u64;
            return;
        }
        if self.missed > 0 {
            let bytes = std::mem::take(&mut self.missed);
            self.send(&ShimReport::Lagged { bytes });
        }
        for piece in bytes.chunks(CHUNK_BYTES_MAX) {
            self.send(&ShimReport::Output { stderr, bytes: piece.to_vec() });
        }
    }

    /// Returns the client's requests, and `false` if it has disconnected or sent an invalid frame.
    /// It reads no more than the process's input buffer can take.
    pub(super) fn read(&mut self) -> (Vec<ShimRequest>, bool) {
        let mut buffer = [0; 8192];
        let mut requests = Vec::new();
        for _ in 0..READS_MAX {
            match self.stream.read(&mut buffer) {
                Ok(0) => return (requests, false),
                Ok(count) => self.decoder.push(&buffer[..count]),
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(_) => return (requests, false),
            }
            loop {
                match self.decoder.next_request() {
                    Ok(Some(request)) => requests.push(request),
                    Ok(None) => break,
                    Err(_) => return (requests, false),
                }
            }
        }
        (requests, true)
    }

    /// Returns `false` if the client has stopped reading. A disconnected client may still have
    /// requests to read.
    pub(super) fn flush(&mut self) -> bool {
        let mut written = 0;
        while written < self.out.len() {
            match self.stream.write(&self.out[written..]) {
                Ok(count) => written += count,
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(_) => written = self.out.len(),
            }
        }
        self.out.drain(..written);
        self.is_attached() || self.out.len() <= CLIENT_BYTES_MAX
    }
}

impl AsFd for Client {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

/// A daemon that lets this much pile up has stopped reading.
const CLIENT_BYTES_MAX: usize = 256 * 1024;

/// How much output is queued for a lossless reader before the process is blocked.
const LOSSLESS_BYTES_MAX: usize = 256 * 1024;
const LOSSY_BYTES_MAX: usize = 1024 * 1024;

/// How often one connection is read per iteration of the loop.
const READS_MAX: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_of_a_client_that_is_gone_are_read() {
        let (mut daemon, ours) = UnixStream::pair().unwrap();
        ours.set_nonblocking(true).unwrap();
        let mut client = Client::new(ours, b"hello".to_vec());
        daemon.write_all(&ShimRequest::Input(b"last words".to_vec()).encode()).unwrap();
        daemon.write_all(&ShimRequest::HangUp.encode()).unwrap();
        drop(daemon);
        assert!(client.flush() && !client.has_pending(), "nobody is left to read this");
        let (requests, more) = client.read();
        assert_eq!(requests, [ShimRequest::Input(b"last words".to_vec()), ShimRequest::HangUp]);
        assert!(!more);
    }
}
