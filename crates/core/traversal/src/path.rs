//! Tracks the probes on one path, and whether the path works.

use std::collections::VecDeque;
use std::net::SocketAddr;

use base::Millis;

use crate::{Route, TICK, is_private};

/// A path that has left probes unanswered for this long has failed.
const SILENCE_MAX: u64 = 1_250;
/// Linux forgets a UDP flow after 30 seconds.
const IDLE_MAX: u64 = 25_000;
/// How often a busy and an idle path are tested with the full size, and how long a result counts.
const FULL_PERIOD_BUSY: u64 = 1_000;
const FULL_PERIOD: u64 = 19_000;
const FULL_VALID: u64 = 45_000;
const PENDING_MAX: usize = 16;

#[derive(Clone, Debug)]
pub(crate) struct Path {
    pub route: Route,
    /// It is probed at every tick until then, as long as it isn't usable.
    pub tried_until: Millis,
    /// It isn't forgotten until then.
    pub kept_until: Millis,
    /// Another path has begun to work since this one's last reply, so the peer may have moved.
    pub is_doubted: bool,
    pub round_trip: Option<Millis>,
    /// This node's address, as the peer sees it on this path.
    pub seen: Option<SocketAddr>,
    /// The tokens of the latest probes, with when they were sent.
    pending: VecDeque<(u64, Millis)>,
    probed_at: Option<Millis>,
    answered_at: Option<Millis>,
    full_at: Option<Millis>,
    silent_since: Option<Millis>,
    /// The same for full probes, which a smaller MTU drops while the others still pass.
    full_silent_since: Option<Millis>,
}

/// Returns `true` if `then` was less than `limit` milliseconds ago.
pub(crate) fn is_within(then: Option<Millis>, now: Millis, limit: u64) -> bool {
    then.is_some_and(|then| now.0.saturating_sub(then.0) < limit)
}

impl Path {
    pub(crate) fn new(route: Route) -> Self {
        Self {
            route,
            tried_until: Millis::ZERO,
            kept_until: Millis::ZERO,
            is_doubted: false,
            round_trip: None,
            seen: None,
            pending: VecDeque::new(),
            probed_at: None,
            answered_at: None,
            full_at: None,
            silent_since: None,
            full_silent_since: None,
        }
    }

    pub(crate) fn address(&self) -> Option<SocketAddr> {
        match self.route {
            Route::Direct(address) => Some(address),
            Route::Relay(_) => None,
        }
    }

    pub(crate) fn is_udp(&self) -> bool {
        self.address().is_some_and(|address| !address.ip().is_loopback())
    }

    /// Lower is better: the LAN, IPv6, IPv4 and then TCP.
    pub(crate) fn rank(&self) -> (bool, u8) {
        let class = match self.address() {
            _ if !self.is_udp() => 3,
            Some(address) if is_private(address.ip()) => 0,
            Some(address) if address.is_ipv6() => 1,
            _ => 2,
        };
        (self.is_doubted, class)
    }

    pub(crate) fn is_silent_for(&self, now: Millis, time: u64) -> bool {
        self.silent_since.is_some() && !is_within(self.silent_since, now, time)
    }

    pub(crate) fn has_failed(&self, now: Millis) -> bool {
        self.is_silent_for(now, SILENCE_MAX)
    }

    pub(crate) fn has_answered(&self) -> bool {
        self.answered_at.is_some()
    }

    /// Both halves of a relayed path have their own full probes.
    pub(crate) fn is_usable(&self, now: Millis) -> bool {
        let has_shrunk = self.full_silent_since.is_some()
            && !is_within(self.full_silent_since, now, SILENCE_MAX);
        let carries_all =
            self.address().is_none() || is_within(self.full_at, now, FULL_VALID) && !has_shrunk;
        carries_all && is_within(self.answered_at, now, IDLE_MAX) && !self.has_failed(now)
    }

    pub(crate) fn needs_full_probe(&self, now: Millis, is_busy: bool) -> bool {
        let period = if is_busy { FULL_PERIOD_BUSY } else { FULL_PERIOD };
        self.address().is_some()
            && self.has_answered()
            && !self.has_failed(now)
            && (self.full_silent_since.is_some() || !is_within(self.full_at, now, period))
    }

    /// A probe without a reply is repeated at once, until the path has failed.
    pub(crate) fn is_due(&self, now: Millis, period: Option<u64>) -> bool {
        let is_tried = now < self.tried_until && !self.is_usable(now);
        let is_retried = self.silent_since.or(self.full_silent_since).is_some() || self.is_doubted;
        let is_hurried = is_tried || is_retried && self.is_usable(now);
        let period = if is_hurried { Some(TICK.0) } else { period };
        // Ticks are never exactly on time.
        period.is_some_and(|period| !is_within(self.probed_at, now, period - TICK.0 / 5))
    }

    pub(crate) fn record_probe(&mut self, token: u64, now: Millis) {
        if self.pending.len() == PENDING_MAX {
            self.pending.pop_front();
        }
        self.pending.push_back((token, now));
        self.probed_at = Some(now);
    }

    pub(crate) fn expect_reply(&mut self, is_full: bool, now: Millis) {
        let since = if is_full { &mut self.full_silent_since } else { &mut self.silent_since };
        since.get_or_insert(now);
    }

    pub(crate) fn is_pending(&self, token: u64) -> bool {
        self.pending.iter().any(|pending| pending.0 == token)
    }

    /// Returns `false` if the token isn't one of this path's, or has been used already.
    pub(crate) fn record_reply(&mut self, token: u64, is_full: bool, now: Millis) -> bool {
        let at = self.pending.iter().position(|pending| pending.0 == token);
        let Some((_, sent)) = at.and_then(|at| self.pending.remove(at)) else { return false };
        // The path that has come back may be a different one, with a smaller MTU.
        if self.has_failed(now) {
            self.full_at = None;
        }
        self.round_trip = Some(Millis(now.0.saturating_sub(sent.0)));
        self.answered_at = Some(now);
        self.full_at = is_full.then_some(now).or(self.full_at);
        self.silent_since = None;
        self.full_silent_since = self.full_silent_since.filter(|_| !is_full);
        self.is_doubted = false;
        true
    }
}
