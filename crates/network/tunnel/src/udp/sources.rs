//! Remembers which of the host's addresses each sender has called.
//!
//! A NAT drops a reply that comes from any other address (RFC 1122, section 4.1.3.5).

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Longer than the pause between keepalives. After that, the host's routes decide again.
const LIFETIME: Duration = Duration::from_secs(60);
/// Anyone can send to the socket. A real peer is recorded again with its next datagram.
const SENDERS_MAX: usize = 16_384;

#[derive(Debug, Default)]
pub(super) struct ReplySources(Mutex<HashMap<SocketAddr, Called>>);

#[derive(Debug)]
struct Called {
    address: IpAddr,
    at: Instant,
}

impl ReplySources {
    pub(super) fn record(&self, sender: SocketAddr, address: IpAddr) {
        let mut senders = self.0.lock();
        if senders.len() >= SENDERS_MAX {
            senders.clear();
        }
        senders.insert(sender, Called { address, at: Instant::now() });
    }

    pub(super) fn get(&self, sender: SocketAddr) -> Option<IpAddr> {
        self.0.lock().get(&sender).filter(|it| it.at.elapsed() < LIFETIME).map(|it| it.address)
    }
}
