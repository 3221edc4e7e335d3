//! Sends ICMPv6 echo requests to the kernels of peers, from inside a network's namespace.
//!
//! A probe takes the same path as the containers' packets, through the VXLAN device. A reply counts
//! only if it arrives on that device and carries this socket's token.

use std::io;
use std::net::Ipv6Addr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::time::Instant;

use linux_net::echo_packets::{self, ECHO_REPLY, ECHO_REQUEST, EchoPacket};
use linux_net::netlink::set_option;
use netplan::probes::SMALL_BYTES;
use netplan::{far_mac, link_v6, node_mac, number_of};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The socket of one namespace. It stays there, whichever thread uses it.
#[derive(Debug)]
pub(crate) struct ProbeSocket {
    fd: OwnedFd,
    /// The index of the VXLAN device.
    link: u32,
    /// The index of the device for other sites, if there is one.
    far_link: Option<u32>,
    token: u64,
    opened_at: Instant,
    /// This node's address, if the namespace has no IPv6 and this is a packet socket.
    packet_source: Option<Ipv6Addr>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EchoReply {
    pub(crate) number: u32,
    /// The size of the whole packet.
    pub(crate) size: u32,
    pub(crate) round_us: u64,
}

impl ProbeSocket {
    /// Opens a socket in the calling thread's namespace, on the devices with these indexes.
    pub(crate) fn open(link: u32, far_link: Option<u32>, token: u64) -> io::Result<Self> {
        let kind = libc::SOCK_RAW | libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK;
        // SAFETY: socket takes no pointers.
        let fd = unsafe { libc::socket(libc::AF_INET6, kind, libc::IPPROTO_ICMPV6) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the descriptor is new, and nothing else owns it.
        let fd = unsafe { OwnedFd::from_raw_fd(fd) };
        // Send packets as they are, without fragmenting them or applying the cached path MTU.
        set_option(&fd, libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, &PMTUDISC_PROBE)?;
        set_option(&fd, libc::IPPROTO_IPV6, libc::IPV6_DONTFRAG, &1i32)?;
        set_option(&fd, libc::SOL_SOCKET, libc::SO_RCVBUF, &RECEIVE_BYTES)?;
        // A set bit blocks that ICMP type.
        let mut filter = [0xff_u8; 32];
        let byte = usize::from(ECHO_REPLY) / 32 * 4;
        let bit = u32::from(ECHO_REPLY) % 32;
        filter[byte..byte + 4].copy_from_slice(&(!(1u32 << bit)).to_ne_bytes());
        set_option(&fd, libc::IPPROTO_ICMPV6, ICMP6_FILTER, &filter)?;
        Ok(Self { fd, link, far_link, token, opened_at: Instant::now(), packet_source: None })
    }

    /// Like [`Self::open`], for a namespace without IPv6. `own` is this node's number.
    pub(crate) fn open_without_ipv6(
        link: u32,
        far_link: Option<u32>,
        token: u64,
        own: u32,
    ) -> io::Result<Self> {
        let fd = echo_packets::open(ECHO_REPLY, [link, far_link.unwrap_or(link)])?;
        let packet_source = Some(link_v6(own));
        Ok(Self { fd, link, far_link, token, opened_at: Instant::now(), packet_source })
    }

    /// Probes the node with this number, using a packet of `size` bytes, at least [`SMALL_BYTES`].
    pub(crate) fn send(&self, number: u32, size: u32, is_far: bool) -> io::Result<()> {
        let link = if is_far { self.far_link.ok_or(io::ErrorKind::NotFound)? } else { self.link };
        let mut packet = vec![0; (size.max(SMALL_BYTES) - IP_HEADER_BYTES) as usize];
        packet[0] = ECHO_REQUEST;
        packet[4..6].copy_from_slice(&self.token.to_be_bytes()[..2]);
        packet[8..16].copy_from_slice(&self.token.to_be_bytes());
        packet[16..24].copy_from_slice(&self.now_us().to_be_bytes());

        if let Some(source) = self.packet_source {
            let mac = if is_far { far_mac(number) } else { node_mac(number) };
            let request = EchoPacket { source, destination: link_v6(number), message: packet };
            return request.send(&self.fd, link, mac);
        }

        let to = libc::sockaddr_in6 { sin6_scope_id: link, ..self.address(link_v6(number)) };
        // SAFETY: packet and address are valid for their lengths during the call.
        let sent = unsafe {
            libc::sendto(
                self.fd.as_raw_fd(),
                packet.as_ptr().cast(),
                packet.len(),
                0,
                (&raw const to).cast(),
                size_of::<libc::sockaddr_in6>() as libc::socklen_t,
            )
        };
        if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }

    fn address(&self, to: Ipv6Addr) -> libc::sockaddr_in6 {
        libc::sockaddr_in6 {
            sin6_family: libc::AF_INET6 as libc::sa_family_t,
            sin6_port: 0,
            sin6_flowinfo: 0,
            sin6_addr: libc::in6_addr { s6_addr: to.octets() },
            sin6_scope_id: self.link,
        }
    }

    /// Returns the next reply to this socket's probes, or `None` if there is none yet.
    pub(crate) fn receive(&self) -> io::Result<Option<EchoReply>> {
        if self.packet_source.is_some() {
            return self.receive_packet();
        }

        let mut buffer = [0; 24];
        loop {
            let mut from = self.address(Ipv6Addr::UNSPECIFIED);
            let mut length = size_of::<libc::sockaddr_in6>() as libc::socklen_t;
            // SAFETY: buffer and address are valid for their lengths during the call.
            let count = unsafe {
                libc::recvfrom(
                    self.fd.as_raw_fd(),
                    buffer.as_mut_ptr().cast(),
                    buffer.len(),
                    libc::MSG_TRUNC,
                    (&raw mut from).cast(),
                    &raw mut length,
                )
            };
            if count < 0 {
                let error = io::Error::last_os_error();
                match error.kind() {
                    io::ErrorKind::WouldBlock => return Ok(None),
                    io::ErrorKind::Interrupted => continue,
                    _ => return Err(error),
                }
            }
            let address = Ipv6Addr::from(from.sin6_addr.s6_addr);
            let number = number_of(address)
                .filter(|_| [Some(self.link), self.far_link].contains(&Some(from.sin6_scope_id)));
            if let (Some(number), Some(sent)) = (number, self.parse(&buffer, count as usize)) {
                let size = count as u32 + IP_HEADER_BYTES;
                let round_us = self.now_us().saturating_sub(sent);
                return Ok(Some(EchoReply { number, size, round_us }));
            }
        }
    }

    fn receive_packet(&self) -> io::Result<Option<EchoReply>> {
        loop {
            let received = match EchoPacket::receive(&self.fd) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(None),
                received => received?,
            };

            if let Some((packet, _)) = received
                && let Some(number) = number_of(packet.source)
                && let Some(start) = packet.message.first_chunk::<24>()
                && let Some(sent) = self.parse(start, packet.message.len())
            {
                let size = packet.message.len() as u32 + IP_HEADER_BYTES;
                let round_us = self.now_us().saturating_sub(sent);
                return Ok(Some(EchoReply { number, size, round_us }));
            }
        }
    }

    /// Returns when the probe was sent.
    fn parse(&self, packet: &[u8; 24], count: usize) -> Option<u64> {
        let long = |at: usize| packet[at..].first_chunk().copied().map(u64::from_be_bytes);
        let ours = count >= packet.len() && packet[0] == ECHO_REPLY && long(8) == Some(self.token);
        long(16).filter(|_| ours)
    }

    fn now_us(&self) -> u64 {
        self.opened_at.elapsed().as_micros() as u64
    }
}

impl AsRawFd for ProbeSocket {
    fn as_raw_fd(&self) -> RawFd {
        self.fd.as_raw_fd()
    }
}

/// A probe socket whose replies can be awaited.
#[derive(Debug)]
pub(crate) struct AsyncProbeSocket(AsyncFd<ProbeSocket>);

impl AsFd for ProbeSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

impl AsyncProbeSocket {
    pub(crate) fn new(socket: ProbeSocket) -> io::Result<Self> {
        // SAFETY: the socket owns its descriptor, and returns the same one for as long as it lives.
        let fd = unsafe { AsyncFd::register_with_interest(socket, Interest::READABLE)? };
        Ok(Self(fd))
    }

    pub(crate) fn send(&self, number: u32, size: u32, is_far: bool) -> io::Result<()> {
        self.0.get_ref().send(number, size, is_far)
    }

    /// Waits for at least one reply.
    pub(crate) async fn replies(&self) -> io::Result<Vec<EchoReply>> {
        loop {
            let mut ready = self.0.readable().await?;
            let mut all = Vec::new();
            while all.len() < REPLIES_MAX {
                match ready.get_inner().receive()? {
                    Some(echo) => all.push(echo),
                    None => {
                        ready.clear_ready();
                        break;
                    }
                }
            }
            if !all.is_empty() {
                return Ok(all);
            }
        }
    }
}

const ICMP6_FILTER: libc::c_int = 1;
const PMTUDISC_PROBE: libc::c_int = 3;
const IP_HEADER_BYTES: u32 = 40;

/// Enough for one second of replies of the largest size.
const RECEIVE_BYTES: libc::c_int = 1 << 20;

/// How many replies are read at once.
const REPLIES_MAX: usize = 256;
