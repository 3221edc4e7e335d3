//! Encodes the keys and values of nftables set elements as the kernel compares them.
//!
//! Each part is padded to four bytes and is in network byte order, except for slot numbers. Equal
//! values always have equal bytes.

use std::fmt;
use std::net::IpAddr;
use std::ops::Deref;

use types::PortProtocol;

/// A key or a value, stored inline because there can be hundreds of thousands. The longest are
/// pairs of IPv6 addresses or interface names.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ElementBytes {
    /// The bytes after `length` are zero.
    bytes: [u8; BYTES_MAX],
    length: u8,
}

impl ElementBytes {
    /// Returns `None` if the bytes are longer than any of Shoal's keys or values.
    #[must_use]
    pub fn new(bytes: &[u8]) -> Option<Self> {
        let mut all = Self { bytes: [0; BYTES_MAX], length: bytes.len() as u8 };
        all.bytes.get_mut(..bytes.len())?.copy_from_slice(bytes);
        Some(all)
    }
}

impl Deref for ElementBytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[..usize::from(self.length)]
    }
}

impl fmt::Debug for ElementBytes {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&**self, formatter)
    }
}

/// Builds a concatenated key.
#[derive(Debug)]
pub(crate) struct KeyBuilder(ElementBytes);

impl KeyBuilder {
    pub(crate) fn new() -> Self {
        Self(ElementBytes { bytes: [0; BYTES_MAX], length: 0 })
    }

    fn push(mut self, part: &[u8]) -> Self {
        let start = usize::from(self.0.length);
        let place = self.0.bytes.get_mut(start..start + part.len());
        debug_assert!(place.is_some(), "a key of too many parts");
        if let Some(place) = place {
            place.copy_from_slice(part);
            self.0.length += part.len() as u8;
        }
        self
    }

    pub(crate) fn address(self, address: IpAddr) -> Self {
        match address {
            IpAddr::V4(address) => self.push(&address.octets()),
            IpAddr::V6(address) => self.push(&address.octets()),
        }
    }

    pub(crate) fn protocol(self, protocol: PortProtocol) -> Self {
        self.push(&[protocol as u8, 0, 0, 0])
    }

    pub(crate) fn port(self, port: u16) -> Self {
        let [high, low] = port.to_be_bytes();
        self.push(&[high, low, 0, 0])
    }

    /// Appends a slot number in native byte order, as the kernel's `numgen` produces it.
    pub(crate) fn slot(self, slot: usize) -> Self {
        self.number(slot as u32)
    }

    /// Appends a number in native byte order, as the kernel has a link's index.
    pub(crate) fn number(self, number: u32) -> Self {
        self.push(&number.to_ne_bytes())
    }

    pub(crate) fn vni(self, vni: u32) -> Self {
        let [_, a, b, c] = vni.to_be_bytes();
        self.push(&[a, b, c, 0])
    }

    /// Appends an interface name, which takes sixteen bytes.
    pub(crate) fn link(self, name: &str) -> Self {
        let mut bytes = [0; 16];
        let length = name.len().min(15);
        bytes[..length].copy_from_slice(&name.as_bytes()[..length]);
        self.push(&bytes)
    }

    pub(crate) fn finish(self) -> ElementBytes {
        self.0
    }
}

const BYTES_MAX: usize = 32;
