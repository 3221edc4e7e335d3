//! Segments a super-packet from the TUN device into packets that fit the path, like the kernel's
//! GSO.
//!
//! It handles TCP and UDP, plain or inside VXLAN, and completes checksums. The virtio header is not
//! trusted: every offset is checked before anything is written, and an inconsistent packet is
//! rejected as a whole.

use crate::checksum;
use crate::virtio_header::{
    GSO_ECN, GSO_NONE, GSO_TCP4, GSO_TCP6, GSO_TUNNEL4, GSO_TUNNEL6, GSO_UDP, NEEDS_CHECKSUM,
    OffloadHeader,
};

/// The virtio header does not match the packet, or asks for something unsupported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the super-packet does not match its header")]
pub struct MalformedPacket;

/// Calls `each` for every segment in order, and returns their number. Segments are built in place,
/// so the headers of one overwrite the end of the previous one. The packet is therefore destroyed,
/// and `each` must not keep any of it.
pub fn split(
    header: &OffloadHeader,
    packet: &mut [u8],
    mut each: impl FnMut(&[u8]),
) -> Result<usize, MalformedPacket> {
    let kind = header.gso_type & !(GSO_ECN | GSO_TUNNEL4 | GSO_TUNNEL6);
    if kind == GSO_NONE {
        finish_checksum(header, packet)?;
        each(packet);
        return Ok(1);
    }
    let layout = Layout::parse(header, kind, packet)?;
    let size = usize::from(header.gso_size);
    let payload = packet.len() - layout.length;
    let count = payload.div_ceil(size).max(1);
    if count > SEGMENTS_MAX {
        return Err(MalformedPacket);
    }
    let mut template = [0; HEADERS_MAX];
    let template = &mut template[..layout.length];
    template.copy_from_slice(&packet[..layout.length]);
    for number in 0..count {
        let begin = number * size;
        let end = packet.len().min(layout.length + begin + size);
        let segment = &mut packet[begin..end];
        segment[..layout.length].copy_from_slice(template);
        layout.fix(segment, number, begin, number + 1 == count);
        each(segment);
    }
    Ok(count)
}

/// Completes a checksum that the kernel left to the device.
fn finish_checksum(header: &OffloadHeader, packet: &mut [u8]) -> Result<(), MalformedPacket> {
    if packet.is_empty() {
        return Err(MalformedPacket);
    }
    if header.flags & NEEDS_CHECKSUM == 0 {
        return Ok(());
    }
    let start = usize::from(header.checksum_start);
    let at = start + usize::from(header.checksum_offset);
    if at + 2 > packet.len() {
        return Err(MalformedPacket);
    }
    // The field holds the pseudo header's sum and is part of what is summed.
    let total = checksum::sum(&packet[start..]);
    let udp = usize::from(header.checksum_offset) == UDP_CHECKSUM;
    let field = if udp { checksum::udp_field(total) } else { checksum::field(total) };
    packet[at..at + 2].copy_from_slice(&field);
    Ok(())
}

/// The offsets of a super-packet's headers.
#[derive(Debug, Clone, Copy)]
struct Layout {
    protocol: u8,
    /// Outer UDP header, for a packet in a tunnel.
    outer: Option<usize>,
    /// The offset of the inner IP header.
    network: usize,
    v6: bool,
    transport: usize,
    /// The total length of all headers.
    length: usize,
}

impl Layout {
    fn parse(header: &OffloadHeader, kind: u8, packet: &[u8]) -> Result<Self, MalformedPacket> {
        if header.flags & NEEDS_CHECKSUM == 0 || header.gso_size == 0 {
            return Err(MalformedPacket);
        }
        let transport = usize::from(header.checksum_start);
        let (protocol, field) = match kind {
            GSO_TCP4 | GSO_TCP6 => (TCP, TCP_CHECKSUM),
            GSO_UDP => (UDP, UDP_CHECKSUM),
            _ => return Err(MalformedPacket),
        };
        if usize::from(header.checksum_offset) != field {
            return Err(MalformedPacket);
        }
        let (outer, network) = Self::tunnel(header, packet)?;
        let v6 = Self::inner(packet, network, transport, protocol)?;
        if (kind == GSO_TCP4 && v6) || (kind == GSO_TCP6 && !v6) {
            return Err(MalformedPacket);
        }
        let of_transport = match protocol {
            TCP => usize::from(packet.get(transport + 12).ok_or(MalformedPacket)? >> 4) * 4,
            _ => UDP_HEADER,
        };
        let length = transport + of_transport;
        let short = protocol == TCP && of_transport < TCP_HEADER;
        if short || length > packet.len() || length > HEADERS_MAX {
            return Err(MalformedPacket);
        }
        Ok(Self { protocol, outer, network, v6, transport, length })
    }

    /// Finds the outer UDP header and the inner IP header of a packet in an IPv4 tunnel.
    fn tunnel(
        header: &OffloadHeader,
        packet: &[u8],
    ) -> Result<(Option<usize>, usize), MalformedPacket> {
        match header.gso_type & (GSO_TUNNEL4 | GSO_TUNNEL6) {
            0 => Ok((None, 0)),
            GSO_TUNNEL4 => {
                let outer = usize::from(header.outer_transport);
                let network = usize::from(header.inner_network);
                Self::inner(packet, 0, outer, UDP)?;
                if Self::is_v6(packet, 0)? || network < outer + UDP_HEADER {
                    return Err(MalformedPacket);
                }
                Ok((Some(outer), network))
            }
            // Addresses inside the tunnel are IPv4.
            _ => Err(MalformedPacket),
        }
    }

    /// Checks that an IP header spans `network` to `transport`, and returns whether it is IPv6.
    fn inner(
        packet: &[u8],
        network: usize,
        transport: usize,
        protocol: u8,
    ) -> Result<bool, MalformedPacket> {
        let v6 = Self::is_v6(packet, network)?;
        let ip = packet.get(network..transport).ok_or(MalformedPacket)?;
        let good = if v6 {
            ip.len() >= IP6_HEADER
        } else {
            let length = usize::from(packet[network] & 0xf) * 4;
            length >= IP4_HEADER && length == ip.len() && ip[9] == protocol
        };
        if good { Ok(v6) } else { Err(MalformedPacket) }
    }

    fn is_v6(packet: &[u8], network: usize) -> Result<bool, MalformedPacket> {
        match packet.get(network).ok_or(MalformedPacket)? >> 4 {
            4 => Ok(false),
            6 => Ok(true),
            _ => Err(MalformedPacket),
        }
    }

    /// Adjusts the copied headers for segment `number`, whose payload starts at `offset`.
    fn fix(&self, segment: &mut [u8], number: usize, offset: usize, last: bool) {
        let number = number as u16;
        if let Some(outer) = self.outer {
            fix_ip4(&mut segment[..outer], number, 0);
            let length = segment.len();
            fix_ip4_length(&mut segment[..outer], length);
            // IPv4 needs no UDP checksum, and the tunnel authenticates the packet.
            write_u16(segment, outer + 4, (length - outer) as u16);
            write_u16(segment, outer + UDP_CHECKSUM, 0);
        }
        let after = segment.len() - self.network;
        if self.v6 {
            write_u16(segment, self.network + 4, (after - IP6_HEADER) as u16);
        } else {
            fix_ip4(&mut segment[self.network..self.transport], number, after);
        }
        self.fix_transport(segment, number, offset, last);
    }

    fn fix_transport(&self, segment: &mut [u8], number: u16, offset: usize, last: bool) {
        let addresses = if self.v6 { 8..IP6_HEADER } else { 12..IP4_HEADER };
        let addresses = self.network + addresses.start..self.network + addresses.end;
        let length = segment.len() - self.transport;
        let pseudo = checksum::pseudo_header(&segment[addresses], self.protocol, length);
        let l4 = &mut segment[self.transport..];
        if self.protocol == TCP {
            let first = u32::from_be_bytes([l4[4], l4[5], l4[6], l4[7]]);
            l4[4..8].copy_from_slice(&first.wrapping_add(offset as u32).to_be_bytes());
            if !last {
                l4[13] &= !(TCP_FIN | TCP_PSH);
            }
            if number > 0 {
                l4[13] &= !TCP_CWR;
            }
            write_u16(l4, TCP_CHECKSUM, 0);
            let field = checksum::field(pseudo + checksum::sum(l4));
            l4[TCP_CHECKSUM..TCP_CHECKSUM + 2].copy_from_slice(&field);
        } else {
            write_u16(l4, 4, length as u16);
            write_u16(l4, UDP_CHECKSUM, 0);
            let field = checksum::udp_field(pseudo + checksum::sum(l4));
            l4[UDP_CHECKSUM..UDP_CHECKSUM + 2].copy_from_slice(&field);
        }
    }
}

/// Increments the IP ID and updates the checksum. A length of 0 is filled in later.
fn fix_ip4(ip: &mut [u8], number: u16, length: usize) {
    let first = u16::from_be_bytes([ip[4], ip[5]]);
    write_u16(ip, 4, first.wrapping_add(number));
    fix_ip4_length(ip, length);
}

pub(crate) fn fix_ip4_length(ip: &mut [u8], length: usize) {
    write_u16(ip, 2, length as u16);
    write_u16(ip, 10, 0);
    let field = checksum::field(checksum::sum(ip));
    ip[10..12].copy_from_slice(&field);
}

pub(crate) fn write_u16(bytes: &mut [u8], at: usize, value: u16) {
    bytes[at..at + 2].copy_from_slice(&value.to_be_bytes());
}

pub(crate) const TCP: u8 = 6;
pub(crate) const UDP: u8 = 17;
pub(crate) const TCP_HEADER: usize = 20;
pub(crate) const UDP_HEADER: usize = 8;
pub(crate) const IP4_HEADER: usize = 20;
pub(crate) const IP6_HEADER: usize = 40;
/// The length of all VXLAN headers: IPv4, UDP, VXLAN and Ethernet.
pub(crate) const VXLAN: usize = IP4_HEADER + UDP_HEADER + 8 + 14;
pub(crate) const TCP_CHECKSUM: usize = 16;
pub(crate) const UDP_CHECKSUM: usize = 6;
pub(crate) const TCP_FIN: u8 = 0x01;
pub(crate) const TCP_PSH: u8 = 0x08;
pub(crate) const TCP_ACK: u8 = 0x10;
pub(crate) const TCP_CWR: u8 = 0x80;

/// Two IP headers of the longest form, UDP, VXLAN, Ethernet with a tag, and the longest TCP header.
const HEADERS_MAX: usize = 60 + 8 + 8 + 18 + 60 + 60;
/// 65,535 bytes at 32 per segment. No kernel makes smaller segments, and the limit keeps one packet
/// from becoming a flood.
const SEGMENTS_MAX: usize = 2048;
