//! Sends and receives ICMPv6 echo messages through a packet socket, which needs no IPv6 in the
//! kernel. A node without IPv6 uses it to take part in the other nodes' path probes.

use std::io;
use std::net::Ipv6Addr;
use std::os::fd::{AsRawFd, OwnedFd};

use netplan::MacAddress;

use crate::netlink::set_option;
use crate::tcp_reset::{checksum, open_socket};

pub const ECHO_REQUEST: u8 = 128;
pub const ECHO_REPLY: u8 = 129;

/// An ICMPv6 message with its addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EchoPacket {
    pub source: Ipv6Addr,
    pub destination: Ipv6Addr,
    /// Starts with the ICMPv6 header, so it has at least eight bytes.
    pub message: Vec<u8>,
}

impl EchoPacket {
    #[must_use]
    pub fn parse(packet: &[u8]) -> Option<Self> {
        let (header, rest) = packet.split_first_chunk::<8>()?;
        let (source, rest) = rest.split_first_chunk::<16>()?;
        let (destination, rest) = rest.split_first_chunk::<16>()?;
        let message = rest.get(..usize::from(u16::from_be_bytes([header[4], header[5]])))?;

        (header[6] == ICMPV6 && message.len() >= 8).then(|| Self {
            source: Ipv6Addr::from(*source),
            destination: Ipv6Addr::from(*destination),
            message: message.to_vec(),
        })
    }

    /// Returns the IPv6 packet, with the message's checksum filled in.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let [high, low] = (self.message.len() as u16).to_be_bytes();
        let addresses = [self.source.octets(), self.destination.octets()].concat();
        let kind = &self.message[..2];
        let body = &self.message[4..];

        // The last byte pads a message of odd length, and is otherwise ignored.
        let sum = checksum(&[&addresses[..], &[high, low, 0, ICMPV6], kind, body, &[0]].concat());
        let header = [0x60, 0, 0, 0, high, low, ICMPV6, HOP_LIMIT];
        [&header[..], &addresses[..], kind, &sum.to_be_bytes(), body].concat()
    }

    pub fn send(&self, socket: &OwnedFd, link: u32, mac: MacAddress) -> io::Result<()> {
        let packet = self.encode();
        let mut to = link_address(link);
        to.sll_addr[..6].copy_from_slice(&mac);

        // SAFETY: the packet and the address are valid for their lengths during the call.
        let sent = unsafe {
            libc::sendto(
                socket.as_raw_fd(),
                packet.as_ptr().cast(),
                packet.len(),
                0,
                (&raw const to).cast(),
                size_of::<libc::sockaddr_ll>() as libc::socklen_t,
            )
        };
        if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }

    /// Returns the next packet and the link that it arrived on, or `None` if it is malformed.
    pub fn receive(socket: &OwnedFd) -> io::Result<Option<(Self, u32)>> {
        let mut buffer = vec![0_u8; usize::from(u16::MAX)];
        let mut from = link_address(0);
        let mut length = size_of::<libc::sockaddr_ll>() as libc::socklen_t;

        // SAFETY: the buffer and the address are valid for their lengths during the call.
        let count = unsafe {
            libc::recvfrom(
                socket.as_raw_fd(),
                buffer.as_mut_ptr().cast(),
                buffer.len(),
                0,
                (&raw mut from).cast(),
                &raw mut length,
            )
        };
        let count = usize::try_from(count).map_err(|_| io::Error::last_os_error())?;
        Ok(Self::parse(&buffer[..count]).map(|packet| (packet, from.sll_ifindex.cast_unsigned())))
    }
}

/// Opens a non-blocking socket for the messages of one type that arrive on either link.
pub fn open(kind: u8, links: [u32; 2]) -> io::Result<OwnedFd> {
    use libc::{BPF_ABS, BPF_B, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET, BPF_W};

    let step =
        |code: u32, k: u32, jt: u8, jf: u8| libc::sock_filter { code: code as u16, jt, jf, k };
    let mut steps = [
        step(BPF_LD | BPF_W | BPF_ABS, LINK_INDEX_OFFSET, 0, 0),
        step(BPF_JMP | BPF_JEQ, links[0], 1, 0),
        step(BPF_JMP | BPF_JEQ, links[1], 0, 3),
        step(BPF_LD | BPF_B | BPF_ABS, TYPE_OFFSET, 0, 0),
        step(BPF_JMP | BPF_JEQ, kind.into(), 0, 1),
        step(BPF_RET, u32::MAX, 0, 0),
        step(BPF_RET, 0, 0, 0),
    ];
    let program = libc::sock_fprog { len: steps.len() as u16, filter: steps.as_mut_ptr() };

    let fd =
        open_socket(libc::AF_PACKET, libc::SOCK_DGRAM | libc::SOCK_NONBLOCK, ETHER_TYPE.into())?;
    set_option(&fd, libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, &program)?;
    set_option(&fd, libc::SOL_SOCKET, libc::SO_RCVBUF, &RECEIVE_BYTES)?;
    Ok(fd)
}

fn link_address(link: u32) -> libc::sockaddr_ll {
    libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: ETHER_TYPE,
        sll_ifindex: link.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 6,
        sll_addr: [0; 8],
    }
}

const ETHER_TYPE: u16 = (libc::ETH_P_IPV6 as u16).to_be();
const ICMPV6: u8 = 58;
const HOP_LIMIT: u8 = 64;
const TYPE_OFFSET: u32 = 40;
/// `SKF_AD_OFF + SKF_AD_IFINDEX`.
const LINK_INDEX_OFFSET: u32 = 0xffff_f008;
/// Enough for one second of probes of the largest size.
const RECEIVE_BYTES: libc::c_int = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_of_every_length_read_back_and_truncated_ones_are_rejected() {
        for length in 8..100_u8 {
            let source = netplan::link_v6(1);
            let destination = netplan::link_v6(2);
            let bytes = EchoPacket { source, destination, message: (0..length).collect() }.encode();

            assert_eq!(EchoPacket::parse(&bytes).unwrap().encode(), bytes);
            assert!((0..bytes.len()).all(|end| EchoPacket::parse(&bytes[..end]).is_none()));
        }
    }
}
