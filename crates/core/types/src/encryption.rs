//! The WireGuard state of encrypted networks that nodes and managers exchange: public keys, their
//! generations and ports.
//!
//! At most two consecutive key generations are in use at a time, so each can have its own UDP port.

use std::collections::BTreeMap;
use std::fmt::{self, Debug, Formatter};

use crate::limits;

/// The public half of a node's key for encrypted networks: a point of Curve25519 (RFC 7748).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NetworkKey(pub [u8; Self::LENGTH]);

impl NetworkKey {
    pub const LENGTH: usize = 32;
}

/// Its first bytes: enough to tell two of them apart.
impl Debug for NetworkKey {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "NetworkKey({:08x}…)",
            u32::from_be_bytes([self.0[0], self.0[1], self.0[2], self.0[3]])
        )
    }
}

/// Keys by generation. There are two during a rotation.
pub type NetworkKeys = BTreeMap<u32, NetworkKey>;

/// WireGuard implementation that a node uses; the bytes between nodes are the same.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EncryptionBackend {
    /// The kernel's WireGuard.
    Kernel = 1,
    /// Shoal's own implementation, used if the kernel has none or it is disabled.
    #[default]
    UserSpace = 2,
}

impl EncryptionBackend {
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Kernel => "kernel",
            Self::UserSpace => "user-space",
        }
    }

    #[must_use]
    pub fn from_number(number: i32) -> Option<Self> {
        [Self::Kernel, Self::UserSpace].into_iter().find(|item| *item as i32 == number)
    }
}

/// A node's report on its WireGuard state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeEncryption {
    pub backend: EncryptionBackend,
    /// The keys that it listens with.
    pub keys: NetworkKeys,
    /// The newest generation that it sends with to every peer; zero: it has none.
    pub sends_with: u32,
    /// Its data path link supports UDP segmentation offload, which makes sending cheaper.
    pub udp_segmentation: bool,
}

/// The WireGuard settings that the managers send to a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalEncryption {
    /// The generation that it should have a key for, and send with once its peers have theirs.
    pub generation: u32,
    /// UDP ports of the whole cluster.
    pub ports: [u16; 2],
    /// Set if there is NAT between this node and the others.
    pub keepalive: bool,
}

impl Default for LocalEncryption {
    fn default() -> Self {
        Self { generation: 1, ports: limits::ENCRYPTION_PORTS_DEFAULT, keepalive: false }
    }
}

/// A peer's WireGuard keys, as sent to a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerEncryption {
    pub keys: NetworkKeys,
    pub sends_with: u32,
    /// The managers have marked it as down, so it can't take part in a key rotation.
    pub is_down: bool,
}

/// The port of a generation.
#[must_use]
pub const fn encryption_port(ports: [u16; 2], generation: u32) -> u16 {
    ports[(generation % 2) as usize]
}
