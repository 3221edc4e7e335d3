//! Runs one node's WireGuard tunnel for one key, with its threads and its peers.
//!
//! Once the engine has been stopped or dropped, none of its threads runs and no packet passes.

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread::JoinHandle;

use boringtun::noise::rate_limiter::RateLimiter;
use boringtun::x25519;
use parking_lot::{Mutex, MutexGuard};
use traversal::{PathStatus, Settings};

use crate::counters::{Counters, DropCause, DropCounters, TrafficCounters};
use crate::far::FarPaths;
use crate::far::routes::{number_of, virtual_address};
use crate::key::{PrivateKey, PublicKey};
use crate::peer::{ParkedTotal, Peer, PeerConfig, PeerStatus};
use crate::peer_table::{PeerTable, SharedPeerTable, check_peers};
use crate::sys::StopSignal;
use crate::threads::ThreadMode;
use crate::timers::NewPeers;
use crate::transmit::Outbound;
use crate::tun::{Offload, Tun};
use crate::udp::TunnelSocket;
use crate::{TunnelError, threads, timers};

/// The settings that an engine starts with.
#[derive(Debug, Clone, Copy)]
pub struct TunnelOptions {
    /// This node's only address inside the tunnel.
    pub address: Ipv4Addr,
    /// Handshakes accepted per second before senders must prove their address. Twice the number of
    /// nodes lets all of them start at once.
    pub handshakes_per_second: u32,
}

/// A running tunnel.
#[derive(Debug)]
pub struct TunnelEngine {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
    next_index: AtomicU32,
    changing: Mutex<()>,
}

/// The current state of an engine.
#[derive(Debug, Clone)]
pub struct TunnelStatus {
    pub key: PublicKey,
    pub peers: Vec<PeerStatus>,
    pub traffic: TrafficCounters,
    /// All drops, including packets that belong to no peer.
    pub drops: DropCounters,
    pub offload: Offload,
    /// Why the tunnel has stopped working, if its device or socket is gone.
    pub failure: Option<String>,
    /// The paths to peers in other sites, and the bytes that were relayed between them.
    pub paths: Vec<PathStatus>,
    pub relayed_bytes: u64,
}

/// State that the engine's threads share.
pub(crate) struct Shared {
    pub(crate) tun: Tun,
    pub(crate) socket: TunnelSocket,
    pub(crate) address: Ipv4Addr,
    key: PrivateKey,
    pub(crate) secret: x25519::StaticSecret,
    pub(crate) public: x25519::PublicKey,
    pub(crate) limiter: Arc<RateLimiter>,
    pub(crate) tables: SharedPeerTable,
    pub(crate) counters: Counters,
    pub(crate) parking: ParkedTotal,
    pub(crate) newcomers: NewPeers,
    pub(crate) turns: ThreadMode,
    pub(crate) wake: StopSignal,
    pub(crate) far: Option<FarPaths>,
    outbound: Mutex<Outbound>,
    stopped: AtomicBool,
    failure: Mutex<Option<String>>,
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shared").field("tun", &self.tun).finish_non_exhaustive()
    }
}

impl TunnelEngine {
    /// Starts the engine without any peers.
    pub fn start(
        key: &PrivateKey,
        tun: Tun,
        socket: TunnelSocket,
        options: TunnelOptions,
    ) -> Result<Self, TunnelError> {
        Self::start_with(key, tun, socket, options, None)
    }

    /// Starts an engine for peers in other sites. Configure it with [`Self::set_far_peers`].
    pub fn start_far(
        key: &PrivateKey,
        tun: Tun,
        mut socket: TunnelSocket,
        options: TunnelOptions,
    ) -> Result<Self, TunnelError> {
        let far = FarPaths::new(number_of(options.address))?;
        socket.use_routes(Arc::clone(&far.routes)).map_err(TunnelError::Start)?;
        Self::start_with(key, tun, socket, options, Some(far))
    }

    fn start_with(
        key: &PrivateKey,
        tun: Tun,
        socket: TunnelSocket,
        options: TunnelOptions,
        far: Option<FarPaths>,
    ) -> Result<Self, TunnelError> {
        let public = key.public().point();
        // Each handshake counts twice: once to find its sender, and once to respond.
        let limit = 2 * u64::from(options.handshakes_per_second.max(1));
        let tables = SharedPeerTable::default();
        let shared = Arc::new(Shared {
            tun,
            socket,
            address: options.address,
            secret: key.secret(),
            key: key.clone(),
            public,
            limiter: Arc::new(RateLimiter::new(&public, limit)),
            outbound: Mutex::new(Outbound::new(&tables)),
            tables,
            counters: Counters::default(),
            parking: ParkedTotal::default(),
            newcomers: NewPeers::default(),
            turns: ThreadMode::default(),
            wake: StopSignal::new().map_err(TunnelError::Start)?,
            far,
            stopped: AtomicBool::new(false),
            failure: Mutex::new(None),
        });
        let mut engine = Self {
            shared,
            threads: Vec::new(),
            next_index: AtomicU32::new(1),
            changing: Mutex::new(()),
        };
        engine.spawn("tunnel-both", threads::run_socket_thread)?;
        engine.spawn("tunnel-device", threads::run_device_thread)?;
        engine.spawn("tunnel-time", |shared| {
            timers::run(shared);
            Ok(())
        })?;
        Ok(engine)
    }

    fn spawn(
        &mut self,
        name: &str,
        work: fn(&Shared) -> std::io::Result<()>,
    ) -> Result<(), TunnelError> {
        let shared = Arc::clone(&self.shared);
        let body = move || {
            // The WireGuard library logs events that we count instead, and logs idle peers as
            // errors.
            let silence = tracing::subscriber::NoSubscriber::default();
            let run = || tracing::subscriber::with_default(silence, || work(&shared));
            // The owner restarts a tunnel that has failed.
            let ended = supervision::catch(run)
                .unwrap_or_else(|panic| Err(std::io::Error::other(panic.summary())));
            if let Err(error) = ended {
                let mut failure = shared.failure.lock();
                *failure = Some(error.to_string());
            }
        };
        let thread = std::thread::Builder::new().name(name.into()).spawn(body);
        self.threads.push(thread.map_err(TunnelError::Start)?);
        Ok(())
    }

    /// Replaces the peers. An existing peer keeps its session unless its tunnel address or
    /// keepalive has changed. A newly configured endpoint is applied, but a learned one is kept
    /// while the configured one stays the same. New peers get a handshake at once.
    pub fn set_peers(&self, wanted: &[PeerConfig]) -> Result<(), TunnelError> {
        let _guard = self.changing.lock();
        let shared = &self.shared;
        check_peers(wanted, shared.key.public(), shared.address)?;
        let old = shared.tables.newest();
        let mut leaving: HashMap<PublicKey, &Arc<Peer>> =
            old.peers.iter().map(|peer| (peer.config.key, peer)).collect();
        let mut peers = Vec::with_capacity(wanted.len());
        let mut new = Vec::new();
        for config in wanted {
            match leaving.get(&config.key) {
                Some(peer) if peer.matches(config) => {
                    peers.push(Arc::clone(peer));
                    leaving.remove(&config.key);
                }
                _ => {
                    let peer = Arc::new(self.create_peer(*config, &old, &peers));
                    peers.push(Arc::clone(&peer));
                    new.push(peer);
                }
            }
        }
        for (peer, config) in peers.iter().zip(wanted) {
            peer.set_endpoint(config.endpoint);
        }
        shared.tables.replace(PeerTable::new(peers));
        for peer in leaving.into_values() {
            peer.remove(&shared.parking);
        }
        shared.newcomers.add(new);
        Ok(())
    }

    /// Like [`Self::set_peers`], but a peer's endpoint is only one of the addresses that are tried.
    pub fn set_far_peers(
        &self,
        settings: Settings,
        wanted: &[PeerConfig],
    ) -> Result<(), TunnelError> {
        let hide = |peer: &PeerConfig| PeerConfig {
            endpoint: Some(virtual_address(number_of(peer.address))),
            ..*peer
        };
        self.set_peers(&wanted.iter().map(hide).collect::<Vec<_>>())?;
        if let Some(far) = &self.shared.far {
            far.configure(&self.shared, &self.shared.key, settings, wanted);
        }
        Ok(())
    }

    /// Gives the peer an index that neither the old nor the new set uses.
    fn create_peer(&self, config: PeerConfig, old: &PeerTable, new: &[Arc<Peer>]) -> Peer {
        let shared = &self.shared;
        loop {
            let index = self.next_index.fetch_add(1, Ordering::Relaxed) % INDEX_END;
            let taken = old.by_receiver(index << 8).is_some()
                || (index < new.len() as u32 && new.iter().any(|peer| peer.index == index));
            if !taken {
                let yields = shared.public.as_bytes() < config.key.as_bytes();
                return Peer::new(config, index, &shared.key, yields, &shared.limiter);
            }
        }
    }

    #[must_use]
    pub fn status(&self) -> TunnelStatus {
        let shared = &self.shared;
        TunnelStatus {
            key: self.key(),
            peers: shared.tables.newest().peers.iter().map(|peer| peer.status()).collect(),
            traffic: shared.counters.traffic(),
            drops: shared.counters.drops(),
            offload: shared.tun.offload(),
            failure: self.failure(),
            paths: shared.far.as_ref().map(FarPaths::statuses).unwrap_or_default(),
            relayed_bytes: shared
                .far
                .as_ref()
                .map_or(0, |far| far.relayed_bytes.load(Ordering::Relaxed)),
        }
    }

    /// Returns only the `failure` of the status.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        self.shared.failure.lock().clone()
    }

    /// Returns this node's public key.
    #[must_use]
    pub fn key(&self) -> PublicKey {
        self.shared.key.public()
    }

    /// Returns the device, whose descriptor can be passed to a successor process.
    #[must_use]
    pub fn tun(&self) -> &Tun {
        &self.shared.tun
    }

    /// Returns the socket, which can be passed on in the same way.
    #[must_use]
    pub fn socket(&self) -> &TunnelSocket {
        &self.shared.socket
    }

    /// Stops all threads. Dropping the engine does the same.
    pub fn stop(self) {
        drop(self);
    }
}

impl Drop for TunnelEngine {
    fn drop(&mut self) {
        self.shared.stopped.store(true, Ordering::Release);
        self.shared.wake.wake();
        self.shared.newcomers.stop();
        self.shared.turns.stop();
        for thread in self.threads.drain(..) {
            // A thread that panicked has exited too.
            let _ = thread.join();
        }
        for peer in &self.shared.tables.newest().peers {
            peer.remove(&self.shared.parking);
        }
    }
}

impl Shared {
    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Acquire)
    }

    /// The thread that currently reads the device holds this lock.
    pub(crate) fn outbound(&self) -> MutexGuard<'_, Outbound> {
        self.outbound.lock()
    }

    /// Writes a frame to the device.
    pub(crate) fn deliver(&self, frame: &[u8]) {
        if self.tun.write(frame).is_err() {
            self.counters.count_drop(DropCause::WriteFailed);
        }
    }
}

/// Peer indexes have 24 bits.
const INDEX_END: u32 = 1 << 24;
