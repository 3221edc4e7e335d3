//! Parses the headers of packets that can be merged.
//!
//! Those are TCP and UDP without IP options, extension headers or fragmentation, and TCP inside
//! VXLAN over IPv4 without an outer checksum. In an accepted packet, every offset lies inside it
//! and every length field is correct.

use crate::checksum;
use crate::split::{
    IP4_HEADER, IP6_HEADER, TCP, TCP_ACK, TCP_CHECKSUM, TCP_FIN, TCP_HEADER, TCP_PSH, UDP,
    UDP_CHECKSUM, UDP_HEADER, VXLAN,
};

/// The offsets of a packet's headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PacketLayout {
    /// The offset of the relevant IP header: 0, or just after the VXLAN headers.
    pub(crate) base: usize,
    pub(crate) v6: bool,
    pub(crate) protocol: u8,
    /// The total length of all headers.
    pub(crate) length: usize,
    pub(crate) payload: usize,
}

impl PacketLayout {
    /// Looks inside VXLAN if `inside` is set.
    pub(crate) fn parse(packet: &[u8], inside: bool) -> Option<Self> {
        let outer = Self::parse_outer(packet)?;
        let inner = if inside && outer.is_vxlan(packet) {
            Self::parse_outer(&packet[VXLAN..]).filter(|inner| inner.matches_ethertype(packet))
        } else {
            None
        };
        Some(inner.map_or(outer, |inner| Self {
            base: VXLAN,
            length: VXLAN + inner.length,
            ..inner
        }))
    }

    fn parse_outer(packet: &[u8]) -> Option<Self> {
        let (v6, protocol) = match packet.first()? >> 4 {
            4 => (false, ip4_protocol(packet)?),
            6 => (true, ip6_protocol(packet)?),
            _ => return None,
        };
        let transport = if v6 { IP6_HEADER } else { IP4_HEADER };
        let l4 = &packet[transport..];
        let header = match protocol {
            TCP if l4.len() >= TCP_HEADER => usize::from(l4[12] >> 4) * 4,
            UDP if l4.len() >= UDP_HEADER && read_u16(l4, 4) == l4.len() => UDP_HEADER,
            _ => return None,
        };
        if (protocol == TCP && header < TCP_HEADER) || header > l4.len() {
            return None;
        }
        let length = transport + header;
        Some(Self { base: 0, v6, protocol, length, payload: packet.len() - length })
    }

    /// Checks the outer packet.
    fn is_vxlan(&self, packet: &[u8]) -> bool {
        !self.v6
            && self.protocol == UDP
            && self.payload > VXLAN - self.length
            && read_u16(packet, IP4_HEADER + 2) == VXLAN_PORT
            && !self.has_checksum(packet)
            && packet[28] == VXLAN_FLAGS
    }

    /// Returns `true` if the inner Ethernet header names this packet's protocol.
    fn matches_ethertype(&self, packet: &[u8]) -> bool {
        self.protocol == TCP
            && read_u16(packet, VXLAN - 2) == if self.v6 { ETH_IP6 } else { ETH_IP4 }
    }

    pub(crate) fn transport(&self) -> usize {
        self.base + if self.v6 { IP6_HEADER } else { IP4_HEADER }
    }

    fn addresses(&self) -> std::ops::Range<usize> {
        let (begin, end) = if self.v6 { (8, IP6_HEADER) } else { (12, IP4_HEADER) };
        self.base + begin..self.base + end
    }

    /// Returns the offset of the checksum field.
    pub(crate) fn checksum_at(&self) -> usize {
        self.transport() + if self.protocol == TCP { TCP_CHECKSUM } else { UDP_CHECKSUM }
    }

    /// Sums the pseudo header for an IP payload of `length` bytes.
    pub(crate) fn pseudo_header(&self, headers: &[u8], length: usize) -> u64 {
        checksum::pseudo_header(&headers[self.addresses()], self.protocol, length)
    }

    /// Compares the protocol, addresses and ports. Two packets of the same VXLAN also match if the
    /// contents of one are unknown.
    pub(crate) fn is_same_flow(&self, headers: &[u8], other: &Self, others: &[u8]) -> bool {
        // The outer addresses and ports. The outer header is always IPv4.
        let outside = || headers[12..IP4_HEADER + 4] == others[12..IP4_HEADER + 4];
        if self.base != other.base {
            let plain = if self.base == 0 { self } else { other };
            return !plain.v6 && plain.protocol == UDP && outside();
        }
        let at = self.transport();
        self.v6 == other.v6
            && self.protocol == other.protocol
            && headers[self.addresses()] == others[self.addresses()]
            && headers[at..at + 4] == others[at..at + 4]
            && (self.base == 0 || outside())
    }

    /// Returns `true` if the packet has a payload, and neither opens nor closes a connection.
    pub(crate) fn can_start_merge(&self, headers: &[u8]) -> bool {
        self.payload > 0
            && (self.protocol == UDP || {
                let flags = self.flags(headers);
                flags & (TCP_SYN | TCP_RST | TCP_URG | TCP_ACK) == TCP_ACK
                    && flags & (TCP_FIN | TCP_PSH) == 0
            })
    }

    /// Returns the TCP flags, or none for UDP.
    pub(crate) fn flags(&self, headers: &[u8]) -> u8 {
        if self.protocol == TCP { headers[self.transport() + 13] } else { 0 }
    }

    /// Returns the TCP sequence number, or zero for UDP.
    pub(crate) fn sequence(&self, headers: &[u8]) -> u32 {
        if self.protocol != TCP {
            return 0;
        }
        let at = self.transport() + 4;
        u32::from_be_bytes([headers[at], headers[at + 1], headers[at + 2], headers[at + 3]])
    }

    /// UDP over IPv4 may omit the checksum.
    pub(crate) fn has_checksum(&self, headers: &[u8]) -> bool {
        self.v6 || self.protocol == TCP || read_u16(headers, self.checksum_at()) != 0
    }

    /// Returns `true` if all checksums of the packet are correct.
    pub(crate) fn is_intact(&self, packet: &[u8]) -> bool {
        let (headers, l4) = packet.split_at(self.transport());
        let sound = |begin: usize| checksum::is_valid(0, &packet[begin..begin + IP4_HEADER]);
        (self.base == 0 || sound(0))
            && (self.v6 || sound(self.base))
            && (!self.has_checksum(packet)
                || checksum::is_valid(self.pseudo_header(headers, l4.len()), l4))
    }
}

fn ip4_protocol(packet: &[u8]) -> Option<u8> {
    let whole =
        packet.len() >= IP4_HEADER && packet[0] == 0x45 && read_u16(packet, 2) == packet.len();
    let fragment = whole && read_u16(packet, 6) & 0x3fff != 0;
    (whole && !fragment).then(|| packet[9])
}

fn ip6_protocol(packet: &[u8]) -> Option<u8> {
    let whole = packet.len() >= IP6_HEADER && read_u16(packet, 4) + IP6_HEADER == packet.len();
    whole.then(|| packet[6])
}

fn read_u16(bytes: &[u8], at: usize) -> usize {
    usize::from(u16::from_be_bytes([bytes[at], bytes[at + 1]]))
}

const VXLAN_PORT: usize = 4789;
/// Only the flag that says that a VNI is present.
const VXLAN_FLAGS: u8 = 0x08;
const ETH_IP4: usize = 0x0800;
const ETH_IP6: usize = 0x86dd;
const TCP_SYN: u8 = 0x02;
const TCP_RST: u8 = 0x04;
const TCP_URG: u8 = 0x20;
