//! Finds the path to each node in another site: direct, through NAT, or through a relay.
//!
//! [`Paths`] is a state machine without I/O. Its caller authenticates and delivers the messages,
//! and sends the tunnel's packets along the chosen routes. A path only counts once the peer has
//! answered a probe on it, so a wrong or forged address is never used. Pairs without traffic send
//! no probes, except that every node keeps its path to each relay open.

pub mod datagram;
mod message;
mod path;
mod paths;
mod peer;
mod punch;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use base::Millis;
use ipnet::IpNet;

pub use message::Message;
pub use paths::Paths;

/// How often [`Paths::tick`] must be called.
pub const TICK: Millis = Millis(250);

/// What a node knows about itself and the relays.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// This node forwards datagrams between its peers.
    pub is_relay: bool,
    /// The addresses at which each relay may be reached, by node number.
    pub relays: BTreeMap<u32, Vec<SocketAddr>>,
    /// This node's own addresses.
    pub local: Vec<SocketAddr>,
    /// The networks that this host has a route to, other than the default route.
    pub routes: Vec<IpNet>,
}

/// The way in which a datagram travels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// A loopback address is the daemon's end of a TCP connection to the peer.
    Direct(SocketAddr),
    /// Through the relay with this node number.
    Relay(u32),
}

/// A message to send.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outgoing {
    pub peer: u32,
    pub route: Route,
    pub message: Message,
    /// It should pass this node's own routers, but expire before it reaches the peer's.
    pub is_short_lived: bool,
}

/// Why a pair has no direct UDP path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    Idle,
    Searching,
    NoUdpHere,
    NoUdpThere,
    Nat,
    /// One node only has IPv4, and the other only IPv6.
    Family,
}

impl Obstacle {
    pub const ALL: [Self; 6] =
        [Self::Idle, Self::Searching, Self::NoUdpHere, Self::NoUdpThere, Self::Nat, Self::Family];
}

/// The state of the path to one peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathStatus {
    pub number: u32,
    /// `None` if no path is known to work.
    pub route: Option<Route>,
    pub round_trip: Option<Millis>,
    /// `None` while there is a direct UDP path.
    pub obstacle: Option<Obstacle>,
    /// There is no direct UDP path, or it has begun to lose probes.
    pub needs_tcp: bool,
}

/// Returns `true` for an address that only has a meaning inside one site.
#[must_use]
pub fn is_private(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(v4) => {
            let is_carrier_nat = v4.to_bits() >> 22 == 0x6440_0000 >> 22;
            v4.is_private() || v4.is_link_local() || v4.is_loopback() || is_carrier_nat
        }
        IpAddr::V6(v6) => v6.is_unique_local() || v6.is_unicast_link_local() || v6.is_loopback(),
    }
}

#[cfg(test)]
mod tests;
