//! Runs `traversal` for a tunnel whose peers are in other sites, and relays their datagrams.
//!
//! WireGuard knows each such peer by a virtual address that never changes. The socket replaces it
//! with the current route, so a session survives every change of path.

mod cipher;
pub(crate) mod routes;

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use base::Millis;
use parking_lot::Mutex;
use ring::rand::{SystemRandom, generate};
use traversal::datagram::{HEADER_BYTES, Header};
use traversal::{Message, PathStatus, Paths, Route, Settings};

use self::cipher::PeerCipher;
use self::routes::{RouteTable, SharedRoutes, number_of};
use crate::engine::Shared;
use crate::peer::Peer;
use crate::{DropCause, PeerConfig, PrivateKey, TunnelError};

/// Enough for two routers at home, and too little to cross the internet.
const SHORT_TTL: i32 = 3;
/// The pause between handshakes that get no response. The two sides differ, so that they don't
/// keep crossing.
const HANDSHAKE_PAUSES: [Duration; 2] = [Duration::from_millis(450), Duration::from_millis(700)];
/// The handshakes that are tried on a new route, even without traffic.
const HANDSHAKES_PER_ROUTE: u8 = 4;

/// The paths to a tunnel's peers.
pub(crate) struct FarPaths {
    number: u32,
    started: Instant,
    state: Mutex<State>,
    pub(crate) routes: SharedRoutes,
    pub(crate) relayed_bytes: AtomicU64,
}

struct State {
    paths: Paths,
    is_relay: bool,
    ciphers: HashMap<u32, PeerCipher>,
    progress: HashMap<u32, Progress>,
}

/// A peer's state at the last tick.
#[derive(Default)]
struct Progress {
    sent: u64,
    received: u64,
    route: Option<Route>,
    handshakes_left: u8,
    handshake_at: Option<Instant>,
}

impl FarPaths {
    pub(crate) fn new(number: u32) -> Result<Self, TunnelError> {
        let secret = generate(&SystemRandom::new()).map_err(|_| TunnelError::Entropy)?;
        let state = State {
            paths: Paths::new(secret.expose()),
            is_relay: false,
            ciphers: HashMap::new(),
            progress: HashMap::new(),
        };
        Ok(Self {
            number,
            started: Instant::now(),
            state: Mutex::new(state),
            routes: SharedRoutes::default(),
            relayed_bytes: AtomicU64::new(0),
        })
    }

    fn now(&self) -> Millis {
        Millis::from_duration(self.started.elapsed())
    }

    pub(crate) fn configure(
        &self,
        shared: &Shared,
        key: &PrivateKey,
        settings: Settings,
        peers: &[PeerConfig],
    ) {
        let mut state = self.state.lock();
        let mut known = std::mem::take(&mut state.ciphers);
        let mut endpoints = BTreeMap::new();
        for peer in peers {
            let number = number_of(peer.address);
            let kept = known.remove(&number).filter(|cipher| cipher.peer == peer.key);
            if kept.is_none() {
                state.progress.remove(&number);
            }
            if let Some(cipher) = kept.or_else(|| PeerCipher::new(key, peer.key)) {
                state.ciphers.insert(number, cipher);
                endpoints.insert(number, peer.endpoint);
            }
        }
        state.progress.retain(|number, _| endpoints.contains_key(number));
        state.is_relay = settings.is_relay;
        state.paths.configure(settings, &endpoints);
        state.paths.tick(self.now());
        self.flush(shared, &mut state);
    }

    pub(crate) fn statuses(&self) -> Vec<PathStatus> {
        self.state.lock().paths.statuses(self.now())
    }

    /// Runs the timers. Returns the peers that should get a handshake now.
    pub(crate) fn tick(&self, shared: &Shared) -> Vec<Arc<Peer>> {
        let now = self.now();
        let table = shared.tables.newest();
        let mut state = self.state.lock();
        let routes: HashMap<u32, Route> = state.paths.routes().collect();
        let mut due = Vec::new();
        for peer in &table.peers {
            let number = number_of(peer.config.address);
            let traffic = peer.counters.traffic();
            let progress = state.progress.entry(number).or_default();
            let since =
                |last: &mut u64, total: u64| total.saturating_sub(std::mem::replace(last, total));
            let sent = since(&mut progress.sent, traffic.sent_packets);
            let received = since(&mut progress.received, traffic.received_packets);
            if progress.needs_handshake(peer, routes.get(&number).copied(), sent > 0) {
                due.push(Arc::clone(peer));
            }
            state.paths.record_traffic(number, sent, received, now);
        }
        state.paths.tick(now);
        self.flush(shared, &mut state);
        due
    }

    /// Publishes changed routes, and sends the waiting messages.
    fn flush(&self, shared: &Shared, state: &mut State) {
        if state.paths.take_changed() {
            *self.routes.write() = RouteTable::new(&state.paths, state.is_relay, self.now());
        }
        for outgoing in state.paths.take_outgoing() {
            let header = Header::Control(self.number).to_bytes();
            let cipher = state.ciphers.get(&outgoing.peer);
            let Some(sealed) = cipher.and_then(|it| it.seal(header, outgoing.message.encode()))
            else {
                continue;
            };
            let Some(hop) = self.routes.read().resolve(outgoing.peer, outgoing.route) else {
                continue;
            };
            // Many of the addresses that are tried can't be reached, and silence reports that.
            let _ = match outgoing.is_short_lived {
                true => shared.socket.send_with_ttl(&sealed, hop.address, SHORT_TTL),
                false => shared.socket.send_to_hop(&sealed, sealed.len(), hop),
            };
        }
    }

    /// Handles a datagram that has the header `Control(sender)`.
    pub(crate) fn receive(&self, shared: &Shared, sender: u32, datagram: &[u8], route: Route) {
        let mut state = self.state.lock();
        let Some(cipher) = state.ciphers.get(&sender) else {
            return shared.counters.count_drop(DropCause::UnknownPeer);
        };
        let Some(bytes) = cipher.open(datagram) else {
            return shared.counters.count_drop(DropCause::Forged);
        };
        if let Some(message) = Message::decode(&bytes) {
            state.paths.receive(sender, route, message, self.now());
            self.flush(shared, &mut state);
        }
    }

    /// Any local process can send this, so the path still has to answer probes.
    pub(crate) fn add_stream(&self, shared: &Shared, number: u32, from: SocketAddr) {
        if !from.ip().is_loopback() {
            return shared.counters.count_drop(DropCause::Garbage);
        }
        let mut state = self.state.lock();
        state.paths.add_stream(number, from, self.now());
        self.flush(shared, &mut state);
    }

    /// Passes datagrams of `size` bytes on to the node `to`, if both ends are members. Each leaves
    /// as large as it came, with the sender's number in place of the receiver's.
    pub(crate) fn forward(
        &self,
        shared: &Shared,
        to: u32,
        all: &[u8],
        size: usize,
        from: SocketAddr,
    ) {
        let Some((sender, address)) = self.routes.read().forwarding(from, to) else {
            return shared.counters.count_drop(DropCause::UnknownPeer);
        };
        let mut copy = all.to_vec();
        for datagram in copy.chunks_mut(size) {
            datagram[..HEADER_BYTES].copy_from_slice(&Header::Relayed(sender).to_bytes());
        }
        match shared.socket.send_all(&copy, size, address) {
            Ok(()) => _ = self.relayed_bytes.fetch_add(copy.len() as u64, Ordering::Relaxed),
            Err(_) => shared.counters.count_drop(DropCause::SendFailed),
        }
    }
}

impl Progress {
    /// WireGuard only repeats a handshake after five seconds, but the first ones are often lost
    /// because there is no path yet.
    fn needs_handshake(&mut self, peer: &Peer, route: Option<Route>, has_sent: bool) -> bool {
        if std::mem::replace(&mut self.route, route) != route || has_sent {
            self.handshakes_left = HANDSHAKES_PER_ROUTE;
        }
        let pause = HANDSHAKE_PAUSES[usize::from(peer.yields)];
        let is_due = route.is_some()
            && self.handshakes_left > 0
            && self.handshake_at.is_none_or(|at| at.elapsed() >= pause)
            && !peer.state().has_session();
        if is_due {
            self.handshakes_left -= 1;
            self.handshake_at = Some(Instant::now());
        }
        is_due
    }
}
