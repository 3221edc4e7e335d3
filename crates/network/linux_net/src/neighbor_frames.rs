//! The ARP and neighbor discovery frames that probe for a floating IP and announce it.
//!
//! Shoal's frames carry a six-byte tag where other hosts ignore it: in the target hardware address
//! of an ARP request, or in a nonce option. Nodes use it to settle who holds an address.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::os::fd::AsRawFd;

use netplan::MacAddress;

use crate::netlink::set_option;
use crate::route::parse_ip;
use crate::tcp_reset::{checksum, open_socket};

/// Enough for every part of a frame that is read.
pub const FRAME_BYTES_MAX: usize = 128;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NeighborFrameKind {
    /// Asks whether the address is in use, without changing any host's neighbor cache.
    Probe,
    /// Says that the sender has the address.
    Claim,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NeighborFrame {
    pub kind: NeighborFrameKind,
    pub sender: MacAddress,
    pub address: IpAddr,
    /// All zeros if the frame has none.
    pub tag: [u8; 6],
}

impl NeighborFrame {
    /// Returns a whole Ethernet frame.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        match self.address {
            IpAddr::V4(address) => self.encode_arp(address),
            IpAddr::V6(address) => self.encode_discovery(address),
        }
    }

    fn encode_arp(&self, address: Ipv4Addr) -> Vec<u8> {
        let target = address.octets();
        let source = if self.kind == NeighborFrameKind::Probe { [0; 4] } else { target };
        let ethernet = [&BROADCAST[..], &self.sender, &ARP].concat();
        [&ethernet[..], &ARP_HEADER, &[ARP_REQUEST], &self.sender, &source, &self.tag, &target]
            .concat()
    }

    fn encode_discovery(&self, address: Ipv6Addr) -> Vec<u8> {
        let target = address.octets();
        let (kind, flags, source, group) = match self.kind {
            NeighborFrameKind::Probe => {
                let group = SOLICITED_NODES.to_bits() | (address.to_bits() & 0xff_ffff);
                (SOLICITATION, 0, [0; 16], group.to_be_bytes())
            }
            NeighborFrameKind::Claim => (ADVERTISEMENT, OVERRIDE, target, ALL_NODES.octets()),
        };

        let mut body = [&[kind, 0, 0, 0, flags, 0, 0, 0][..], &target, &NONCE, &self.tag].concat();
        if self.kind == NeighborFrameKind::Claim {
            body.extend(TARGET_MAC.into_iter().chain(self.sender));
        }
        let length = body.len() as u8;
        let sum = checksum(&[&source[..], &group, &[0, length, 0, ICMPV6], &body].concat());
        body[2..4].copy_from_slice(&sum.to_be_bytes());

        let header = [0x60, 0, 0, 0, 0, length, ICMPV6, HOP_LIMIT];
        [&MULTICAST[..], &group[12..], &self.sender, &IPV6, &header, &source, &group, &body]
            .concat()
    }

    /// Returns `None` for a frame that neither probes for an address nor claims one.
    #[must_use]
    pub fn parse(frame: &[u8]) -> Option<Self> {
        let (sender, rest) = frame.get(6..)?.split_first_chunk::<6>()?;
        let (protocol, packet) = rest.split_first_chunk::<2>()?;
        match *protocol {
            ARP => Self::parse_arp(*sender, packet),
            IPV6 => Self::parse_discovery(*sender, packet),
            _ => None,
        }
    }

    fn parse_arp(sender: MacAddress, packet: &[u8]) -> Option<Self> {
        let packet = packet.first_chunk::<28>().filter(|it| it.starts_with(&ARP_HEADER))?;
        let source = parse_ip(&packet[14..18])?;
        let target = parse_ip(&packet[24..])?;
        let (kind, address) = match source.is_unspecified() {
            true => (NeighborFrameKind::Probe, target),
            false => (NeighborFrameKind::Claim, source),
        };

        let has_tag = packet[7] == ARP_REQUEST && address == target;
        let tag = if has_tag { *packet[18..].first_chunk::<6>()? } else { [0; 6] };
        Some(Self { kind, sender, address, tag })
    }

    fn parse_discovery(sender: MacAddress, packet: &[u8]) -> Option<Self> {
        let (header, body) = packet.split_first_chunk::<40>()?;
        let (message, options) = body.split_first_chunk::<24>()?;
        // A packet with a lower hop limit has come through a router.
        if header[6..8] != [ICMPV6, HOP_LIMIT] {
            return None;
        }

        let kind = match message[0] {
            SOLICITATION if parse_ip(&header[8..24])?.is_unspecified() => NeighborFrameKind::Probe,
            ADVERTISEMENT => NeighborFrameKind::Claim,
            _ => return None,
        };
        let tag = options.strip_prefix(&NONCE).and_then(|rest| rest.first_chunk::<6>().copied());
        Some(Self { kind, sender, address: parse_ip(&message[8..])?, tag: tag.unwrap_or_default() })
    }
}

/// Opens a non-blocking packet socket for the frames about one address. `UdpSocket` has all the
/// calls that it needs.
pub fn open(link: u32, address: IpAddr) -> io::Result<UdpSocket> {
    // Without a protocol, the socket receives nothing until it has its filter and is bound.
    let fd = open_socket(libc::AF_PACKET, libc::SOCK_RAW | libc::SOCK_NONBLOCK, 0)?;
    let mut steps = filter(address);
    let program = libc::sock_fprog { len: steps.len() as u16, filter: steps.as_mut_ptr() };
    set_option(&fd, libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, &program)?;

    let local = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: u16::from_ne_bytes(if address.is_ipv4() { ARP } else { IPV6 }),
        sll_ifindex: link.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    };
    let length = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
    // SAFETY: the address is valid for its length during the call.
    if unsafe { libc::bind(fd.as_raw_fd(), (&raw const local).cast(), length) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(fd.into())
}

/// Keeps the interface's other traffic in the kernel. The offsets count from the Ethernet header.
fn filter(address: IpAddr) -> Vec<libc::sock_filter> {
    use libc::{BPF_ABS, BPF_B, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET, BPF_W};

    let step =
        |code: u32, k: u32, jt: u8, jf: u8| libc::sock_filter { code: code as u16, jt, jf, k };
    let load = |size: u32, offset: u32| step(BPF_LD | size | BPF_ABS, offset, 0, 0);
    let jump = |value: u32, jt: u8, jf: u8| step(BPF_JMP | BPF_JEQ, value, jt, jf);

    let mut steps = match address {
        // It is the sender's or the target's address.
        IpAddr::V4(v4) => {
            vec![
                load(BPF_W, 28),
                jump(v4.to_bits(), 2, 0),
                load(BPF_W, 38),
                jump(v4.to_bits(), 0, 1),
            ]
        }
        // The packet is ICMPv6, and its target ends like the address.
        IpAddr::V6(v6) => {
            let end = v6.to_bits() as u32;
            vec![load(BPF_B, 20), jump(ICMPV6.into(), 0, 3), load(BPF_W, 74), jump(end, 0, 1)]
        }
    };
    steps.extend([step(BPF_RET, FRAME_BYTES_MAX as u32, 0, 0), step(BPF_RET, 0, 0, 0)]);
    steps
}

const BROADCAST: MacAddress = [0xff; 6];
const MULTICAST: [u8; 2] = [0x33, 0x33];
const ARP: [u8; 2] = [0x08, 0x06];
const IPV6: [u8; 2] = [0x86, 0xdd];

/// Ethernet, IPv4, their address lengths, and the operation's high byte.
const ARP_HEADER: [u8; 7] = [0, 1, 8, 0, 6, 4, 0];
const ARP_REQUEST: u8 = 1;

const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const SOLICITED_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0);
const ICMPV6: u8 = 58;
const HOP_LIMIT: u8 = 255;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
const OVERRIDE: u8 = 0x20;
/// The type and length of two options.
const NONCE: [u8; 2] = [14, 1];
const TARGET_MAC: [u8; 2] = [2, 1];
