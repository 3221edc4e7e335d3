//! Whoever is connected to a shim: daemons, and readers of the program's streams.
//!
//! Owns: what is still to be sent to each, and the bound of it.
//! Does not know: what requests mean.
//! Invariant: a connection that is attached to the streams is told nothing else but the end, so
//! that a reader that does not keep up delays no daemon.

use std::io::{ErrorKind, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;

use nix::poll::PollFlags;

use super::hold::Hold;
use crate::proto::{Attach, Decoder, PIECE_BYTES_MAX, Report, Request};

pub(super) struct Client {
    stream: UnixStream,
    decoder: Decoder,
    out: Vec<u8>,
    attached: Option<Attach>,
    /// Of the output, since it was told so.
    missed: u64,
    pub(super) hold: Option<Hold>,
}

impl Client {
    pub(super) fn new(stream: UnixStream, greeting: Vec<u8>) -> Self {
        let decoder = Decoder::default();
        Self { stream, decoder, out: greeting, attached: None, missed: 0, hold: None }
    }

    pub(super) fn attach(&mut self, attach: Attach) {
        self.attached = Some(attach);
    }

    pub(super) fn is_attached(&self) -> bool {
        self.attached.is_some()
    }

    /// The program has to wait for it.
    pub(super) fn holds_up(&self) -> bool {
        self.attached.is_some_and(|attach| attach.lossless) && self.out.len() >= LOSSLESS_BYTES_MAX
    }

    pub(super) fn has_news(&self) -> bool {
        !self.out.is_empty()
    }

    /// `takes_input`: else what it types waits in the socket.
    pub(super) fn events(&self, takes_input: bool) -> PollFlags {
        let mut events = PollFlags::empty();
        let types = self.attached.is_some_and(|attach| attach.stdin);
        events.set(PollFlags::POLLIN, takes_input || !types);
        events.set(PollFlags::POLLOUT, !self.out.is_empty());
        events
    }

    pub(super) fn tell(&mut self, report: &Report) {
        self.out.extend(report.encode());
    }

    /// Sends output of the program to this client, if its connection wants it.
    pub(super) fn pass_on(&mut self, stderr: bool, bytes: &[u8]) {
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
            self.tell(&Report::Lagged { bytes });
        }
        for piece in bytes.chunks(PIECE_BYTES_MAX) {
            self.tell(&Report::Output { stderr, bytes: piece.to_vec() });
        }
    }

    /// Its requests, and whether more may come: not when it is gone or talks nonsense. At most so
    /// many bytes that a program's input has room for them.
    pub(super) fn read(&mut self) -> (Vec<Request>, bool) {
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

    /// `false` when it has not read for a long time. One that is gone may have left requests, which
    /// are still to be read.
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

/// A daemon that lets this much pile up is not reading.
const CLIENT_BYTES_MAX: usize = 256 * 1024;

/// Output that waits for a reader for whom the program waits, and for one that may miss some.
const LOSSLESS_BYTES_MAX: usize = 256 * 1024;
const LOSSY_BYTES_MAX: usize = 1024 * 1024;

/// Reads of one connection in a turn.
const READS_MAX: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_of_a_client_that_is_gone_are_read() {
        let (mut daemon, ours) = UnixStream::pair().unwrap();
        ours.set_nonblocking(true).unwrap();
        let mut client = Client::new(ours, b"hello".to_vec());
        daemon.write_all(&Request::Input(b"last words".to_vec()).encode()).unwrap();
        daemon.write_all(&Request::HangUp.encode()).unwrap();
        drop(daemon);
        assert!(client.flush() && !client.has_news(), "nobody is left to read this");
        let (requests, more) = client.read();
        assert_eq!(requests, [Request::Input(b"last words".to_vec()), Request::HangUp]);
        assert!(!more);
    }
}
