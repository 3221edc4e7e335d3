//! A user-space WireGuard tunnel for one node.
//!
//! The protocol is boringtun's, unmodified. This crate provides the I/O around it: a TUN device, a
//! UDP socket and the threads between them. The kernel hands over super-packets of up to 64 KiB,
//! which are segmented, encrypted and sent in batches. Received packets are decrypted and merged
//! again, so the kernel's network stack runs once for about forty packets.
//!
//! A packet is sent only to the peer that has its destination address. A received packet is
//! accepted only if its source is that peer's address and its destination is this node's.

#![allow(unsafe_code)]

mod counters;
mod engine;
mod far;
mod key;
mod peer;
mod peer_table;

mod batch;
mod receive;
mod threads;
mod timers;
mod transmit;

mod checksum;
mod coalesce;
mod parse;
mod split;
mod virtio_header;

mod sys;
mod tun;
mod udp;

use std::io;
use std::net::Ipv4Addr;

pub use coalesce::Coalescer;
pub use counters::{DropCause, DropCounters, TrafficCounters};
pub use engine::{TunnelEngine, TunnelOptions, TunnelStatus};
pub use key::{PrivateKey, PublicKey};
pub use peer::{PeerConfig, PeerStatus};
pub use split::{MalformedPacket, split};
pub use tun::{DeviceLifetime, Offload, Tun};
pub use udp::TunnelSocket;
pub use virtio_header::OffloadHeader;

/// Why a tunnel cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum TunnelError {
    /// The system provides no random bytes.
    #[error("cannot get random bytes for a key")]
    Entropy,
    /// A public key is not 32 bytes of base64.
    #[error("invalid public key: expected 32 bytes in base64")]
    Key,
    /// The same for a private key, which is not shown.
    #[error("invalid private key: expected 32 bytes in base64")]
    Private,
    /// The list of peers is longer than any cluster.
    #[error("more than {most} peers")]
    TooManyPeers { most: usize },
    /// Two peers, or a peer and this node, have the same key.
    #[error("peer key {key} is also used by another peer or by this node; keys must be unique")]
    SameKey { key: PublicKey },
    /// Two peers, or a peer and this node, have the same address.
    #[error(
        "peer address {address} is also used by another peer or by this node; addresses must be \
         unique"
    )]
    SameAddress { address: Ipv4Addr },
    /// The system is out of threads or descriptors.
    #[error("the tunnel's threads cannot be started")]
    Start(#[source] io::Error),
}
