//! The UDP socket between nodes, which sends and receives many datagrams per system call.
//!
//! Receiving never blocks. Sending blocks for at most a second while the link is saturated.

mod control;
mod sources;

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::time::Duration;

use traversal::datagram::{HEADER_BYTES, Header};

use self::control::ControlMessages;
use self::sources::ReplySources;
use crate::far::routes::{Hop, SharedRoutes, virtual_number};
use crate::sys::{NO_ADDRESS, RawAddress, check, check_size, decode, encode};

/// A UDP socket that is configured for the tunnel.
#[derive(Debug)]
pub struct TunnelSocket {
    socket: UdpSocket,
    v6: bool,
    /// Resolves the virtual addresses of peers in other sites.
    routes: Option<SharedRoutes>,
    /// Only used together with `routes`.
    sources: ReplySources,
}

impl TunnelSocket {
    /// Binds a socket in the calling thread's network namespace. If it is bound to `[::]`, it also
    /// accepts IPv4.
    pub fn open(address: SocketAddr) -> io::Result<Self> {
        Self::adopt(UdpSocket::bind(address)?)
    }

    /// Takes over a bound socket from any namespace.
    pub fn adopt(socket: UdpSocket) -> io::Result<Self> {
        let v6 = socket.local_addr()?.is_ipv6();
        let adopted = Self { socket, v6, routes: None, sources: ReplySources::default() };
        adopted.socket.set_write_timeout(Some(SEND_TIMEOUT))?;
        adopted.set_buffer(libc::SO_RCVBUFFORCE, libc::SO_RCVBUF, RECEIVE_BUFFER)?;
        adopted.set_buffer(libc::SO_SNDBUFFORCE, libc::SO_SNDBUF, SEND_BUFFER)?;
        // Enable receive coalescing. Kernels before 5.0 deliver single datagrams.
        let _ = adopted.set_option(libc::SOL_UDP, libc::UDP_GRO, 1);
        Ok(adopted)
    }

    /// Where it is bound.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    /// Duplicates the descriptor, to pass it to a successor process.
    pub fn try_clone(&self) -> io::Result<UdpSocket> {
        self.socket.try_clone()
    }

    /// Root may exceed the system's limit. Others get the largest size that is allowed.
    fn set_buffer(&self, forced: i32, plain: i32, bytes: i32) -> io::Result<()> {
        self.set_option(libc::SOL_SOCKET, forced, bytes)
            .or_else(|_| self.set_option(libc::SOL_SOCKET, plain, bytes))
    }

    fn set_option(&self, level: i32, name: i32, value: i32) -> io::Result<()> {
        let size = size_of::<i32>() as libc::socklen_t;
        // SAFETY: four bytes of a value on the stack.
        let result = unsafe {
            libc::setsockopt(self.socket.as_raw_fd(), level, name, (&raw const value).cast(), size)
        };
        check(result).map(drop)
    }

    /// Paths across the internet often lose the ICMP errors about their MTU, so routers may
    /// fragment this socket's datagrams.
    pub(crate) fn use_routes(&mut self, routes: SharedRoutes) -> io::Result<()> {
        self.routes = Some(routes);
        match self.v6 {
            true => self.set_option(libc::IPPROTO_IPV6, libc::IPV6_RECVPKTINFO, 1)?,
            false => self.set_option(libc::IPPROTO_IP, libc::IP_PKTINFO, 1)?,
        }
        self.set_option(libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, libc::IP_PMTUDISC_DONT)
    }

    /// Returns `None` for a real address, and fails for a virtual one without a route.
    fn resolve(&self, to: SocketAddr) -> io::Result<Option<Hop>> {
        let Some((routes, number)) = self.routes.as_ref().zip(virtual_number(to)) else {
            return Ok(None);
        };
        routes.read().hop(number).map(Some).ok_or(io::ErrorKind::HostUnreachable.into())
    }

    /// Sends one datagram.
    pub(crate) fn send(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        match self.resolve(to)? {
            Some(hop) => self.send_to_hop(datagram, datagram.len(), hop),
            None => self.send_one(datagram, to),
        }
    }

    /// Sends datagrams of `size` bytes each, with a header if the hop is a relay.
    pub(crate) fn send_to_hop(&self, all: &[u8], size: usize, hop: Hop) -> io::Result<()> {
        let Some(to) = hop.forward_to else { return self.send_all(all, size, hop.address) };
        let mut framed = Vec::with_capacity(all.len() + all.len().div_ceil(size) * HEADER_BYTES);
        for datagram in all.chunks(size) {
            framed.extend(Header::Forward(to).to_bytes());
            framed.extend_from_slice(datagram);
        }
        self.send_all(&framed, size + HEADER_BYTES, hop.address)
    }

    /// Sends datagrams of `size` bytes each, one by one if the path doesn't take them together.
    pub(crate) fn send_all(&self, all: &[u8], size: usize, to: SocketAddr) -> io::Result<()> {
        if all.len() > size {
            match self.send_with(all, to, ControlMessages::segment(size as u16)) {
                Err(error) if crate::batch::is_gso_error(&error) => {}
                result => return result,
            }
        }
        all.chunks(size).try_for_each(|datagram| self.send_one(datagram, to))
    }

    pub(crate) fn send_with_ttl(
        &self,
        datagram: &[u8],
        to: SocketAddr,
        ttl: i32,
    ) -> io::Result<()> {
        let (level, kind) = match to {
            SocketAddr::V4(_) => (libc::IPPROTO_IP, libc::IP_TTL),
            SocketAddr::V6(_) => (libc::IPPROTO_IPV6, libc::IPV6_HOPLIMIT),
        };
        self.send_with(datagram, to, ControlMessages::NONE.with(level, kind, &ttl.to_ne_bytes()))
    }

    fn send_one(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        self.send_with(datagram, to, ControlMessages::NONE)
    }

    /// Sends datagrams of `size` bytes each with one system call. The last may be shorter.
    pub(crate) fn send_segments(&self, all: &[u8], size: u16, to: SocketAddr) -> io::Result<()> {
        match self.resolve(to)? {
            Some(hop) => self.send_to_hop(all, size.into(), hop),
            None => self.send_with(all, to, ControlMessages::segment(size)),
        }
    }

    fn send_with(&self, all: &[u8], to: SocketAddr, control: ControlMessages) -> io::Result<()> {
        if let Some(source) = self.routes.as_ref().and_then(|_| self.sources.get(to)) {
            match self.send_message(all, to, control.with_source(source)) {
                // The host may have lost that address.
                Err(error)
                    if matches!(error.raw_os_error(), Some(libc::ENETUNREACH | libc::EINVAL)) => {}
                result => return result,
            }
        }
        self.send_message(all, to, control)
    }

    fn send_message(
        &self,
        all: &[u8],
        to: SocketAddr,
        mut control: ControlMessages,
    ) -> io::Result<()> {
        let (mut address, length) = encode(to, self.v6).ok_or_else(unreachable_family)?;
        let mut vector =
            libc::iovec { iov_base: all.as_ptr().cast_mut().cast(), iov_len: all.len() };

        // SAFETY: all zeros is a valid empty message.
        let mut message: libc::msghdr = unsafe { std::mem::zeroed() };
        message.msg_name = (&raw mut address).cast();
        message.msg_namelen = length;
        message.msg_iov = &raw mut vector;
        message.msg_iovlen = 1;
        message.msg_control = (&raw mut control.bytes).cast();
        message.msg_controllen = control.length as _;
        // SAFETY: everything that the message points to outlives the call.
        let result = unsafe { libc::sendmsg(self.socket.as_raw_fd(), &raw const message, 0) };
        check_size(result).map(drop)
    }
}

impl AsFd for TunnelSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

fn unreachable_family() -> io::Error {
    io::Error::new(
        io::ErrorKind::AddrNotAvailable,
        "cannot reach an IPv6 endpoint from an IPv4 socket",
    )
}

/// Buffers for the datagrams of one system call.
pub(crate) struct ReceiveBuffers {
    buffers: Vec<u8>,
    addresses: Box<[RawAddress; DATAGRAMS]>,
    controls: Box<[ControlMessages; DATAGRAMS]>,
    lengths: [usize; DATAGRAMS],
    sizes: [usize; DATAGRAMS],
}

impl ReceiveBuffers {
    pub(crate) fn new() -> Self {
        Self {
            buffers: vec![0; DATAGRAMS * DATAGRAM_MAX],
            addresses: Box::new([NO_ADDRESS; DATAGRAMS]),
            controls: Box::new([ControlMessages::NONE; DATAGRAMS]),
            lengths: [0; DATAGRAMS],
            sizes: [0; DATAGRAMS],
        }
    }

    /// Returns how many datagrams were received, or fails with `WouldBlock`.
    pub(crate) fn receive(&mut self, socket: &TunnelSocket) -> io::Result<usize> {
        // SAFETY: all zeros is a valid empty message.
        let mut messages: [libc::mmsghdr; DATAGRAMS] = unsafe { std::mem::zeroed() };
        let mut vectors = [libc::iovec { iov_base: std::ptr::null_mut(), iov_len: 0 }; DATAGRAMS];
        let (buffers, _) = self.buffers.as_chunks_mut::<DATAGRAM_MAX>();
        for (at, (vector, buffer)) in vectors.iter_mut().zip(buffers).enumerate() {
            *vector = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
            let header = &mut messages[at].msg_hdr;
            header.msg_name = (&raw mut self.addresses[at]).cast();
            header.msg_namelen = size_of::<RawAddress>() as _;
            header.msg_iov = vector;
            header.msg_iovlen = 1;
            header.msg_controllen = self.controls[at].bytes.len() as _;
            header.msg_control = (&raw mut self.controls[at].bytes).cast();
        }
        // SAFETY: everything that the messages point to belongs to `self` or the stack.
        let count = unsafe {
            libc::recvmmsg(
                socket.socket.as_raw_fd(),
                messages.as_mut_ptr(),
                DATAGRAMS as _,
                libc::MSG_DONTWAIT,
                std::ptr::null_mut(),
            )
        };
        let count = check(count)? as usize;
        for (at, message) in messages[..count].iter().enumerate() {
            self.lengths[at] = message.msg_len as usize;
            let control = &mut self.controls[at];
            control.length = message.msg_hdr.msg_controllen;
            self.sizes[at] = control.segment_size().unwrap_or(self.lengths[at]);
            if let Some(called) = control.destination() {
                socket.sources.record(decode(&self.addresses[at]), called);
            }
        }
        Ok(count)
    }

    /// Returns received bytes, the size of each datagram among them, and the sender's address.
    pub(crate) fn get(&self, at: usize) -> (&[u8], usize, SocketAddr) {
        let begin = at * DATAGRAM_MAX;
        let bytes = &self.buffers[begin..begin + self.lengths[at].min(DATAGRAM_MAX)];
        (bytes, self.sizes[at].max(1), decode(&self.addresses[at]))
    }
}

const DATAGRAMS: usize = 8;
const DATAGRAM_MAX: usize = 65_536;
/// About 20 ms at 3 Gb/s, which covers the time that the thread may not be running.
const RECEIVE_BUFFER: i32 = 8 << 20;
const SEND_BUFFER: i32 = 2 << 20;
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_come_from_the_address_that_was_called() {
        for wildcard in ["0.0.0.0:0", "[::]:0"] {
            let mut relay = TunnelSocket::open(wildcard.parse().unwrap()).unwrap();
            relay.use_routes(SharedRoutes::default()).unwrap();
            let called = SocketAddr::from(([127, 0, 0, 9], relay.local_addr().unwrap().port()));
            let peer = UdpSocket::bind("127.0.0.1:0").unwrap();
            peer.set_read_timeout(Some(Duration::from_secs(10))).unwrap();

            peer.send_to(b"hello", called).unwrap();
            relay.socket.peek_from(&mut [0]).unwrap();
            ReceiveBuffers::new().receive(&relay).unwrap();

            relay.send(b"one", peer.local_addr().unwrap()).unwrap();
            relay.send_all(b"twosix", 3, peer.local_addr().unwrap()).unwrap();
            for _ in 0..3 {
                assert_eq!(peer.recv_from(&mut [0; 16]).unwrap(), (3, called), "{wildcard}");
            }
        }
    }
}
