//! Holds one peer's WireGuard session, endpoint and counters.
//!
//! Once a peer has been removed it has no session, even if a thread still holds a reference to it.

use std::net::{Ipv4Addr, SocketAddr};
use std::num::NonZeroU16;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use boringtun::noise::rate_limiter::RateLimiter;
use boringtun::noise::{Tunn, TunnResult};
use parking_lot::{Mutex, MutexGuard};

use crate::counters::{Counters, DropCounters, TrafficCounters};
use crate::far::routes::virtual_number;
use crate::key::{PrivateKey, PublicKey};

/// The configuration of a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerConfig {
    pub key: PublicKey,
    /// Where it listens, or `None` to learn that from its packets.
    pub endpoint: Option<SocketAddr>,
    /// Its only address inside the tunnel.
    pub address: Ipv4Addr,
    /// Seconds between keepalive packets, which hold NAT mappings open.
    pub keepalive: Option<NonZeroU16>,
}

/// The current state of a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerStatus {
    pub key: PublicKey,
    pub address: Ipv4Addr,
    /// The source of its last packet, or else its configured endpoint.
    pub endpoint: Option<SocketAddr>,
    /// The time since the last handshake, if there was one.
    pub handshake_age: Option<Duration>,
    /// `true` if there is a session, so that packets can be sent at once.
    pub has_session: bool,
    pub traffic: TrafficCounters,
    pub drops: DropCounters,
}

pub(crate) struct Peer {
    pub(crate) config: PeerConfig,
    /// Its 24-bit index in the protocol.
    pub(crate) index: u32,
    pub(crate) counters: Counters,
    /// This node lets the peer retry a handshake first.
    pub(crate) yields: bool,
    /// When to try GSO again, in milliseconds since the start. Zero means that it is enabled.
    no_gso_until: AtomicU64,
    created_at: Instant,
    state: Mutex<PeerState>,
}

/// The mutable state of a peer.
pub(crate) struct PeerState {
    /// `None` once the peer is removed. Boxed: it is 11 KiB.
    tunn: Option<Box<Tunn>>,
    pub(crate) endpoint: Option<SocketAddr>,
    /// The endpoint that was last configured, as opposed to a learned one.
    configured_endpoint: Option<SocketAddr>,
    handshake: Option<Instant>,
    /// Packets that wait for a session.
    parked: usize,
    /// When we last responded to this peer's stale initiation with one of our own.
    answered: Option<Instant>,
    /// How many extra handshake initiations have been sent.
    early: u8,
}

/// The number of packets that wait for a session, across all peers.
#[derive(Debug, Default)]
pub(crate) struct ParkedTotal(AtomicUsize);

impl Peer {
    pub(crate) fn new(
        config: PeerConfig,
        index: u32,
        own: &PrivateKey,
        yields: bool,
        limiter: &Arc<RateLimiter>,
    ) -> Self {
        let keepalive = config.keepalive.map(NonZeroU16::get);
        let limiter = Some(Arc::clone(limiter));
        let tunn = Tunn::new(own.secret(), config.key.point(), None, keepalive, index, limiter);
        let state = PeerState {
            tunn: Some(Box::new(tunn)),
            endpoint: config.endpoint,
            configured_endpoint: config.endpoint,
            handshake: None,
            parked: 0,
            answered: None,
            early: 0,
        };
        Self {
            config,
            index,
            counters: Counters::default(),
            yields,
            no_gso_until: AtomicU64::new(0),
            created_at: Instant::now(),
            state: Mutex::new(state),
        }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, PeerState> {
        self.state.lock()
    }

    /// Returns `true` if `config` changes nothing except the endpoint.
    pub(crate) fn matches(&self, config: &PeerConfig) -> bool {
        let PeerConfig { key, endpoint: _, address, keepalive } = self.config;
        (key, address, keepalive) == (config.key, config.address, config.keepalive)
    }

    /// Applies a configured endpoint if it differs from the previously configured one.
    pub(crate) fn set_endpoint(&self, endpoint: Option<SocketAddr>) {
        let mut state = self.state();
        if state.configured_endpoint != endpoint {
            state.configured_endpoint = endpoint;
            state.endpoint = endpoint.or(state.endpoint);
        }
    }

    /// Returns how long the peer has had to respond.
    pub(crate) fn age(&self) -> Duration {
        let head_start = if self.yields { HEAD_START } else { Duration::ZERO };
        self.created_at.elapsed().saturating_sub(head_start)
    }

    /// Closes its session at once.
    pub(crate) fn remove(&self, parking: &ParkedTotal) {
        let mut state = self.state();
        state.unpark(parking);
        state.tunn = None;
    }

    /// Returns `true` if datagrams to this peer are currently sent one by one.
    pub(crate) fn is_gso_disabled(&self) -> bool {
        let until = self.no_gso_until.load(Ordering::Relaxed);
        until != 0 && (self.created_at.elapsed().as_millis() as u64) < until
    }

    pub(crate) fn disable_gso(&self) {
        let until = self.created_at.elapsed() + NO_GSO_PERIOD;
        self.no_gso_until.store(until.as_millis() as u64, Ordering::Relaxed);
    }

    pub(crate) fn status(&self) -> PeerStatus {
        let state = self.state();
        PeerStatus {
            key: self.config.key,
            address: self.config.address,
            endpoint: state.endpoint,
            handshake_age: state.handshake.map(|at| at.elapsed()),
            has_session: state.has_session(),
            traffic: self.counters.traffic(),
            drops: self.counters.drops(),
        }
    }
}

impl PeerState {
    pub(crate) fn tunn(&mut self) -> Option<&mut Tunn> {
        self.tunn.as_deref_mut()
    }

    pub(crate) fn has_session(&self) -> bool {
        self.tunn.as_ref().is_some_and(|tunn| tunn.time_since_last_handshake().is_some())
    }

    /// Records the source of an authenticated packet. Only probes change the path to a peer with a
    /// virtual address.
    pub(crate) fn learn_endpoint(&mut self, from: SocketAddr) {
        if self.endpoint != Some(from) && self.endpoint.and_then(virtual_number).is_none() {
            self.endpoint = Some(from);
        }
    }

    pub(crate) fn record_handshake(&mut self) {
        self.handshake = Some(Instant::now());
    }

    /// Returns `true` if another packet may wait for the session.
    pub(crate) fn may_park(&self, parking: &ParkedTotal) -> bool {
        self.parked < PARKED_MAX && parking.0.load(Ordering::Relaxed) < PARKED_TOTAL_MAX
    }

    pub(crate) fn park(&mut self, parking: &ParkedTotal) {
        self.parked += 1;
        parking.0.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn has_parked(&self) -> bool {
        self.parked > 0
    }

    /// Records that no packets are waiting any more.
    pub(crate) fn unpark(&mut self, parking: &ParkedTotal) {
        parking.0.fetch_sub(self.parked, Ordering::Relaxed);
        self.parked = 0;
    }

    /// Returns `true` if an initiation with a stale timestamp should be answered with our own
    /// initiation. The peer's clock may have been set back, and it will accept ours. It could also
    /// be a replay, so this is rate-limited.
    pub(crate) fn may_answer_stale(&mut self) -> bool {
        let due = self.answered.is_none_or(|at| at.elapsed() >= ANSWER_PERIOD);
        if due {
            self.answered = Some(Instant::now());
        }
        due
    }

    /// Repeats the initiation soon after the first, while there is no session. This helps if the
    /// peer learns about this node slightly later, or if two initiations crossed and each side
    /// dropped its own. The protocol itself retries only after five seconds, and not at all in the
    /// second case.
    pub(crate) fn initiate_early<'a>(
        &mut self,
        age: Duration,
        into: &'a mut [u8],
    ) -> Option<&'a mut [u8]> {
        let due = usize::from(self.early) < EARLY_RETRIES.len()
            && age >= EARLY_RETRIES[usize::from(self.early)];
        if !due || self.has_session() {
            return None;
        }
        self.early += 1;
        self.initiate(into)
    }

    /// Creates an initiation if the peer's endpoint is known.
    pub(crate) fn initiate<'a>(&mut self, into: &'a mut [u8]) -> Option<&'a mut [u8]> {
        self.endpoint?;
        match self.tunn()?.format_handshake_initiation(into, true) {
            TunnResult::WriteToNetwork(message) => Some(message),
            _ => None,
        }
    }
}

/// How long datagrams are sent one by one after the kernel has rejected a segmented send.
const NO_GSO_PERIOD: Duration = Duration::from_secs(10);
const ANSWER_PERIOD: Duration = Duration::from_secs(1);
const EARLY_RETRIES: [Duration; 4] = [
    Duration::from_millis(250),
    Duration::from_millis(1000),
    Duration::from_millis(3000),
    Duration::from_millis(7000),
];
/// Keeps two peers from retrying at the same time.
const HEAD_START: Duration = Duration::from_millis(300);
/// Enough for the first burst of a connection. The sender retransmits the rest.
const PARKED_MAX: usize = 64;
/// About 1.5 MB.
const PARKED_TOTAL_MAX: usize = 1024;
