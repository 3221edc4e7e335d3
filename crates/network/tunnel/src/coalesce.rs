//! Merges received packets of the same flow into super-packets for the TUN device, like the
//! kernel's GRO.
//!
//! Up to eight flows are merged at a time, and each flow's packets stay in order. A packet is
//! merged only if its checksum is valid, so a corrupt one never gets a good checksum.
//!
//! To avoid a copy, each packet is decrypted where it would end up if it continued the most recent
//! flow. Its headers then overwrite the last bytes of that flow's payload, which are restored
//! afterwards.

use crate::checksum;
use crate::parse::PacketLayout;
use crate::split::{
    IP4_HEADER, IP6_HEADER, TCP, TCP_CWR, TCP_FIN, TCP_PSH, UDP, VXLAN, fix_ip4_length, write_u16,
};
use crate::tun::Offload;
use crate::virtio_header::{
    GSO_ECN, GSO_TCP4, GSO_TCP6, GSO_TUNNEL4, GSO_UDP, NEEDS_CHECKSUM, OffloadHeader,
};

/// Merges packets, and passes each finished frame with its virtio header to a callback.
#[derive(Debug)]
pub struct Coalescer {
    /// The size of the virtio header.
    header: usize,
    /// The kinds of merged packets that the device accepts.
    offload: Offload,
    slots: Vec<Slot>,
    /// The slot that was added to last.
    current: usize,
    /// The slot to flush when all are in use.
    oldest: usize,
    /// A frame that is in no slot.
    scratch: Vec<u8>,
}

/// A super-packet that is being built, or an empty place for one.
#[derive(Debug)]
struct Slot {
    /// The virtio header, the packet, and space for one more packet.
    buffer: Vec<u8>,
    /// The first packet; `None` when the slot is empty.
    first: Option<PacketLayout>,
    /// The first packet's headers.
    headers: [u8; HEADERS_MAX],
    /// End of the packet in the buffer.
    tail: usize,
    count: usize,
    next_sequence: u32,
    /// FIN and PSH of the last packet.
    closing: u8,
}

impl Coalescer {
    /// Creates a coalescer for a device with this offload level.
    #[must_use]
    pub fn new(offload: Offload) -> Self {
        let header = offload.header_size();
        let slot = || Slot {
            buffer: vec![0; header + PACKET_MAX + DATAGRAM_MAX],
            first: None,
            headers: [0; HEADERS_MAX],
            tail: header,
            count: 0,
            next_sequence: 0,
            closing: 0,
        };
        Self {
            header,
            offload,
            slots: (0..SLOTS).map(|_| slot()).collect(),
            current: 0,
            oldest: 0,
            scratch: vec![0; header + DATAGRAM_MAX],
        }
    }

    /// Receives one packet. `open` writes it to the start of a buffer of `room` bytes and returns
    /// its length, or `None` if there is no packet after all. It is not called if `room` exceeds 64
    /// KiB, which no packet does.
    pub fn receive(
        &mut self,
        room: usize,
        open: impl FnOnce(&mut [u8]) -> Option<usize>,
        out: &mut impl FnMut(&mut [u8]),
    ) {
        if room > DATAGRAM_MAX {
            return;
        }
        let header = self.header;
        let inside = self.offload == Offload::Tunnel;
        let Some(first) = self.slots[self.current].first else {
            let place = &mut self.scratch[header..header + room];
            if let Some(length) = open(place).filter(|length| (1..=room).contains(length)) {
                self.dispatch(length, out);
            }
            return;
        };
        let slot = &mut self.slots[self.current];
        let at = slot.tail - first.length;
        let mut saved = [0; HEADERS_MAX];
        let saved = &mut saved[..first.length];
        saved.copy_from_slice(&slot.buffer[at..slot.tail]);
        let length = open(&mut slot.buffer[at..at + room]);
        let length = length.filter(|length| (1..=room).contains(length));
        let packet = &slot.buffer[at..at + length.unwrap_or(0)];
        let next = PacketLayout::parse(packet, inside);
        let next = next.filter(|next| slot.continues(&first, header, next, packet));
        if let Some(next) = next {
            let flags = next.flags(packet);
            let sequence = next.sequence(packet);
            slot.buffer[at..slot.tail].copy_from_slice(saved);
            slot.extend(&next, flags, sequence);
            if slot.is_closed(&first, &next) {
                slot.flush(header, out);
            }
            return;
        }
        self.scratch[header..header + packet.len()].copy_from_slice(packet);
        slot.buffer[at..slot.tail].copy_from_slice(saved);
        if let Some(length) = length {
            self.dispatch(length, out);
        }
    }

    /// Passes on all buffered packets.
    pub fn flush(&mut self, out: &mut impl FnMut(&mut [u8])) {
        for slot in &mut self.slots {
            slot.flush(self.header, out);
        }
    }

    /// Moves the packet in the scratch buffer to its flow, to a new slot, or straight out.
    fn dispatch(&mut self, length: usize, out: &mut impl FnMut(&mut [u8])) {
        let header = self.header;
        let inside = self.offload == Offload::Tunnel;
        let Some(next) = PacketLayout::parse(&self.scratch[header..header + length], inside) else {
            // It may belong to any flow.
            self.flush(out);
            return self.pass_through(length, out);
        };
        let packet = &self.scratch[header..header + length];
        let mut free = None;
        for (index, slot) in self.slots.iter_mut().enumerate() {
            let Some(first) = slot.first else {
                free = free.or(Some(index));
                continue;
            };
            if !first.is_same_flow(&slot.headers, &next, packet) {
                continue;
            }
            if slot.continues(&first, header, &next, packet) {
                let tail = slot.tail;
                slot.buffer[tail..tail + next.payload].copy_from_slice(&packet[next.length..]);
                slot.extend(&next, next.flags(packet), next.sequence(packet));
                if slot.is_closed(&first, &next) {
                    slot.flush(header, out);
                }
                self.current = index;
                return;
            }
            slot.flush(header, out);
            free = Some(index);
        }
        let wanted = self.offload >= Offload::Udp || next.protocol != UDP;
        if !wanted || !next.can_start_merge(packet) || !next.is_intact(packet) {
            return self.pass_through(length, out);
        }
        let index = free.unwrap_or_else(|| {
            self.oldest = (self.oldest + 1) % SLOTS;
            self.oldest
        });
        let slot = &mut self.slots[index];
        slot.flush(header, out);
        slot.begin(header, next, packet);
        self.current = index;
    }

    /// Passes on the packet in the scratch buffer unchanged.
    fn pass_through(&mut self, length: usize, out: &mut impl FnMut(&mut [u8])) {
        self.scratch[..self.header].fill(0);
        out(&mut self.scratch[..self.header + length]);
    }
}

impl Slot {
    fn begin(&mut self, header: usize, first: PacketLayout, packet: &[u8]) {
        self.tail = header + packet.len();
        self.buffer[header..self.tail].copy_from_slice(packet);
        self.headers[..first.length].copy_from_slice(&packet[..first.length]);
        self.next_sequence = first.sequence(packet).wrapping_add(first.payload as u32);
        self.count = 1;
        self.closing = 0;
        self.first = Some(first);
    }

    /// Returns `true` if a packet is the next one of this flow, and merging would lose nothing.
    fn continues(
        &self,
        first: &PacketLayout,
        header: usize,
        next: &PacketLayout,
        packet: &[u8],
    ) -> bool {
        let most = if first.protocol == UDP { UDP_SEGMENTS_MAX } else { TCP_SEGMENTS_MAX };
        next.base == first.base
            && next.v6 == first.v6
            && next.protocol == first.protocol
            && next.length == first.length
            && (1..=first.payload).contains(&next.payload)
            && self.tail - header + next.payload <= PACKET_MAX
            && self.count < most
            && self.headers_match(first, packet)
            && next.is_intact(packet)
    }

    /// Compares all header fields except for lengths, checksums and the IP ID, which are
    /// recomputed.
    fn headers_match(&self, first: &PacketLayout, packet: &[u8]) -> bool {
        let old = &self.headers[..first.length];
        let new = &packet[..first.length];
        let same = |from: usize, to: usize| old[from..to] == new[from..to];
        let is_ip4 =
            |at: usize| same(at, at + 2) && same(at + 6, at + 10) && same(at + 12, at + IP4_HEADER);
        let base = first.base;
        let at = first.transport();
        // Compare the outer ports, and everything from the VNI on. There is no outer checksum.
        let outside = base == 0
            || (is_ip4(0) && same(IP4_HEADER, IP4_HEADER + 4) && same(IP4_HEADER + 6, VXLAN));
        let network =
            if first.v6 { same(base, base + 4) && same(base + 6, at) } else { is_ip4(base) };
        if !outside || !network || !same(at, at + 4) {
            return false;
        }
        if first.protocol == UDP {
            return first.has_checksum(old) == first.has_checksum(new);
        }
        let flags = first.flags(new);
        let differ = (flags ^ first.flags(old)) & !(TCP_FIN | TCP_PSH | TCP_CWR);
        differ == 0
            && flags & TCP_CWR == 0
            && first.sequence(new) == self.next_sequence
            && same(at + 8, at + 13)
            && same(at + 14, at + 16)
            && same(at + 18, first.length)
    }

    /// The payload is already in place after the tail.
    fn extend(&mut self, next: &PacketLayout, flags: u8, sequence: u32) {
        self.tail += next.payload;
        self.count += 1;
        self.closing = flags & (TCP_FIN | TCP_PSH);
        self.next_sequence = sequence.wrapping_add(next.payload as u32);
    }

    /// Nothing may follow a shorter packet, or one with PSH or FIN.
    fn is_closed(&self, first: &PacketLayout, last: &PacketLayout) -> bool {
        last.payload < first.payload || self.closing != 0
    }

    fn flush(&mut self, header: usize, out: &mut impl FnMut(&mut [u8])) {
        let Some(first) = self.first.take() else { return };
        let frame = &mut self.buffer[..self.tail];
        let mut offload = OffloadHeader::default();
        if self.count > 1 {
            offload = finish(&first, &mut frame[header..], self.closing);
        }
        offload.write(&mut frame[..header]);
        out(frame);
    }
}

/// Turns the first packet's headers into those of the super-packet, and returns the work that is
/// left to the kernel.
fn finish(first: &PacketLayout, packet: &mut [u8], closing: u8) -> OffloadHeader {
    let base = first.base;
    let transport = first.transport();
    let whole = packet.len();
    let length = whole - transport;
    if base > 0 {
        fix_ip4_length(&mut packet[..IP4_HEADER], whole);
        write_u16(packet, IP4_HEADER + 4, (whole - IP4_HEADER) as u16);
    }
    if first.v6 {
        write_u16(packet, base + 4, length as u16);
    } else {
        fix_ip4_length(&mut packet[base..base + IP4_HEADER], whole - base);
    }
    let pseudo = checksum::fold(first.pseudo_header(packet, length));
    let at = first.checksum_at();
    packet[at..at + 2].copy_from_slice(&pseudo.to_ne_bytes());
    let mut gso_type = GSO_UDP;
    if first.protocol == TCP {
        packet[transport + 13] |= closing;
        gso_type = if first.v6 { GSO_TCP6 } else { GSO_TCP4 };
        if first.flags(packet) & TCP_CWR != 0 {
            gso_type |= GSO_ECN;
        }
    } else {
        write_u16(packet, transport + 4, length as u16);
    }
    let tunnel = base > 0;
    if tunnel {
        gso_type |= GSO_TUNNEL4;
    }
    OffloadHeader {
        flags: NEEDS_CHECKSUM,
        gso_type,
        header_length: first.length as u16,
        gso_size: first.payload as u16,
        checksum_start: transport as u16,
        checksum_offset: (at - transport) as u16,
        outer_transport: if tunnel { IP4_HEADER as u16 } else { 0 },
        inner_network: base as u16,
    }
}

const SLOTS: usize = 8;
/// The longest IPv4 packet. IPv6 would allow slightly more.
const PACKET_MAX: usize = 65_535;
/// The size of a datagram, which contains the packet.
const DATAGRAM_MAX: usize = 65_536;
/// VXLAN, IPv6 and the longest TCP header.
const HEADERS_MAX: usize = VXLAN + IP6_HEADER + 60;
/// Kernels before 6.9 reject more.
const UDP_SEGMENTS_MAX: usize = 64;
/// The kernel counts segments in 16 bits. Few are small enough to reach this limit.
const TCP_SEGMENTS_MAX: usize = 1024;
