//! Reads and writes the virtio-net header that precedes each packet of a TUN device.
//!
//! It has 10 bytes, or 24 if tunnel offload is enabled.

/// A packet's virtio header, which describes the segmentation and checksum work that is left to do.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OffloadHeader {
    pub flags: u8,
    pub gso_type: u8,
    /// Only a hint, which nothing may rely on.
    pub header_length: u16,
    /// Payload bytes of each segment.
    pub gso_size: u16,
    pub checksum_start: u16,
    pub checksum_offset: u16,
    /// Where the outer UDP header is, for a packet in a tunnel.
    pub outer_transport: u16,
    /// Where the inner IP header is, for a packet in a tunnel.
    pub inner_network: u16,
}

impl OffloadHeader {
    /// Parses the first `size` bytes of a frame. Returns `None` if the frame is shorter, or the
    /// size is unknown.
    #[must_use]
    pub fn parse(frame: &[u8], size: usize) -> Option<Self> {
        let bytes = frame.get(..size)?;
        if size != PLAIN_BYTES && size != TUNNEL_BYTES {
            return None;
        }
        let word = |at: usize| match bytes.get(at..at + 2) {
            Some(two) => u16::from_ne_bytes([two[0], two[1]]),
            None => 0,
        };
        Some(Self {
            flags: bytes[0],
            gso_type: bytes[1],
            header_length: word(2),
            gso_size: word(4),
            checksum_start: word(6),
            checksum_offset: word(8),
            outer_transport: word(20),
            inner_network: word(22),
        })
    }

    /// Adjusts the offsets after bytes were added to or removed from the front of the packet.
    /// Returns `None` if an offset points into the removed part.
    pub(crate) fn shifted(self, by: i32) -> Option<Self> {
        // Unset fields stay unset.
        let moved = |field: u16, set: bool| {
            if set { u16::try_from(i32::from(field) + by).ok() } else { Some(field) }
        };
        let sum = self.flags & NEEDS_CHECKSUM != 0;
        let tunnel = self.gso_type & (GSO_TUNNEL4 | GSO_TUNNEL6) != 0;
        Some(Self {
            // A hint.
            header_length: moved(self.header_length, self.gso_type != GSO_NONE).unwrap_or(0),
            checksum_start: moved(self.checksum_start, sum)?,
            outer_transport: moved(self.outer_transport, tunnel)?,
            inner_network: moved(self.inner_network, tunnel)?,
            ..self
        })
    }

    /// Fills `into`, which must have exactly the header's size.
    pub(crate) fn write(&self, into: &mut [u8]) {
        into.fill(0);
        into[0] = self.flags;
        into[1] = self.gso_type;
        let words = [self.header_length, self.gso_size, self.checksum_start, self.checksum_offset];
        for (at, word) in words.into_iter().enumerate() {
            into[2 + 2 * at..4 + 2 * at].copy_from_slice(&word.to_ne_bytes());
        }
        if into.len() == TUNNEL_BYTES {
            into[20..22].copy_from_slice(&self.outer_transport.to_ne_bytes());
            into[22..24].copy_from_slice(&self.inner_network.to_ne_bytes());
        }
    }
}

pub(crate) const PLAIN_BYTES: usize = 10;
/// The size of the header with tunnel offload.
pub(crate) const TUNNEL_BYTES: usize = 24;

pub(crate) const NEEDS_CHECKSUM: u8 = 1;
pub(crate) const GSO_NONE: u8 = 0;
pub(crate) const GSO_TCP4: u8 = 1;
pub(crate) const GSO_TCP6: u8 = 4;
pub(crate) const GSO_UDP: u8 = 5;
/// In a UDP tunnel over IPv4.
pub(crate) const GSO_TUNNEL4: u8 = 0x20;
/// In a UDP tunnel over IPv6.
pub(crate) const GSO_TUNNEL6: u8 = 0x40;
/// The first segment carries CWR.
pub(crate) const GSO_ECN: u8 = 0x80;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_forms_are_read_as_written() {
        let header = OffloadHeader {
            flags: NEEDS_CHECKSUM,
            gso_type: GSO_TCP4 | GSO_TUNNEL4,
            header_length: 104,
            gso_size: 1338,
            checksum_start: 70,
            checksum_offset: 16,
            outer_transport: 20,
            inner_network: 50,
        };
        let mut bytes = [0xff; TUNNEL_BYTES];
        header.write(&mut bytes);
        assert_eq!(OffloadHeader::parse(&bytes, TUNNEL_BYTES), Some(header));
        header.write(&mut bytes[..PLAIN_BYTES]);
        let plain = OffloadHeader { outer_transport: 0, inner_network: 0, ..header };
        assert_eq!(OffloadHeader::parse(&bytes, PLAIN_BYTES), Some(plain));
        assert_eq!(OffloadHeader::parse(&bytes[..9], PLAIN_BYTES), None);
        assert_eq!(OffloadHeader::parse(&bytes, 12), None);
    }
}
