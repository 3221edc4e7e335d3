//! The header of the datagrams that share a socket with WireGuard's own.
//!
//! It has a type that WireGuard doesn't use, and a 24-bit node number.

pub const HEADER_BYTES: usize = 4;

/// What follows a header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Header {
    /// An encrypted [`crate::Message`] from this node.
    Control(u32),
    /// A datagram that a relay should pass on to this node.
    Forward(u32),
    /// A datagram that a relay has received from this node.
    Relayed(u32),
    /// Nothing. The daemon reports that it passes datagrams to this node over TCP.
    Stream(u32),
}

impl Header {
    /// Returns `None` for WireGuard's messages and for garbage.
    #[must_use]
    pub fn parse(datagram: &[u8]) -> Option<Self> {
        let [kind, high, middle, low] = *datagram.first_chunk()?;
        let number = u32::from_be_bytes([0, high, middle, low]);
        match kind {
            0x10 => Some(Self::Control(number)),
            0x11 => Some(Self::Forward(number)),
            0x12 => Some(Self::Relayed(number)),
            0x13 => Some(Self::Stream(number)),
            _ => None,
        }
    }

    #[must_use]
    pub fn to_bytes(self) -> [u8; HEADER_BYTES] {
        let (kind, number) = match self {
            Self::Control(number) => (0x10, number),
            Self::Forward(number) => (0x11, number),
            Self::Relayed(number) => (0x12, number),
            Self::Stream(number) => (0x13, number),
        };
        let [_, high, middle, low] = number.to_be_bytes();
        [kind, high, middle, low]
    }
}
