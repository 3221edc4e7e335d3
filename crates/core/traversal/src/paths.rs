//! The state machine for all of a node's peers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use base::Millis;
use sha2::{Digest as _, Sha256};

use crate::message::OFFERED_MAX;
use crate::path::Path;
use crate::peer::Peer;
use crate::punch::{self, PUNCH_TIME};
use crate::{Message, Obstacle, Outgoing, PathStatus, Route, Settings};

/// The periods of probes on a path that is in use, and on an idle path to or from a relay.
const ACTIVE_PERIOD: u64 = 750;
const LINK_PERIOD: u64 = 10_000;
/// The period for a known address that doesn't work, while the pair has traffic.
const RETRY_PERIOD: u64 = 2_000;
/// How long an address is remembered without a reply.
const KEEP_TIME: u64 = 5_000;
/// After this time without a reply, TCP is prepared in case the path fails.
const DOUBT_TIME: u64 = 400;

/// The paths from this node to its peers, by node number.
#[derive(Debug)]
pub struct Paths {
    settings: Settings,
    peers: BTreeMap<u32, Peer>,
    outbox: Outbox,
    has_changed: bool,
}

#[derive(Debug)]
struct Outbox {
    secret: [u8; 32],
    tokens_used: u64,
    messages: Vec<Outgoing>,
}

impl Outbox {
    fn push(&mut self, peer: u32, route: Route, message: Message) {
        self.messages.push(Outgoing { peer, route, message, is_short_lived: false });
    }

    /// A peer that could guess the tokens could claim another node's address as its own.
    fn token(&mut self, path: &mut Path, now: Millis) -> u64 {
        self.tokens_used += 1;
        let hash =
            Sha256::new().chain_update(self.secret).chain_update(self.tokens_used.to_be_bytes());
        let token = hash.finalize().first_chunk().map_or(0, |it| u64::from_be_bytes(*it)).max(1);
        path.record_probe(token, now);
        token
    }

    fn probe(&mut self, peer: u32, path: &mut Path, is_full: bool, now: Millis) {
        let token = self.token(path, now);
        path.expect_reply(is_full, now);
        self.push(peer, path.route, Message::Probe { token, replies_to: 0, seen: None, is_full });
    }
}

impl Paths {
    /// `secret` must be random, because the probes' tokens are derived from it.
    #[must_use]
    pub fn new(secret: [u8; 32]) -> Self {
        let outbox = Outbox { secret, tokens_used: 0, messages: Vec::new() };
        Self { settings: Settings::default(), peers: BTreeMap::new(), outbox, has_changed: false }
    }

    /// Replaces the settings and the peers. A peer's address is given if the managers know one.
    pub fn configure(&mut self, settings: Settings, peers: &BTreeMap<u32, Option<SocketAddr>>) {
        let has_moved = settings.local != self.settings.local;
        self.peers.retain(|number, _| peers.contains_key(number));
        for (number, endpoint) in peers {
            let peer = self.peers.entry(*number).or_default();
            let as_relay = settings.relays.get(number).into_iter().flatten();
            peer.endpoints = endpoint.iter().chain(as_relay).copied().collect();
            if has_moved {
                peer.punch.reset();
            }
        }
        self.settings = settings;
        self.has_changed = true;
    }

    /// Counts the tunnel's packets since the last tick.
    pub fn record_traffic(&mut self, number: u32, sent: u64, received: u64, now: Millis) {
        if let Some(peer) = self.peers.get_mut(&number) {
            peer.record_traffic(sent, received, now);
        }
    }

    /// Adds the loopback address of a TCP connection to a peer. Repeat this while it is open.
    pub fn add_stream(&mut self, number: u32, address: SocketAddr, now: Millis) {
        let peer = self.peers.get_mut(&number);
        let Some(path) = peer.and_then(|it| it.path_mut(Route::Direct(address), now)) else {
            return;
        };
        path.kept_until = Millis(now.0 + KEEP_TIME);
        if !path.is_usable(now) {
            self.outbox.probe(number, path, false, now);
        }
    }

    /// Returns the messages to send.
    pub fn take_outgoing(&mut self) -> Vec<Outgoing> {
        std::mem::take(&mut self.outbox.messages)
    }

    /// Returns `true` if the routes or the senders may have changed since the last call.
    pub fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    /// Where to send each peer's packets.
    pub fn routes(&self) -> impl Iterator<Item = (u32, Route)> {
        self.peers.iter().filter_map(|(number, peer)| Some((*number, peer.current?)))
    }

    /// The addresses that are known to be a peer's. A relay serves no others.
    pub fn senders(&self, now: Millis) -> impl Iterator<Item = (SocketAddr, u32)> {
        self.peers.iter().flat_map(move |(number, peer)| {
            let usable = peer.paths.iter().filter(move |path| path.is_usable(now));
            usable.filter_map(move |path| Some((path.address()?, *number)))
        })
    }

    fn relays(&self) -> impl Iterator<Item = (u32, &Peer)> {
        self.settings.relays.keys().filter_map(|number| Some((*number, self.peers.get(number)?)))
    }

    /// The relays that this node reaches: those with UDP first, and then by distance.
    fn reachable_relays(&self, now: Millis) -> Vec<u32> {
        let links = self.relays().filter_map(|(number, peer)| Some((number, peer.direct(now)?)));
        let mut links: Vec<_> = links.collect();
        links.sort_by_key(|(_, path)| (!path.is_udp(), path.round_trip));
        links.into_iter().map(|(number, _)| number).collect()
    }

    fn has_udp(&self, now: Millis) -> bool {
        self.settings.is_relay || self.relays().any(|(_, peer)| peer.udp(now).next().is_some())
    }

    fn seen_addresses(&self, now: Millis) -> impl Iterator<Item = SocketAddr> {
        self.relays().flat_map(move |(_, peer)| peer.udp(now)).filter_map(|path| path.seen)
    }

    /// The addresses that relays see, and then this host's own.
    fn own_addresses(&self, now: Millis) -> Vec<SocketAddr> {
        let mut all = Vec::new();
        for address in self.seen_addresses(now).chain(self.settings.local.iter().copied()) {
            if all.len() < OFFERED_MAX && !all.contains(&address) {
                all.push(address);
            }
        }
        all
    }

    /// Sends the probes and offers that are due, and chooses the routes again.
    pub fn tick(&mut self, now: Millis) {
        let relays = self.reachable_relays(now);
        let is_busy = self.peers.values().any(|peer| peer.needs_probes(now));
        let addresses = self.own_addresses(now);
        let offer = Message::Offer { addresses, is_open: false, has_udp: self.has_udp(now) };
        for (number, peer) in &mut self.peers {
            let is_relay = self.settings.relays.contains_key(number);
            let is_urgent = peer.needs_probes(now) || is_relay && is_busy;
            let is_link = is_relay || self.settings.is_relay;
            let others: Vec<u32> = relays.iter().copied().filter(|it| it != number).collect();
            probe_paths(&mut self.outbox, (*number, peer), (is_urgent, is_link), &others, now);
            if peer.udp(now).next().is_some() {
                peer.punch.reset();
            } else if let Some(relay) =
                peer.best_relay(&others, now).filter(|_| peer.is_active(now))
                && peer.punch.start(now)
            {
                self.outbox.push(*number, relay, offer.clone());
            }
        }
        self.choose_routes(now);
    }

    fn choose_routes(&mut self, now: Millis) {
        let relays = self.reachable_relays(now);
        for (number, peer) in &mut self.peers {
            let others: Vec<u32> = relays.iter().copied().filter(|it| it != number).collect();
            let route = peer.choose(&others, now);
            self.has_changed |= std::mem::replace(&mut peer.current, route) != route;
        }
    }

    /// Handles a message that is known to be from this peer, although it may be a replay.
    pub fn receive(&mut self, number: u32, route: Route, message: Message, now: Millis) {
        match message {
            Message::Probe { token, replies_to, seen, is_full } => {
                let is_stale = replies_to != 0 && !self.is_pending(number, replies_to);
                let is_proven = self.handle_reply(number, (replies_to, seen, is_full), now);
                if token != 0 {
                    self.reply(number, route, (token, is_full), is_stale, now);
                }
                if is_proven {
                    self.has_changed = true;
                    self.choose_routes(now);
                }
            }
            Message::Offer { addresses, is_open, has_udp } => {
                self.handle_offer(number, route, &addresses, is_open, now);
                if let Some(peer) = self.peers.get_mut(&number) {
                    peer.punch.peer_lacks_udp = !has_udp;
                }
            }
        }
    }

    fn is_pending(&self, number: u32, token: u64) -> bool {
        self.peers.get(&number).is_some_and(|peer| peer.paths.iter().any(|it| it.is_pending(token)))
    }

    /// The source of a probe is one more address to try. It may be forged, so the test goes into
    /// the reply: an address that hasn't answered never gets more than it has sent.
    ///
    /// A stale probe, which replies to a forgotten token, gets no test. Otherwise a backlog would
    /// circle between two nodes forever, each new token displacing one whose reply is on its way.
    fn reply(
        &mut self,
        number: u32,
        route: Route,
        (replies_to, is_full): (u64, bool),
        is_stale: bool,
        now: Millis,
    ) {
        let peer = self.peers.get_mut(&number);
        let Some(path) = peer.and_then(|peer| peer.path_mut(route, now)) else { return };
        path.kept_until = path.kept_until.max(Millis(now.0 + KEEP_TIME));
        let is_new = !path.has_answered() || path.has_failed(now);
        let needs_test = is_new || !path.is_usable(now) && now >= path.tried_until;
        let token = if needs_test && !is_stale { self.outbox.token(path, now) } else { 0 };
        let seen = path.address();
        self.outbox.push(number, route, Message::Probe { token, replies_to, seen, is_full });
    }

    /// Returns `true` if a path has become usable or preferable.
    fn handle_reply(
        &mut self,
        number: u32,
        (token, seen, is_full): (u64, Option<SocketAddr>, bool),
        now: Millis,
    ) -> bool {
        let Some(peer) = self.peers.get_mut(&number) else { return false };
        let mut paths = peer.paths.iter_mut();
        let answered = paths.find_map(|path| {
            let before = (path.is_usable(now), path.is_doubted);
            path.record_reply(token, is_full, now).then_some((path, before))
        });
        let Some((path, (was_usable, was_doubted))) = answered else { return false };
        let has_moved = std::mem::replace(&mut path.seen, seen) != seen;
        let is_usable = path.is_usable(now);
        if !is_usable && now >= path.kept_until.min(path.tried_until) {
            path.tried_until = Millis(now.0 + PUNCH_TIME / 3);
            path.kept_until = Millis(now.0 + KEEP_TIME);
        }
        if !is_usable && !is_full {
            self.outbox.probe(number, path, true, now);
        }
        let route = path.route;
        if is_usable && !was_usable && path.address().is_some() {
            let others = peer.paths.iter_mut().filter(|it| it.route != route && it.is_usable(now));
            others.filter(|it| it.address().is_some()).for_each(|it| it.is_doubted = true);
        }
        if has_moved && self.settings.relays.contains_key(&number) {
            self.peers.values_mut().for_each(|peer| peer.punch.reset());
        }
        is_usable && (!was_usable || was_doubted)
    }

    fn handle_offer(
        &mut self,
        number: u32,
        route: Route,
        offered: &[SocketAddr],
        is_open: bool,
        now: Millis,
    ) {
        let addresses = self.own_addresses(now);
        let seen: BTreeSet<_> = self.seen_addresses(now).collect();
        let candidates = punch::candidates(offered, &addresses, &seen, &self.settings);
        let has_udp = self.has_udp(now);
        let Some(peer) = self.peers.get_mut(&number) else { return };
        peer.punch.has_other_family = punch::has_other_family(offered, &addresses);
        if peer.punch.open(now) {
            let message = Message::Probe { token: 0, replies_to: 0, seen: None, is_full: false };
            self.outbox.messages.extend(candidates.iter().map(|address| Outgoing {
                peer: number,
                route: Route::Direct(*address),
                message: message.clone(),
                is_short_lived: true,
            }));
            self.outbox.push(number, route, Message::Offer { addresses, is_open: true, has_udp });
        }
        if !is_open || !peer.punch.accept_addresses(now) {
            return;
        }
        // Only the latest addresses are tried, which bounds the probes that a peer can cause.
        let is_outdated = |it: &&mut Path| it.address().is_some_and(|at| !candidates.contains(&at));
        for path in peer.paths.iter_mut().filter(is_outdated).filter(|it| !it.has_answered()) {
            path.tried_until = Millis::ZERO;
        }
        for address in candidates {
            let Some(path) = peer.path_mut(Route::Direct(address), now) else { continue };
            path.tried_until = Millis(now.0 + PUNCH_TIME);
            path.kept_until = Millis(now.0 + KEEP_TIME);
            if path.is_due(now, None) {
                self.outbox.probe(number, path, false, now);
            }
        }
    }

    #[must_use]
    pub fn statuses(&self, now: Millis) -> Vec<PathStatus> {
        let has_udp = self.has_udp(now);
        let status = |(number, peer): (&u32, &Peer)| {
            let path = peer.current.and_then(|route| peer.path(route));
            let works = |route: &Route| match route {
                Route::Direct(_) => path.is_some_and(|path| path.is_usable(now)),
                Route::Relay(_) => !path.is_some_and(|path| path.has_failed(now)),
            };
            let obstacle = match peer.direct(now) {
                Some(path) if path.is_udp() => None,
                _ if !has_udp => Some(Obstacle::NoUdpHere),
                Some(_) => Some(Obstacle::NoUdpThere),
                None => Some(peer.punch.obstacle(peer.is_active(now))),
            };
            PathStatus {
                number: *number,
                route: peer.current.filter(works),
                round_trip: path.and_then(|path| path.round_trip),
                obstacle,
                needs_tcp: peer.udp(now).all(|path| path.is_silent_for(now, DOUBT_TIME)),
            }
        };
        self.peers.iter().map(status).collect()
    }
}

/// Probes one peer's paths. `is_link` means that one of the two nodes is a relay.
fn probe_paths(
    outbox: &mut Outbox,
    (number, peer): (u32, &mut Peer),
    (is_urgent, is_link): (bool, bool),
    relays: &[u32],
    now: Millis,
) {
    let needs_relay = is_urgent && peer.direct(now).is_none();
    let listed = peer.endpoints.clone().into_iter().map(Route::Direct);
    for route in listed.chain(relays.iter().filter(|_| needs_relay).map(|it| Route::Relay(*it))) {
        peer.path_mut(route, now);
    }
    let has_udp = peer.udp(now).next().is_some();
    let Peer { paths, endpoints, .. } = peer;
    paths.retain_mut(|path| {
        let is_listed = path.address().is_some_and(|address| endpoints.contains(&address));
        let is_usable = path.is_usable(now);
        let period = match path.route {
            Route::Relay(relay) if !relays.contains(&relay) => return false,
            Route::Relay(_) => needs_relay.then_some(ACTIVE_PERIOD),
            _ if is_usable && is_urgent => Some(ACTIVE_PERIOD),
            _ if is_usable => is_link.then_some(LINK_PERIOD),
            _ if !is_listed && now >= path.kept_until => return false,
            _ if !is_listed || has_udp => None,
            // The peer may only just be learning about this node.
            _ if (is_urgent || is_link) && !path.has_failed(now) => Some(crate::TICK.0),
            _ if is_urgent => Some(RETRY_PERIOD),
            _ => is_link.then_some(LINK_PERIOD),
        };
        if path.is_due(now, period) {
            outbox.probe(number, path, false, now);
            if is_usable && path.needs_full_probe(now, is_urgent) {
                outbox.probe(number, path, true, now);
            }
        }
        true
    });
}
