//! Chooses the WireGuard backend, and decides from the observed handshakes which key to use for
//! each peer.
//!
//! Either the kernel or netd encrypts, never both. No device is touched until the keys have been
//! set, because an earlier daemon's may be in use.

mod device;
mod diagnose;
mod status;
pub(crate) mod wireguard;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::time::Instant;

use base::Millis;
use netplan::key_rotation::{self, KeyDecision, PeerKeyReport};
use netplan::probes::PeerTransport;
use netplan::{TunnelNode, link, tunnel_v4};
use types::{
    EncryptionBackend, LocalEncryption, NetworkKey, NetworkMapUpdate, NodeEncryption,
    encryption_port,
};

use self::wireguard::{WireGuard, probe};
use crate::state::{DataPathState, TUNNEL};
use crate::tunnel::encryption::{
    EncryptionMode, EncryptionObservation, FarTunnel, PeerObservation, RotationProgress, TunnelKey,
    TunnelObservation, TunnelPeer, UserSpaceTunnel,
};

/// Routes limit the packets to other sites. Replies in an encrypted routing mesh have no such
/// route, and are fragmented outside the tunnel if they are larger.
const FAR_DEVICE_MTU: u32 = 1_500;
/// The most IPv6 addresses that are offered to peers.
const GLOBAL_ADDRESSES_MAX: usize = 3;

/// The node's keys, peers and tunnel state.
#[derive(Debug)]
pub(crate) struct EncryptionState {
    pub(crate) mode: EncryptionMode,
    /// The backend, once encryption has been needed.
    backend: Option<EncryptionBackend>,
    /// `None` until they have been set.
    keys: Option<BTreeMap<u32, TunnelKey>>,
    nodes: BTreeMap<u32, TunnelNode>,
    rotation: key_rotation::KeyRotation,
    decision: KeyDecision,
    observed: Vec<TunnelObservation>,
    observed_at: Instant,
    /// The endpoints that were last given to the kernel, by generation and key.
    configured_endpoints: BTreeMap<(u32, NetworkKey), SocketAddr>,
    /// A netlink connection in the tunnel's namespace.
    kernel: Option<WireGuard>,
    /// The size of the largest packet that is encrypted.
    mtu: u32,
    started_at: Instant,
    /// Last value of each counter of packets that should not occur, and when it last rose.
    counted: BTreeMap<&'static str, (u64, Option<Instant>)>,
}

impl Default for EncryptionState {
    fn default() -> Self {
        Self {
            mode: EncryptionMode::Auto,
            backend: None,
            keys: None,
            nodes: BTreeMap::new(),
            rotation: key_rotation::KeyRotation::default(),
            decision: KeyDecision::default(),
            observed: Vec::new(),
            observed_at: Instant::now(),
            configured_endpoints: BTreeMap::new(),
            kernel: None,
            mtu: 0,
            started_at: Instant::now(),
            counted: BTreeMap::new(),
        }
    }
}

impl EncryptionState {
    fn record_observation(&mut self, seen: Vec<TunnelObservation>) {
        self.observed = seen;
        self.observed_at = Instant::now();
    }

    fn now(&self) -> Millis {
        Millis::from_duration(self.started_at.elapsed())
    }

    /// Takes effect when the tunnel is next polled.
    pub(crate) fn set_silent(&mut self, paths: &BTreeSet<PeerTransport>) {
        let encrypted = paths.iter().filter(|(_, is_encrypted)| *is_encrypted);
        self.rotation.set_silent(encrypted.map(|(number, _)| *number).collect());
    }

    /// Replaces the nodes. A handshake with a key that a node no longer has does not count.
    fn set_nodes(&mut self, nodes: BTreeMap<u32, TunnelNode>) {
        for (number, before) in &self.nodes {
            for (generation, key) in &before.encryption.keys {
                let now = nodes.get(number).and_then(|node| node.encryption.keys.get(generation));
                if now != Some(key) {
                    self.rotation.forget_handshake(*generation, *number);
                }
            }
        }
        let output = |node: &TunnelNode| PeerKeyReport {
            keys: node.encryption.keys.keys().copied().collect(),
            sends_with: node.encryption.sends_with,
            is_down: node.encryption.is_down,
        };
        self.rotation.set_peers(nodes.iter().map(|(n, node)| (*n, output(node))).collect());
        self.nodes = nodes;
    }
}

impl DataPathState {
    pub(crate) fn set_keys(&mut self, keys: BTreeMap<u32, TunnelKey>) -> io::Result<()> {
        if self.encryption.keys.as_ref() == Some(&keys) {
            return Ok(());
        }
        let generations: BTreeSet<u32> = keys.keys().copied().collect();
        let now = self.encryption.now();
        self.encryption.rotation.set_own(&generations, now);
        self.encryption.keys = Some(keys);
        self.sync_tunnel(true)
    }

    pub(crate) fn report_tunnels(&mut self, seen: Vec<TunnelObservation>) -> io::Result<()> {
        if self.encryption.backend != Some(EncryptionBackend::Kernel) {
            self.encryption.record_observation(seen);
        } else if self.planner.far().is_none() {
            return Ok(());
        }
        // A newly created device has no routes yet.
        if let Some(space) = self.handles.get_mut(&netplan::NamespaceId::Tunnel)
            && space.may_have_changed()
        {
            self.repair_scope(netplan::NamespaceId::Tunnel)?;
        }
        self.record_handshakes()
    }

    /// Returns the observed state of the tunnels.
    pub(crate) fn observe_encryption(&self) -> EncryptionObservation {
        let EncryptionState { backend, observed, .. } = &self.encryption;
        EncryptionObservation { backend: *backend, tunnels: observed.clone() }
    }

    /// Describes this node's end of encrypted networks for the managers.
    pub(crate) fn survey_encryption(
        &mut self,
        link: Option<u32>,
    ) -> io::Result<Option<NodeEncryption>> {
        let backend = match self.backend() {
            Ok(backend) => backend,
            Err(error) => {
                tracing::warn!(%error, "cannot determine whether the kernel supports WireGuard");
                return Ok(None);
            }
        };
        let Some(keys) = &self.encryption.keys else { return Ok(None) };
        let keys = keys.iter().map(|(generation, key)| (*generation, key.public)).collect();
        let segments =
            |link| linux_net::netns::enter(&self.namespace, move || wireguard::segments_udp(link));
        let udp_segmentation = link.is_some_and(|link| segments(link).unwrap_or_default());
        let sends_with = self.encryption.decision.sends_with;
        Ok(Some(NodeEncryption { backend, keys, sends_with, udp_segmentation }))
    }

    pub(crate) fn backend(&mut self) -> io::Result<EncryptionBackend> {
        if let Some(known) = self.encryption.backend {
            return Ok(known);
        }
        let kernel = self.encryption.mode == EncryptionMode::Auto && probe()?;
        let backend = if kernel { EncryptionBackend::Kernel } else { EncryptionBackend::UserSpace };
        tracing::debug!(backend = backend.name(), "encrypted networks");
        self.encryption.backend = Some(backend);
        Ok(backend)
    }

    fn own_encryption(&self) -> Option<LocalEncryption> {
        self.planner.own().map(|own| own.encryption.clone())
    }

    /// Updates the peers after an update from the managers.
    pub(crate) fn update_tunnel_nodes(&mut self, update: &NetworkMapUpdate) -> io::Result<()> {
        let touched = update.full
            || update.own.is_some()
            || update.far.is_some()
            || !(update.networks.is_empty()
                && update.removed_networks.is_empty()
                && update.peers.is_empty()
                && update.removed_peers.is_empty());
        if !touched {
            return Ok(());
        }
        let nodes = self.planner.tunnel_nodes();
        let same = nodes == self.encryption.nodes;
        if !same {
            self.encryption.set_nodes(nodes);
        }
        if same && update.own.is_none() && self.planner.is_tunnelled() == self.has_tunnel() {
            return Ok(());
        }
        self.sync_tunnel(false)
    }

    /// Returns `true` if this daemon has opened the tunnel's namespace.
    fn has_tunnel(&self) -> bool {
        self.handles.contains_key(&netplan::NamespaceId::Tunnel)
    }

    /// Updates the devices and their peers, and decides on the keys again.
    pub(crate) fn sync_tunnel(&mut self, has_new_keys: bool) -> io::Result<()> {
        if self.planner.has_encrypted_network() {
            if has_new_keys {
                // Existing routes to peers keep working.
                self.decide_keys()?;
                self.repair_scope(netplan::NamespaceId::Tunnel)?;
            } else {
                self.configure_devices()?;
            }
        } else {
            self.encryption.observed.clear();
            self.encryption.configured_endpoints.clear();
            self.encryption.kernel = None;
        }
        self.decide_keys()
    }

    fn record_handshakes(&mut self) -> io::Result<()> {
        let EncryptionState { observed, nodes, rotation, .. } = &mut self.encryption;
        let mut keys: BTreeMap<(u32, NetworkKey), u32> = BTreeMap::new();
        for (number, node) in nodes.iter() {
            let all = node.encryption.keys.iter();
            keys.extend(all.map(|(generation, key)| ((*generation, *key), *number)));
        }
        for tunnel in observed.iter() {
            let shaken = tunnel.peers.iter().filter(|peer| peer.handshake_age.is_some());
            for peer in shaken {
                if let Some(number) = keys.get(&(tunnel.generation, peer.key)) {
                    rotation.saw_handshake(tunnel.generation, *number);
                }
            }
        }
        self.decide_keys()
    }

    fn decide_keys(&mut self) -> io::Result<()> {
        let now = self.encryption.now();
        let judged = self.encryption.rotation.decide(now);
        let switched = judged.uses != self.encryption.decision.uses;
        self.encryption.decision = judged;
        if switched {
            let uses = self.encryption.decision.uses.clone();
            let changes = self.planner.set_generations(uses);
            self.apply_changes(changes, &BTreeSet::new())?;
        }
        Ok(())
    }

    /// Call this periodically, to handle deadlines and the kernel's handshakes.
    pub(crate) fn poll_tunnel(&mut self, thoroughly: bool) -> io::Result<()> {
        if !self.planner.has_encrypted_network() {
            return self.decide_keys();
        }
        let kernel = self.encryption.backend == Some(EncryptionBackend::Kernel);
        if kernel && (thoroughly || self.encryption.rotation.awaits_any()) {
            self.configure_devices()?;
        }
        self.record_handshakes()
    }

    /// Returns why a tunnel doesn't work, whichever backend runs it.
    pub(crate) fn tunnel_failure(&self) -> Option<&str> {
        self.encryption.observed.iter().find_map(|tunnel| tunnel.failure.as_deref())
    }

    /// Returns `true` once it is known which of an earlier daemon's devices and routes are
    /// obsolete.
    pub(crate) fn has_keys(&self) -> bool {
        self.encryption.keys.is_some()
    }

    /// Returns the progress of a key rotation. No key is dropped before all peers are known.
    pub(crate) fn rotation(&self) -> RotationProgress {
        let KeyDecision { sends_with, droppable, .. } = &self.encryption.decision;
        let droppable = if self.has_network_map() { droppable.clone() } else { BTreeSet::new() };
        RotationProgress { sends_with: *sends_with, droppable }
    }

    /// Returns the tunnels that user space should serve.
    pub(crate) fn tunnels(&self) -> Vec<UserSpaceTunnel> {
        let Some(own) = self.planner.own().filter(|_| self.has_tunnel()) else { return Vec::new() };
        let serves = self.encryption.backend == Some(EncryptionBackend::UserSpace)
            && self.planner.has_encrypted_network();
        let netns = self.sandboxes.path(TUNNEL);
        let Ok(inode) = std::fs::metadata(&netns).map(|data| data.ino()) else {
            return Vec::new();
        };
        let generations = self.encryption.keys.iter().flat_map(BTreeMap::keys);
        let tunnel = |generation: &u32| UserSpaceTunnel {
            generation: *generation,
            netns: netns.clone(),
            netns_inode: inode,
            device: link::tunnel(*generation).to_owned(),
            port: encryption_port(own.encryption.ports, *generation),
            address: tunnel_v4(own.number),
            mtu: self.encryption.mtu,
            peers: self.tunnel_peers(*generation, &own.encryption),
            far: None,
        };
        // The tunnel between sites always runs in user space, and only has the newest key.
        let far = self.planner.far().zip(generations.clone().max()).map(|(map, newest)| {
            UserSpaceTunnel {
                device: link::FAR_TUNNEL.to_owned(),
                port: map.port,
                mtu: FAR_DEVICE_MTU,
                peers: Vec::new(),
                far: Some(self.far_tunnel(map)),
                ..tunnel(newest)
            }
        });
        generations.filter(|_| serves).map(tunnel).chain(far).collect()
    }

    fn far_tunnel(&self, map: &types::site::FarMap) -> FarTunnel {
        let is_global =
            |address: &IpAddr| matches!(address, IpAddr::V6(v6) if v6.segments()[0] >> 13 == 1);
        let global = self.planner.host_addresses().filter(is_global).take(GLOBAL_ADDRESSES_MAX);
        FarTunnel {
            map: map.clone(),
            addresses: self.host_info.address.into_iter().chain(global).collect(),
        }
    }

    /// Returns the peers that have a key of this generation.
    fn tunnel_peers(&self, generation: u32, own: &LocalEncryption) -> Vec<TunnelPeer> {
        let public = self.encryption.keys.iter().filter_map(|keys| keys.get(&generation));
        let public: Vec<NetworkKey> = public.map(|key| key.public).collect();
        let port = encryption_port(own.ports, generation);
        let peer = |(number, node): (&u32, &TunnelNode)| {
            let key = *node.encryption.keys.get(&generation)?;
            (!public.contains(&key)).then_some(TunnelPeer {
                number: *number,
                key,
                endpoint: Some(SocketAddr::new(node.address, port)),
                address: tunnel_v4(*number),
                keepalive: own.keepalive,
            })
        };
        self.encryption.nodes.iter().filter_map(peer).collect()
    }
}

/// Converts the state of a peer that the kernel reports.
fn peer_observation(key: NetworkKey, peer: &wireguard::Peer) -> PeerObservation {
    PeerObservation {
        key,
        endpoint: peer.endpoint,
        handshake_age: peer.handshake_age(),
        sent_bytes: peer.sent_bytes,
        received_bytes: peer.received_bytes,
        drops: BTreeMap::new(),
    }
}
