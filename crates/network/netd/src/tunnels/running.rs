//! Wraps one running tunnel engine, and applies configuration changes to it.
//!
//! Slow work runs on other threads, so it never blocks the thread that answers DNS queries.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU16;
use std::rc::Rc;
use std::sync::Arc;

use tokio::task::spawn_blocking;
use tunnel::{
    DeviceLifetime, DropCounters, Offload, PeerConfig, PublicKey, TrafficCounters, TunnelEngine,
    TunnelOptions,
};
use types::NetworkKey;

use super::device::{TunnelSetupError, open_device, open_socket, read_key};
use super::{TunnelConfig, TunnelPeer, TunnelPeerStatus, TunnelStatus, TunnelTraffic};
use crate::netns::{NamespaceId, NamespaceRunner, namespace_id};

/// A tunnel that is carrying packets.
#[derive(Debug)]
pub(super) struct RunningTunnel {
    tunnel: Rc<TunnelConfig>,
    engine: Arc<TunnelEngine>,
    namespace: NamespaceId,
    /// The peers that had to be left out.
    rejected_peers: Option<String>,
}

/// A handle for reading a running tunnel's status.
#[derive(Clone, Debug)]
pub(super) struct TunnelObserver {
    engine: Arc<TunnelEngine>,
    rejected_peers: Option<String>,
}

impl RunningTunnel {
    pub(super) async fn start(
        namespaces: &NamespaceRunner,
        tunnel: Rc<TunnelConfig>,
    ) -> Result<Self, TunnelSetupError> {
        let key_file = tunnel.key_file.clone();
        let key = run_blocking(move || read_key(&key_file)).await??;
        let socket = open_socket(tunnel.port)?;
        // If the path now leads to another namespace, that is handled like any later change.
        let namespace = namespace_id(&tunnel.netns).map_err(|source| TunnelSetupError::Device {
            device: tunnel.device.clone(),
            netns: tunnel.netns.clone(),
            source,
        })?;
        let tun = open_device(namespaces, &tunnel.netns, &tunnel.device, tunnel.mtu).await?;
        let options = TunnelOptions {
            address: tunnel.address,
            handshakes_per_second: handshake_limit(tunnel.peers.len()),
        };
        let start =
            if tunnel.far.is_some() { TunnelEngine::start_far } else { TunnelEngine::start };
        let engine = run_blocking(move || start(&key, tun, socket, options)).await?;
        let engine = Arc::new(engine.map_err(TunnelSetupError::Engine)?);
        let mut serving =
            Self { tunnel: Rc::clone(&tunnel), engine, namespace, rejected_peers: None };
        serving.set_peers(&tunnel).await?;
        Ok(serving)
    }

    /// Applies a new configuration, if that is possible without a restart.
    pub(super) async fn reconfigure(
        &mut self,
        namespaces: &NamespaceRunner,
        tunnel: Rc<TunnelConfig>,
    ) -> Result<ChangeResult, TunnelSetupError> {
        if !has_same_parts(&self.tunnel, &tunnel) || self.failure().is_some() {
            return Ok(ChangeResult::NeedsRestart);
        }
        // The daemon replaces a damaged key under the same name. Until then, the old one works.
        let key_file = tunnel.key_file.clone();
        let key = run_blocking(move || read_key(&key_file)).await?;
        if key.is_ok_and(|key| key.public() != self.engine.key()) {
            return Ok(ChangeResult::NeedsRestart);
        }
        if self.tunnel.mtu != tunnel.mtu {
            let engine = Arc::clone(&self.engine);
            let mtu = tunnel.mtu;
            let set = namespaces.run(&tunnel.netns, move || engine.tun().set_mtu(mtu));
            set.await.map_err(|source| TunnelSetupError::Device {
                device: tunnel.device.clone(),
                netns: tunnel.netns.clone(),
                source,
            })?;
        }
        if self.tunnel.peers != tunnel.peers || self.tunnel.far != tunnel.far {
            self.set_peers(&tunnel).await?;
        }
        self.tunnel = tunnel;
        Ok(ChangeResult::Applied)
    }

    async fn set_peers(&mut self, tunnel: &TunnelConfig) -> Result<(), TunnelSetupError> {
        let (fit, rejected) = select_peers(&tunnel.peers, self.engine.key(), self.tunnel.address);
        let engine = Arc::clone(&self.engine);
        let far = tunnel.far.clone();
        let set = move || match far {
            Some(settings) => engine.set_far_peers(settings, &fit),
            None => engine.set_peers(&fit),
        };
        run_blocking(set).await?.map_err(TunnelSetupError::Engine)?;
        self.rejected_peers = rejected;
        Ok(())
    }

    /// Returns why the tunnel has stopped working, if it has.
    pub(super) fn failure(&self) -> Option<String> {
        if let Some(failure) = self.engine.failure() {
            return Some(format!("the tunnel stopped: {failure}"));
        }
        let TunnelConfig { netns, .. } = &*self.tunnel;
        match namespace_id(netns) {
            Ok(space) if space == self.namespace => None,
            Ok(_) => Some(format!("{} is now a different network namespace", netns.display())),
            Err(error) => Some(format!("network namespace {}: {error}", netns.display())),
        }
    }

    /// Stops the tunnel. A `Temporary` device is deleted.
    pub(super) async fn stop(self, device: DeviceLifetime) {
        if device == DeviceLifetime::Temporary {
            // If its namespace was removed, the device is already gone.
            let _ = self.engine.tun().set_lifetime(DeviceLifetime::Temporary);
        }
        // Joining its threads can block.
        let _ = run_blocking(move || drop(self.engine)).await;
    }

    pub(super) fn observer(&self) -> TunnelObserver {
        TunnelObserver {
            engine: Arc::clone(&self.engine),
            rejected_peers: self.rejected_peers.clone(),
        }
    }
}

impl TunnelObserver {
    pub(super) fn status(&self) -> TunnelStatus {
        let observed = self.engine.status();
        let peers = observed.peers.iter().map(|peer| TunnelPeerStatus {
            key: NetworkKey(*peer.key.as_bytes()),
            endpoint: peer.endpoint,
            handshake_age: peer.handshake_age,
            has_session: peer.has_session,
            traffic: traffic(peer.traffic),
            drops: drops(&peer.drops),
        });
        TunnelStatus {
            key: Some(NetworkKey(*observed.key.as_bytes())),
            offload: offload(observed.offload).to_owned(),
            failure: observed.failure.or_else(|| self.rejected_peers.clone()),
            traffic: traffic(observed.traffic),
            drops: drops(&observed.drops),
            peers: peers.collect(),
            paths: observed.paths,
            relayed_bytes: observed.relayed_bytes,
            ..TunnelStatus::default()
        }
    }
}

/// The result of reconfiguring a running tunnel.
pub(super) enum ChangeResult {
    Applied,
    NeedsRestart,
}

/// Returns `true` if the tunnels differ at most in their MTU and peers.
fn has_same_parts(item: &TunnelConfig, other: &TunnelConfig) -> bool {
    let parts = |tunnel: &TunnelConfig| {
        let TunnelConfig { netns, device, port, address, key_file, .. } = tunnel;
        (netns.clone(), device.clone(), *port, *address, key_file.clone())
    };
    parts(item) == parts(other) && item.far.is_some() == other.far.is_some()
}

/// Leaves out and names the peers that conflict with others, so that the rest still work and
/// removed peers are still cut off.
fn select_peers(
    peers: &[TunnelPeer],
    own: PublicKey,
    address: std::net::Ipv4Addr,
) -> (Vec<PeerConfig>, Option<String>) {
    let mut keys = BTreeSet::from([own]);
    let mut addresses = BTreeSet::from([address]);
    let mut fit = Vec::with_capacity(peers.len());
    let mut rejected = Vec::new();
    for peer in peers {
        let key = PublicKey::from_bytes(peer.key.0);
        if keys.contains(&key) || addresses.contains(&peer.address) {
            rejected.push(peer.number.to_string());
            continue;
        }
        keys.insert(key);
        addresses.insert(peer.address);
        fit.push(PeerConfig {
            key,
            endpoint: peer.endpoint,
            address: peer.address,
            keepalive: if peer.keepalive { KEEPALIVE } else { None },
        });
    }
    let rejected = (!rejected.is_empty()).then(|| {
        rejected.truncate(NAMED_MAX);
        let numbers = rejected.join(", ");
        format!("skipped peers with a duplicate key or address: {numbers}")
    });
    (fit, rejected)
}

/// Runs slow work on another thread.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, TunnelSetupError> {
    spawn_blocking(work).await.map_err(|_| TunnelSetupError::Thread)
}

/// Allows all peers to start twice at the same time. Peers that are added later are not worth a
/// restart, since beyond the limit they only have to prove their address first.
fn handshake_limit(peers: usize) -> u32 {
    u32::try_from(peers.saturating_mul(2)).unwrap_or(u32::MAX).max(HANDSHAKES_MIN)
}

fn offload(offload: Offload) -> &'static str {
    match offload {
        Offload::None => "none",
        Offload::Tcp => "tcp",
        Offload::Udp => "udp",
        Offload::Tunnel => "tunnel",
    }
}

fn traffic(traffic: TrafficCounters) -> TunnelTraffic {
    let TrafficCounters { sent_bytes, sent_packets, received_bytes, received_packets } = traffic;
    TunnelTraffic { sent_bytes, sent_packets, received_bytes, received_packets }
}

fn drops(drops: &DropCounters) -> BTreeMap<String, u64> {
    drops.iter().map(|(cause, count)| (cause.name().to_owned(), count)).collect()
}

/// NAT devices forget a mapping after half a minute.
const KEEPALIVE: Option<NonZeroU16> = NonZeroU16::new(25);
/// A response takes a tenth of a millisecond.
const HANDSHAKES_MIN: u32 = 500;
const NAMED_MAX: usize = 10;
