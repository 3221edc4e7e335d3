//! Counts the tunnel's traffic, and its dropped packets by cause.
//!
//! The counters are shared between threads, and only ever increase.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

macro_rules! causes {
    ($($(#[doc = $doc:literal])+ $name:ident => $text:literal,)+) => {
        /// Why a packet was dropped.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum DropCause {
            $($(#[doc = $doc])+ $name,)+
        }

        impl DropCause {
            /// All causes, in order.
            pub const ALL: &[Self] = &[$(Self::$name,)+];

            /// Returns the label that metrics use.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$name => $text,)+
                }
            }
        }
    };
}

causes! {
    /// Outbound: the super-packet doesn't match its header.
    Malformed => "malformed",
    /// Outbound: no peer has the destination address.
    NoPeer => "no-peer",
    /// Outbound: the peer's endpoint is unknown.
    NoEndpoint => "no-endpoint",
    /// Outbound: there is no session yet, and the queue is full.
    NoSession => "no-session",
    /// Outbound: the send call failed.
    SendFailed => "send-failed",
    /// Inbound: not a WireGuard message.
    Garbage => "garbage",
    /// Inbound: a handshake or data from an unknown peer.
    UnknownPeer => "unknown-peer",
    /// Inbound: not created for our public key.
    WrongKey => "wrong-key",
    /// Inbound: for a session that has expired or never existed.
    UnknownSession => "unknown-session",
    /// Inbound: modified in transit, or created without the session key.
    Forged => "forged",
    /// Inbound: a duplicate, or too old for the replay window.
    Replayed => "replayed",
    /// Inbound: over the handshake rate limit. The sender got a cookie to prove its address.
    Limited => "limited",
    /// Inbound: an authenticated peer sent something other than an IP packet.
    NotIp => "not-ip",
    /// Inbound: an authenticated peer used a source address that is not its own.
    WrongSource => "wrong-source",
    /// Inbound: an authenticated peer sent to an address that is not ours.
    WrongDestination => "wrong-destination",
    /// Inbound: the write to the device failed.
    WriteFailed => "write-failed",
}

impl fmt::Display for DropCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The bytes and packets that have passed, measured inside the tunnel.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TrafficCounters {
    pub sent_bytes: u64,
    pub sent_packets: u64,
    pub received_bytes: u64,
    pub received_packets: u64,
}

/// The number of dropped packets, by cause.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct DropCounters([u64; COUNT]);

impl fmt::Debug for DropCounters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter().map(|(cause, count)| (cause.name(), count))).finish()
    }
}

impl DropCounters {
    #[must_use]
    pub fn get(&self, cause: DropCause) -> u64 {
        self.0[cause as usize]
    }

    /// Iterates over the causes that have occurred.
    pub fn iter(&self) -> impl Iterator<Item = (DropCause, u64)> + '_ {
        DropCause::ALL
            .iter()
            .map(|cause| (*cause, self.get(*cause)))
            .filter(|(_, count)| *count > 0)
    }
}

/// Shared by threads.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    sent_bytes: AtomicU64,
    sent_packets: AtomicU64,
    received_bytes: AtomicU64,
    received_packets: AtomicU64,
    drops: [AtomicU64; COUNT],
}

impl Counters {
    pub(crate) fn count_drop(&self, cause: DropCause) {
        self.count_drops(cause, 1);
    }

    pub(crate) fn count_drops(&self, cause: DropCause, count: u64) {
        self.drops[cause as usize].fetch_add(count, Ordering::Relaxed);
    }

    pub(crate) fn sent(&self, packets: u64, bytes: u64) {
        self.sent_packets.fetch_add(packets, Ordering::Relaxed);
        self.sent_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn received(&self, packets: u64, bytes: u64) {
        self.received_packets.fetch_add(packets, Ordering::Relaxed);
        self.received_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn traffic(&self) -> TrafficCounters {
        TrafficCounters {
            sent_bytes: self.sent_bytes.load(Ordering::Relaxed),
            sent_packets: self.sent_packets.load(Ordering::Relaxed),
            received_bytes: self.received_bytes.load(Ordering::Relaxed),
            received_packets: self.received_packets.load(Ordering::Relaxed),
        }
    }

    pub(crate) fn drops(&self) -> DropCounters {
        DropCounters(std::array::from_fn(|at| self.drops[at].load(Ordering::Relaxed)))
    }
}

const COUNT: usize = DropCause::ALL.len();
