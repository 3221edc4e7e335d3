//! Opens a direct path through both nodes' NAT, while they exchange offers through a relay.
//!
//! Each side first sends a probe that expires on the way, and only sends normal ones once the other
//! side has done so too. A probe that reached a router too early could leave an entry there, which
//! makes that router give its own host a different port.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use base::Millis;

use crate::path::is_within;
use crate::{Obstacle, Settings, is_private};

/// How long the offered addresses are probed.
pub(crate) const PUNCH_TIME: u64 = 3_000;
/// The waits after each attempt in a row. The first covers an offer that was lost.
const RETRY_WAITS: [u64; 6] = [2_000, 5_000, 10_000, 20_000, 40_000, 60_000];
/// Offers within this time belong to one attempt.
const ATTEMPT_TIME: u64 = 1_500;

#[derive(Clone, Debug, Default)]
pub(crate) struct Punch {
    attempts: usize,
    next_at: Millis,
    opened_at: Option<Millis>,
    accepted_at: Option<Millis>,
    pub peer_lacks_udp: bool,
    pub has_other_family: bool,
}

impl Punch {
    /// Makes the next attempt due at once, because something has changed.
    pub(crate) fn reset(&mut self) {
        self.attempts = 0;
        self.next_at = Millis::ZERO;
    }

    /// Returns `true` if an attempt is due, and counts it.
    pub(crate) fn start(&mut self, now: Millis) -> bool {
        let is_due = now >= self.next_at;
        if is_due {
            self.next_at = Millis(now.0 + RETRY_WAITS[self.attempts.min(RETRY_WAITS.len() - 1)]);
            self.attempts += 1;
        }
        is_due
    }

    /// Returns `true` if this side has yet to open its NAT in this attempt.
    pub(crate) fn open(&mut self, now: Millis) -> bool {
        let is_needed = !is_within(self.opened_at, now, ATTEMPT_TIME);
        if is_needed {
            self.opened_at = Some(now);
        }
        is_needed
    }

    /// Returns `false` if the peer sends addresses faster than it would make attempts.
    pub(crate) fn accept_addresses(&mut self, now: Millis) -> bool {
        let is_due = !is_within(self.accepted_at, now, ATTEMPT_TIME * 2 / 3);
        if is_due {
            self.accepted_at = Some(now);
        }
        is_due
    }

    pub(crate) fn obstacle(&self, is_active: bool) -> Obstacle {
        match self.attempts {
            _ if self.peer_lacks_udp => Obstacle::NoUdpThere,
            _ if self.has_other_family => Obstacle::Family,
            2.. => Obstacle::Nat,
            _ if is_active => Obstacle::Searching,
            _ => Obstacle::Idle,
        }
    }
}

/// Returns the offered addresses that are worth a probe. Equal private subnets prove nothing, so a
/// private address needs a route, or an outer address that both nodes share.
///
/// `seen` are this node's addresses as the relays see them. If one of them is private, that relay
/// is inside a company's or a carrier's network, where private outer addresses can be reached.
pub(crate) fn candidates(
    offered: &[SocketAddr],
    own: &[SocketAddr],
    seen: &BTreeSet<SocketAddr>,
    settings: &Settings,
) -> Vec<SocketAddr> {
    // An offer begins with the addresses that the relays see.
    let is_inside = seen.iter().any(|it| is_private(it.ip()));
    let observed = &offered[..seen.len().min(offered.len())];
    let is_outer = |it: &SocketAddr| !is_private(it.ip()) || is_inside && observed.contains(it);

    let mut outer = offered.iter().filter(|it| is_outer(it));
    let shares_router = outer.any(|theirs| own.iter().any(|ours| ours.ip() == theirs.ip()));
    let has_route = |it: &SocketAddr| settings.routes.iter().any(|net| net.contains(&it.ip()));
    let is_plausible = |it: &&SocketAddr| is_outer(it) || shares_router || has_route(it);
    offered.iter().filter(|it| !own.contains(it)).filter(is_plausible).copied().collect()
}

pub(crate) fn has_other_family(offered: &[SocketAddr], own: &[SocketAddr]) -> bool {
    let is_shared = |it: &SocketAddr| own.iter().any(|own| own.is_ipv4() == it.is_ipv4());
    !offered.is_empty() && !own.is_empty() && !offered.iter().any(is_shared)
}
