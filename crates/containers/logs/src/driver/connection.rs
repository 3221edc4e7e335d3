//! Connects to a log receiver over TCP, TLS, UDP or a Unix socket, and tracks what it has received.
//!
//! On a stream, a message counts as delivered only once the other end has acknowledged it. A
//! successful write merely fills the kernel's buffer (send(2)).

#![allow(unsafe_code)]

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpStream, UdpSocket, UnixDatagram, UnixStream};
use types::LogAddress;

pub(super) enum LogConnection {
    Stream(Box<Stream>),
    Udp(UdpSocket),
    Datagrams(UnixDatagram),
}

/// Who acknowledges that a message was delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AckSource {
    /// The peer's kernel.
    Kernel,
    /// The receiver itself, which echoes each message's ID.
    Receiver,
}

pub(super) struct Stream {
    socket: Socket,
    tls: Option<ClientConnection>,
    ack_source: AckSource,
    written: u64,
    in_flight: VecDeque<Checkpoint>,
    /// Bytes from the receiver that have not been processed yet.
    received: Vec<u8>,
}

/// A position in the stream, and the log position that it corresponds to.
struct Checkpoint {
    ends_at: u64,
    since: Instant,
    message_id: String,
    log_position: u64,
}

enum Socket {
    Tcp(TcpStream),
    Unix(UnixStream),
}

impl LogConnection {
    pub(super) async fn open(
        address: &LogAddress,
        tls: Option<&Arc<ClientConfig>>,
        ack_source: AckSource,
    ) -> io::Result<Self> {
        let opened = async {
            match address {
                LogAddress::Tcp(to) => {
                    let socket = Socket::Tcp(streams::dial(to).await?);
                    let tls = tls.map(|config| start_tls(to, config)).transpose()?;
                    Stream::open(socket, tls, ack_source).await
                }
                LogAddress::Stream(path) => {
                    let socket = Socket::Unix(UnixStream::connect(path).await?);
                    Stream::open(socket, None, ack_source).await
                }
                LogAddress::Udp(to) => {
                    let to = tokio::net::lookup_host(to).await?.next();
                    let to = to.ok_or_else(|| io::Error::other("it has no address"))?;
                    let any = if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
                    let socket = UdpSocket::bind(any).await?;
                    socket.connect(to).await?;
                    Ok(Self::Udp(socket))
                }
                LogAddress::Datagrams(path) => {
                    let socket = UnixDatagram::unbound()?;
                    socket.connect(path)?;
                    Ok(Self::Datagrams(socket))
                }
            }
        };
        with_timeout(opened).await
    }

    pub(super) async fn send(&mut self, message: &[u8]) -> io::Result<()> {
        with_timeout(async {
            match self {
                Self::Stream(stream) => stream.send(message).await,
                Self::Udp(socket) => socket.send(message).await.map(drop),
                Self::Datagrams(socket) => socket.send(message).await.map(drop),
            }
        })
        .await
    }

    /// Notes that the messages sent so far cover the log up to `place`, and that the last one has
    /// the ID `name`. Returns the latest log position that has been delivered.
    pub(super) fn checkpoint(&mut self, log_position: u64, name: &str) -> io::Result<Option<u64>> {
        let Self::Stream(stream) = self else { return Ok(Some(log_position)) };
        stream.in_flight.push_back(Checkpoint {
            ends_at: stream.written,
            since: Instant::now(),
            message_id: name.to_owned(),
            log_position,
        });
        stream.poll_delivered()
    }

    /// Returns the latest log position that has been delivered. Fails if the receiver has closed
    /// the connection or stopped reading.
    pub(super) fn poll_delivered(&mut self) -> io::Result<Option<u64>> {
        match self {
            Self::Stream(stream) => stream.poll_delivered(),
            _ => Ok(None),
        }
    }

    /// Returns `true` if no message is waiting to be acknowledged.
    pub(super) fn is_idle(&self) -> bool {
        match self {
            Self::Stream(stream) => stream.in_flight.is_empty(),
            _ => true,
        }
    }
}

impl Stream {
    async fn open(
        socket: Socket,
        tls: Option<ClientConnection>,
        ack_source: AckSource,
    ) -> io::Result<LogConnection> {
        let in_flight = VecDeque::new();
        let received = Vec::new();
        let mut stream = Self { socket, tls, ack_source, written: 0, in_flight, received };
        while stream.tls.as_ref().is_some_and(|tls| tls.is_handshaking()) {
            stream.flush().await?;
            if stream.tls.as_ref().is_some_and(|tls| tls.is_handshaking() && tls.wants_read()) {
                stream.socket.readable().await?;
                stream.read_responses()?;
            }
        }
        stream.flush().await?;
        Ok(LogConnection::Stream(Box::new(stream)))
    }

    async fn send(&mut self, message: &[u8]) -> io::Result<()> {
        // Notice a closed connection before writing more to it.
        self.read_responses()?;
        match &mut self.tls {
            Some(tls) => {
                tls.writer().write_all(message)?;
                self.flush().await
            }
            None => self.write(message).await,
        }
    }

    async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        match &mut self.socket {
            Socket::Tcp(socket) => socket.write_all(bytes).await?,
            Socket::Unix(socket) => socket.write_all(bytes).await?,
        }
        self.written += bytes.len() as u64;
        Ok(())
    }

    /// Sends the pending TLS records.
    async fn flush(&mut self) -> io::Result<()> {
        let mut bytes = Vec::new();
        if let Some(tls) = &mut self.tls {
            while tls.wants_write() {
                tls.write_tls(&mut bytes)?;
            }
        }
        self.write(&bytes).await
    }

    /// Reads whatever the receiver has sent, which also reveals a closed connection.
    fn read_responses(&mut self) -> io::Result<()> {
        let mut buffer = [0; 4096];
        loop {
            let count = match self.socket.try_read(&mut buffer) {
                Ok(0) => return Err(io::Error::other("the receiver closed the connection")),
                Ok(count) => count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error),
            };
            let Some(tls) = &mut self.tls else {
                self.push_received(&buffer[..count]);
                continue;
            };
            let mut left = &buffer[..count];
            while !left.is_empty() {
                tls.read_tls(&mut left)?;
                let state = tls.process_new_packets().map_err(io::Error::other)?;
                let mut plain = vec![0; state.plaintext_bytes_to_read()];
                tls.reader().read_exact(&mut plain)?;
                // Over TLS, the receiver sends nothing that matters here.
            }
        }
    }

    fn push_received(&mut self, bytes: &[u8]) {
        if self.ack_source == AckSource::Receiver {
            self.received.extend_from_slice(bytes);
        }
    }

    fn poll_delivered(&mut self) -> io::Result<Option<u64>> {
        self.read_responses()?;
        let taken = self.written.saturating_sub(self.socket.unacknowledged()?);
        let mut place = None;
        while let Some(first) = self.in_flight.front() {
            let is_there = match self.ack_source {
                // The receiving process may exit before it reads the data that its kernel
                // acknowledged.
                AckSource::Kernel => {
                    first.ends_at <= taken && first.since.elapsed() >= READ_TIMEOUT
                }
                AckSource::Receiver => {
                    match find_end(&self.received, first.message_id.as_bytes()) {
                        Some(end) => self.received.drain(..end).count() > 0,
                        None => false,
                    }
                }
            };
            if !is_there {
                if first.since.elapsed() > SEND_TIMEOUT {
                    let words = "the receiver did not acknowledge the log lines";
                    return Err(io::Error::new(io::ErrorKind::TimedOut, words));
                }
                break;
            }
            place = Some(first.log_position);
            self.in_flight.pop_front();
        }
        Ok(place)
    }
}

impl Socket {
    async fn readable(&self) -> io::Result<()> {
        match self {
            Self::Tcp(socket) => socket.readable().await,
            Self::Unix(socket) => socket.readable().await,
        }
    }

    fn try_read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Tcp(socket) => socket.try_read(buffer),
            Self::Unix(socket) => socket.try_read(buffer),
        }
    }

    /// Returns the bytes that the other end has not acknowledged (tcp(7), `SIOCOUTQ`). For a Unix
    /// socket this is the memory that unread data occupies: more than its length, and zero once
    /// everything was read.
    fn unacknowledged(&self) -> io::Result<u64> {
        let fd = match self {
            Self::Tcp(socket) => socket.as_raw_fd(),
            Self::Unix(socket) => socket.as_raw_fd(),
        };
        let mut bytes: libc::c_int = 0;
        // SAFETY: the descriptor is open, and the call writes one int.
        let answer = unsafe { libc::ioctl(fd, libc::TIOCOUTQ, &raw mut bytes) };
        if answer < 0 { Err(io::Error::last_os_error()) } else { Ok(bytes.max(0) as u64) }
    }
}

/// Returns the offset at which `name` ends in the received bytes.
fn find_end(output: &[u8], name: &[u8]) -> Option<usize> {
    output.windows(name.len().max(1)).position(|window| window == name).map(|at| at + name.len())
}

fn start_tls(to: &str, config: &Arc<ClientConfig>) -> io::Result<ClientConnection> {
    let host = to.rsplit_once(':').map_or(to, |(host, _)| host).trim_matches(['[', ']']);
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    ClientConnection::new(Arc::clone(config), name).map_err(io::Error::other)
}

async fn with_timeout<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let late = |_| io::Error::from(io::ErrorKind::TimedOut);
    tokio::time::timeout(SEND_TIMEOUT, work).await.map_err(late)?
}

/// How long writing a message, or waiting for its acknowledgement, may take.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a receiver may take to read data that its kernel has accepted.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

#[cfg(test)]
#[path = "connection_tests.rs"]
mod tests;
