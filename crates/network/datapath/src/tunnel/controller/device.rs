//! Manages the tunnel's devices, one for each key generation.
//!
//! It creates and configures the kernel's WireGuard devices, and sets up those that netd creates. A
//! device sends and receives in the host's namespace, but lives in the tunnel's and has never been
//! anywhere else.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use linux_net::route::{self, Link, TargetDevice};
use netplan::{NamespaceId, link};
use types::{EncryptionBackend, NetworkKey, encryption_port};
use zeroize::Zeroizing;

use super::wireguard::{self, Device, Peer, PeerChange, WireGuard};
use super::{EncryptionState, peer_observation};
use crate::firewall::tables;
use crate::state::{DataPathState, TUNNEL};
use crate::tunnel::encryption::{TunnelKey, TunnelObservation, TunnelPeer};

impl DataPathState {
    /// Ensures the tunnel's namespace, its table and its devices.
    pub(crate) fn ensure_tunnel(&mut self) -> io::Result<()> {
        if !self.planner.is_tunnelled() {
            return Ok(());
        }
        if !self.sandbox_exists(NamespaceId::Tunnel) {
            self.encryption.kernel = None;
        }
        self.ensure_handle(NamespaceId::Tunnel)?;
        let port = self.vxlan_port();
        if let (Some(space), Some(port)) = (self.handles.get_mut(&NamespaceId::Tunnel), port) {
            space.set_tables(format!("{port}"), || vec![tables::tunnel::table(port)]);
        }
        self.encryption.mtu = self.tunnel_mtu()?;
        let backend = self.backend()?;
        if self.encryption.keys.is_none() {
            return Ok(());
        }
        self.sync_devices(backend)?;
        self.configure_devices()
    }

    /// Computes the tunnel's MTU: the size of the underlay's packets, less the headers around the
    /// inner ones.
    fn tunnel_mtu(&mut self) -> io::Result<u32> {
        let Some(address) = self.host_info.address else { return Ok(UNDERLAY_MTU - OVERHEAD_V6) };
        let addresses = self.host.route.addresses()?;
        let own = addresses.iter().find(|(_, net)| net.addr() == address).map(|(link, _)| *link);
        let links = self.host.route.links()?;
        let mtu = links.iter().find(|link| Some(link.index) == own).map(|link| link.mtu);
        let over = if address.is_ipv4() { OVERHEAD_V4 } else { OVERHEAD_V6 };
        Ok(mtu.unwrap_or(UNDERLAY_MTU).clamp(MTU_MIN + over, MTU_MAX + over) - over)
    }

    /// Removes obsolete and foreign devices, creates the kernel's, and sets up the rest.
    fn sync_devices(&mut self, backend: EncryptionBackend) -> io::Result<()> {
        let kind = match backend {
            EncryptionBackend::Kernel => wireguard::KIND,
            EncryptionBackend::UserSpace => TUN,
        };
        let generations: Vec<u32> = self
            .encryption
            .keys
            .iter()
            .flat_map(BTreeMap::keys)
            .copied()
            .filter(|_| self.planner.has_encrypted_network())
            .collect();
        let Some(space) = self.handles.get_mut(&NamespaceId::Tunnel) else { return Ok(()) };
        let links = space.refresh_links()?;
        for name in link::TUNNELS {
            let current = links.iter().find(|link| link.name == name);
            let wanted = generations.iter().any(|generation| link::tunnel(*generation) == name);
            let mut usable = current.filter(|link| wanted && link.kind == kind).cloned();
            if let (Some(link), None) = (current, &usable) {
                space.route.batch(vec![route::delete_link(link.index)], route::ABSENT)?;
            }
            if wanted && usable.is_none() && backend == EncryptionBackend::Kernel {
                let namespace = self.sandboxes.open_one(TUNNEL)?;
                let device = TargetDevice { name, mtu: self.encryption.mtu, namespace: &namespace };
                self.host.route.request(wireguard::add_device(&device))?;
                usable = space.refresh_links()?.into_iter().find(|link| link.name == name);
                space.invalidate();
            }
            let mtu = self.encryption.mtu;
            let alias = &self.names.alias;
            if let Some(link) = usable.filter(|link| !is_configured(link, mtu)) {
                let messages = vec![
                    route::set_queue(link.index, QUEUE_PACKETS),
                    route::configure_link(link.index, alias, mtu),
                ];
                space.route.batch(messages, &[])?;
                space.invalidate();
            }
        }
        Ok(())
    }

    /// Gives the kernel's devices their keys and peers, and records their state.
    pub(crate) fn configure_devices(&mut self) -> io::Result<()> {
        let kernel = self.encryption.backend == Some(EncryptionBackend::Kernel);
        let is_needed = kernel && self.planner.has_encrypted_network();
        let (true, Some(own)) = (is_needed, self.own_encryption()) else { return Ok(()) };
        let Some(keys) = self.encryption.keys.clone() else { return Ok(()) };
        if self.encryption.kernel.is_none() {
            let opened = self.sandboxes.enter(TUNNEL, WireGuard::open)?;
            self.encryption.kernel = Some(opened);
        }
        let mut all = Vec::new();
        for (generation, key) in &keys {
            let peers = self.tunnel_peers(*generation, &own);
            let port = encryption_port(own.ports, *generation);
            let failure = match self.configure_device(*generation, key, port, &peers) {
                Ok(device) => {
                    let peers = device
                        .peers
                        .iter()
                        .map(|(key, peer)| peer_observation(*key, peer))
                        .collect();
                    let generation = *generation;
                    all.push(TunnelObservation {
                        generation,
                        peers,
                        ..TunnelObservation::default()
                    });
                    continue;
                }
                Err(error) => error,
            };
            all.push(TunnelObservation {
                generation: *generation,
                failure: Some(failure.to_string()),
                ..TunnelObservation::default()
            });
        }
        self.encryption
            .configured_endpoints
            .retain(|(generation, _), _| keys.contains_key(generation));
        self.encryption.record_observation(all);
        Ok(())
    }

    fn configure_device(
        &mut self,
        generation: u32,
        key: &TunnelKey,
        port: u16,
        peers: &[TunnelPeer],
    ) -> io::Result<Device> {
        let name = link::tunnel(generation);
        let EncryptionState { kernel, configured_endpoints, .. } = &mut self.encryption;
        let Some(kernel) = kernel else { return Ok(Device::default()) };
        let mut device = kernel.device(name)?;
        if device.public != Some(key.public) {
            kernel.set_key(name, &*read_key(&key.private)?, port)?;
            device = kernel.device(name)?;
            if device.public != Some(key.public) {
                let problem = format!("{} is not this node's key", key.private.display());
                return Err(io::Error::new(io::ErrorKind::InvalidData, problem));
            }
        } else if device.port != port {
            kernel.set_port(name, port)?;
        }
        let mut changes: Vec<(NetworkKey, PeerChange)> = Vec::new();
        let wanted: BTreeSet<NetworkKey> = peers.iter().map(|peer| peer.key).collect();
        for current in device.peers.keys().filter(|current| !wanted.contains(current)) {
            configured_endpoints.remove(&(generation, *current));
            changes.push((*current, PeerChange::Remove));
        }
        for peer in peers {
            let current = device.peers.get(&peer.key);
            let before = configured_endpoints.get(&(generation, peer.key)).copied();
            if let Some(set) = difference(peer, current, before) {
                changes.push((peer.key, set));
            }
            if let Some(endpoint) = peer.endpoint {
                configured_endpoints.insert((generation, peer.key), endpoint);
            }
        }
        if changes.is_empty() {
            return Ok(device);
        }
        kernel.set_peers(name, &changes)?;
        kernel.device(name)
    }
}

/// Returns the change that a kernel peer needs. A learned endpoint is kept, unless another has been
/// configured since or the peer has gone silent.
fn difference(
    peer: &TunnelPeer,
    current: Option<&Peer>,
    reported: Option<SocketAddr>,
) -> Option<PeerChange> {
    // The kernel starts a handshake only when it has something to send.
    let awaited = current.is_none_or(|current| current.handshake.is_zero());
    let keepalive = if peer.keepalive || awaited { KEEPALIVE_SECONDS } else { 0 };
    let Some(current) = current else {
        let address = Some(peer.address);
        let endpoint = peer.endpoint;
        return Some(PeerChange::Put { address, endpoint, keepalive: Some(keepalive) });
    };
    let alone = [(peer.address.into(), 32)];
    let address = (current.allowed != alone).then_some(peer.address);
    let silent = current.handshake_age().is_none_or(|age| age > SESSION_LIFE);
    let moved = reported.is_some_and(|reported| Some(reported) != peer.endpoint);
    let endpoint = peer
        .endpoint
        .filter(|endpoint| current.endpoint != Some(*endpoint))
        .filter(|_| current.endpoint.is_none() || moved || silent);
    let keepalive = (current.keepalive != keepalive).then_some(keepalive);
    let same = address.is_none() && endpoint.is_none() && keepalive.is_none();
    (!same).then_some(PeerChange::Put { address, endpoint, keepalive })
}

/// Reads a private key from its file.
fn read_key(path: &Path) -> io::Result<Zeroizing<[u8; 32]>> {
    let text = Zeroizing::new(fs::read(path)?);
    let mut bytes = Zeroizing::new([0; DECODED_MAX]);
    let decoded = STANDARD.decode_slice(text.trim_ascii(), bytes.as_mut());
    let mut key = Zeroizing::new([0; 32]);
    if decoded != Ok(key.len()) {
        let problem = format!("{}: expected 32 bytes in base64", path.display());
        return Err(io::Error::new(io::ErrorKind::InvalidData, problem));
    }
    key.copy_from_slice(&bytes[..32]);
    Ok(key)
}

fn is_configured(link: &Link, mtu: u32) -> bool {
    link.up && link.mtu == mtu && link.queue == QUEUE_PACKETS
}

const TUN: &str = "tun";

/// The kernel's default queue fills within a millisecond.
const QUEUE_PACKETS: u32 = 10_000;

/// The IP and UDP headers, plus WireGuard's own overhead.
const OVERHEAD_V4: u32 = 20 + 8 + 32;
const OVERHEAD_V6: u32 = 40 + 8 + 32;
const UNDERLAY_MTU: u32 = 1_500;
const MTU_MIN: u32 = 576;
const MTU_MAX: u32 = 65_000;

/// Most NAT mappings last longer than this.
const KEEPALIVE_SECONDS: u16 = 25;

/// The longest lifetime of a WireGuard session.
const SESSION_LIFE: Duration = Duration::from_secs(180);

/// The size of the decoding buffer. The decoder estimates the size before it reads the text.
const DECODED_MAX: usize = 36;

#[cfg(test)]
mod tests {
    use std::time::{SystemTime, UNIX_EPOCH};

    use super::*;

    #[test]
    fn a_learned_endpoint_stays_until_another_is_configured() {
        let at = |text: &str| Some(text.parse::<SocketAddr>().unwrap());
        let wanted = TunnelPeer {
            number: 7,
            key: NetworkKey([7; 32]),
            endpoint: at("192.0.2.7:4793"),
            address: [10, 0, 0, 7].into(),
            keepalive: false,
        };
        let whole = difference(&wanted, None, None);
        let put =
            |address, endpoint, keepalive| Some(PeerChange::Put { address, endpoint, keepalive });
        assert_eq!(whole, put(Some(wanted.address), wanted.endpoint, Some(25)));
        let mut current = Peer {
            endpoint: at("198.51.100.1:9"),
            allowed: vec![(wanted.address.into(), 32)],
            handshake: SystemTime::now().duration_since(UNIX_EPOCH).unwrap(),
            ..Peer::default()
        };
        assert_eq!(difference(&wanted, Some(&current), wanted.endpoint), None);
        assert_eq!(difference(&wanted, Some(&current), None), None, "a new daemon");
        assert_eq!(
            difference(&wanted, Some(&current), at("192.0.2.6:4793")),
            put(None, wanted.endpoint, None)
        );
        current.allowed.push(([10, 0, 0, 8].into(), 32));
        let more = difference(&wanted, Some(&current), wanted.endpoint);
        assert_eq!(more, put(Some(wanted.address), None, None));
        current.allowed.pop();
        current.handshake = Duration::from_secs(1);
        let silent = difference(&wanted, Some(&current), wanted.endpoint);
        assert_eq!(silent, put(None, wanted.endpoint, None));
    }
}
