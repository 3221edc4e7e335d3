//! The UDP socket between nodes, which sends and receives many datagrams per system call.
//!
//! Receiving never blocks. Sending blocks for at most a second while the link is saturated.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::time::Duration;

use traversal::datagram::{HEADER_BYTES, Header};

use crate::far::routes::{Hop, SharedRoutes, virtual_number};
use crate::sys::{NO_ADDRESS, RawAddress, check, check_size, decode, encode};

/// A UDP socket that is configured for the tunnel.
#[derive(Debug)]
pub struct TunnelSocket {
    socket: UdpSocket,
    v6: bool,
    /// Resolves the virtual addresses of peers in other sites.
    routes: Option<SharedRoutes>,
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
        let adopted = Self { socket, v6, routes: None };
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
            match self.send_with(all, to, ControlMessage::segment(size as u16)) {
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
        self.send_with(datagram, to, ControlMessage::new(level, kind, &ttl.to_ne_bytes()))
    }

    fn send_one(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        let (address, size) = encode(to, self.v6).ok_or_else(unreachable_family)?;
        // SAFETY: the datagram and the address outlive the call.
        let result = unsafe {
            libc::sendto(
                self.socket.as_raw_fd(),
                datagram.as_ptr().cast(),
                datagram.len(),
                0,
                (&raw const address).cast(),
                size,
            )
        };
        check_size(result).map(drop)
    }

    /// Sends datagrams of `size` bytes each with one system call. The last may be shorter.
    pub(crate) fn send_segments(&self, all: &[u8], size: u16, to: SocketAddr) -> io::Result<()> {
        match self.resolve(to)? {
            Some(hop) => self.send_to_hop(all, size.into(), hop),
            None => self.send_with(all, to, ControlMessage::segment(size)),
        }
    }

    fn send_with(&self, all: &[u8], to: SocketAddr, mut control: ControlMessage) -> io::Result<()> {
        let (mut address, length) = encode(to, self.v6).ok_or_else(unreachable_family)?;
        let mut vector =
            libc::iovec { iov_base: all.as_ptr().cast_mut().cast(), iov_len: all.len() };

        // SAFETY: all zeros is a valid empty message.
        let mut message: libc::msghdr = unsafe { std::mem::zeroed() };
        message.msg_name = (&raw mut address).cast();
        message.msg_namelen = length;
        message.msg_iov = &raw mut vector;
        message.msg_iovlen = 1;
        message.msg_control = (&raw mut control).cast();
        message.msg_controllen = size_of::<ControlMessage>() as _;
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

/// A control message that holds one number.
#[repr(C, align(8))]
#[derive(Clone, Copy)]
struct ControlMessage {
    header: libc::cmsghdr,
    value: [u8; 8],
}

impl ControlMessage {
    fn segment(size: u16) -> Self {
        Self::new(libc::SOL_UDP, libc::UDP_SEGMENT, &size.to_ne_bytes())
    }

    fn new(level: i32, kind: i32, bytes: &[u8]) -> Self {
        let mut value = [0; 8];
        value[..bytes.len()].copy_from_slice(bytes);
        // SAFETY: all zeros is a valid empty header.
        let mut header: libc::cmsghdr = unsafe { std::mem::zeroed() };
        // SAFETY: a computation on a number.
        header.cmsg_len = unsafe { libc::CMSG_LEN(bytes.len() as u32) } as _;
        header.cmsg_level = level;
        header.cmsg_type = kind;
        Self { header, value }
    }

    fn empty() -> Self {
        // SAFETY: all zeros is a valid empty header.
        Self { header: unsafe { std::mem::zeroed() }, value: [0; 8] }
    }
}

/// Buffers for the datagrams of one system call.
pub(crate) struct ReceiveBuffers {
    buffers: Vec<u8>,
    addresses: Box<[RawAddress; DATAGRAMS]>,
    controls: Box<[ControlMessage; DATAGRAMS]>,
    lengths: [usize; DATAGRAMS],
    sizes: [usize; DATAGRAMS],
}

impl ReceiveBuffers {
    pub(crate) fn new() -> Self {
        Self {
            buffers: vec![0; DATAGRAMS * DATAGRAM_MAX],
            addresses: Box::new([NO_ADDRESS; DATAGRAMS]),
            controls: Box::new([ControlMessage::empty(); DATAGRAMS]),
            lengths: [0; DATAGRAMS],
            sizes: [0; DATAGRAMS],
        }
    }

    /// Returns how many datagrams were received, or fails with `WouldBlock`.
    pub(crate) fn receive(&mut self, socket: &TunnelSocket) -> io::Result<usize> {
        // SAFETY: all zeros is a valid empty message.
        let mut messages: [libc::mmsghdr; DATAGRAMS] = unsafe { std::mem::zeroed() };
        let mut vectors = [libc::iovec { iov_base: std::ptr::null_mut(), iov_len: 0 }; DATAGRAMS];
        let buffers = self.buffers.chunks_exact_mut(DATAGRAM_MAX);
        for (at, (vector, buffer)) in vectors.iter_mut().zip(buffers).enumerate() {
            *vector = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
            let header = &mut messages[at].msg_hdr;
            header.msg_name = (&raw mut self.addresses[at]).cast();
            header.msg_namelen = size_of::<RawAddress>() as _;
            header.msg_iov = vector;
            header.msg_iovlen = 1;
            header.msg_control = (&raw mut self.controls[at]).cast();
            header.msg_controllen = size_of::<ControlMessage>() as _;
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
            let given = message.msg_hdr.msg_controllen;
            self.sizes[at] = self.segment_size(at, given).unwrap_or(self.lengths[at]);
        }
        Ok(count)
    }

    /// Returns the segment size of a datagram that the kernel has merged, or `None` for a single
    /// one.
    fn segment_size(&self, at: usize, given: usize) -> Option<usize> {
        let control = &self.controls[at];
        let is_size = given >= size_of::<libc::cmsghdr>() + 4
            && control.header.cmsg_level == libc::SOL_UDP
            && control.header.cmsg_type == libc::UDP_GRO;
        let value = &control.value;
        let size = i32::from_ne_bytes([value[0], value[1], value[2], value[3]]);
        usize::try_from(size).ok().filter(|size| is_size && *size > 0)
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
