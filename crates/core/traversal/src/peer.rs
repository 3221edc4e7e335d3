//! Holds the paths to one peer, and how much traffic the pair has.

use std::net::SocketAddr;

use base::Millis;

use crate::path::{Path, is_within};
use crate::punch::Punch;
use crate::{Route, TICK};

const PATHS_MAX: usize = 24;
/// Traffic counts as steady after `STEADY_TIME` without a longer gap than `STEADY_GAP`. The probes
/// that idle nodes exchange every few seconds don't.
const STEADY_GAP: u64 = 1_400;
const STEADY_TIME: u64 = 1_700;
/// This many packets in one tick count at once.
const BURST_PACKETS: u64 = 8;
/// How long a pair stays active after its traffic.
const ACTIVE_TIME: u64 = 5_000;
const WAITING_TIME: u64 = 3_000;

#[derive(Clone, Debug, Default)]
pub(crate) struct Peer {
    /// The addresses that the managers know.
    pub endpoints: Vec<SocketAddr>,
    pub paths: Vec<Path>,
    pub current: Option<Route>,
    pub punch: Punch,
    active_at: Option<Millis>,
    traffic_at: Option<Millis>,
    steady_since: Option<Millis>,
    /// When packets were sent, if nothing has arrived since.
    waiting_since: Option<Millis>,
}

impl Peer {
    pub(crate) fn record_traffic(&mut self, sent: u64, received: u64, now: Millis) {
        if sent + received == 0 {
            return;
        }
        if !is_within(self.traffic_at.replace(now), now, STEADY_GAP) {
            self.steady_since = Some(now);
        }
        if sent + received >= BURST_PACKETS || !is_within(self.steady_since, now, STEADY_TIME) {
            self.active_at = Some(now);
        }
        let earlier = self.waiting_since.filter(|it| is_within(Some(*it), now, WAITING_TIME));
        self.waiting_since = (received == 0).then_some(earlier.unwrap_or(now));
    }

    pub(crate) fn is_active(&self, now: Millis) -> bool {
        is_within(self.active_at, now, ACTIVE_TIME)
    }

    /// Its paths are in use, or a packet has had no reply.
    pub(crate) fn needs_probes(&self, now: Millis) -> bool {
        let is_waiting = is_within(self.waiting_since, now, WAITING_TIME)
            && !is_within(self.waiting_since, now, TICK.0 / 2);
        self.is_active(now) || is_waiting
    }

    pub(crate) fn path(&self, route: Route) -> Option<&Path> {
        self.paths.iter().find(|path| path.route == route)
    }

    /// Finds or adds a path. If there are too many, the oldest that never worked makes room.
    pub(crate) fn path_mut(&mut self, route: Route, now: Millis) -> Option<&mut Path> {
        if self.path(route).is_none() {
            if self.paths.len() == PATHS_MAX {
                let is_spare = |it: &Path| !it.is_usable(now) && !self.is_listed(it);
                self.paths.remove(self.paths.iter().position(is_spare)?);
            }
            self.paths.push(Path::new(route));
        }
        self.paths.iter_mut().find(|path| path.route == route)
    }

    pub(crate) fn is_listed(&self, path: &Path) -> bool {
        path.address().is_some_and(|address| self.endpoints.contains(&address))
    }

    /// The best path that needs no relay.
    pub(crate) fn direct(&self, now: Millis) -> Option<&Path> {
        let usable = self.paths.iter().filter(|it| it.address().is_some() && it.is_usable(now));
        usable.min_by_key(|path| (path.rank(), Some(path.route) != self.current))
    }

    pub(crate) fn udp(&self, now: Millis) -> impl Iterator<Item = &Path> {
        self.paths.iter().filter(move |path| path.is_udp() && path.is_usable(now))
    }

    /// `relays` are those that this node reaches, the nearest first.
    pub(crate) fn best_relay(&self, relays: &[u32], now: Millis) -> Option<Route> {
        relays.iter().map(|relay| Route::Relay(*relay)).min_by_key(|route| {
            let path = self.path(*route);
            let has_failed = path.is_some_and(|path| path.has_failed(now));
            (has_failed, !path.is_some_and(Path::has_answered), Some(*route) != self.current)
        })
    }

    /// Packets are sent on a guess if no path is known to work.
    pub(crate) fn choose(&self, relays: &[u32], now: Millis) -> Option<Route> {
        let listed = || self.endpoints.first().map(|address| Route::Direct(*address));
        let direct = self.direct(now).map(|path| path.route);
        direct.or_else(|| self.best_relay(relays, now)).or_else(listed)
    }
}
