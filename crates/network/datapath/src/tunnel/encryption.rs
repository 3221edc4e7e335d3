//! The data path's API for encrypted networks: the tunnels that netd should run, and the reported
//! state of all tunnels.
//!
//! Each value describes the complete state, never a difference.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use netplan::NamespaceId;
use tokio::net::TcpSocket;
use tokio::sync::watch;
use types::{EncryptionBackend, NetworkId, NetworkKey, NodeId, TunnelCheck};

use crate::state::DataPathState;
use crate::{DataPath, DataPathError};

/// Selects the WireGuard implementation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EncryptionMode {
    /// Use the kernel's WireGuard if it has one.
    #[default]
    Auto,
    /// Never use the kernel's.
    UserSpace,
}

/// A tunnel for netd to run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UserSpaceTunnel {
    pub generation: u32,
    /// The namespace for the device. The UDP socket stays in the daemon's namespace.
    pub netns: PathBuf,
    /// The namespace's inode. A different one means a new namespace at the same path, without the
    /// device.
    pub netns_inode: u64,
    pub device: String,
    /// Its UDP port.
    pub port: u16,
    /// This node's address inside the tunnel.
    pub address: Ipv4Addr,
    pub mtu: u32,
    pub peers: Vec<TunnelPeer>,
    /// Set for the tunnel between sites, instead of `peers`.
    pub far: Option<FarTunnel>,
}

/// The peers in other sites, and the addresses at which they may reach this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FarTunnel {
    pub map: types::site::FarMap,
    pub addresses: Vec<IpAddr>,
}

/// A node at the other end of a tunnel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TunnelPeer {
    pub number: u32,
    pub key: NetworkKey,
    pub endpoint: Option<SocketAddr>,
    /// Its only address inside the tunnel.
    pub address: Ipv4Addr,
    /// The path to it closes unless it is used, as behind NAT.
    pub keepalive: bool,
}

/// Observed state of a tunnel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TunnelObservation {
    pub generation: u32,
    pub peers: Vec<PeerObservation>,
    /// All drops by cause, including packets that belong to no peer.
    pub drops: BTreeMap<String, u64>,
    /// Why the tunnel does not work.
    pub failure: Option<String>,
}

/// Observed state of one peer of a tunnel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerObservation {
    pub key: NetworkKey,
    pub endpoint: Option<SocketAddr>,
    /// `None` if there has been no handshake.
    pub handshake_age: Option<Duration>,
    pub sent_bytes: u64,
    pub received_bytes: u64,
    pub drops: BTreeMap<String, u64>,
}

/// Observed state of this node's end of encrypted networks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EncryptionObservation {
    /// `None` until encryption is first needed.
    pub backend: Option<EncryptionBackend>,
    pub tunnels: Vec<TunnelObservation>,
}

/// The state of this node's encryption, as of the last check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EncryptionStatus {
    /// `None` until encryption is first needed.
    pub backend: Option<EncryptionBackend>,
    /// The newest generation that is used towards every peer; zero: there is no key.
    pub sends_with: u32,
    pub tunnels: Vec<TunnelStatus>,
    /// Unencrypted packets of encrypted networks that reached this host or would have left it,
    /// counted since the host's rules were created.
    pub clear_in: u64,
    pub clear_out: u64,
    /// Packets that came through the tunnel for a network that their sender is not on.
    pub strange: u64,
}

/// The status of one key generation's tunnel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TunnelStatus {
    pub generation: u32,
    pub peers: Vec<PeerStatus>,
    /// Dropped packets by cause, including those that belong to no peer.
    pub drops: BTreeMap<String, u64>,
    pub works: bool,
}

/// A node that shares an encrypted network with this one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    pub node: NodeId,
    pub name: String,
    /// Packets to it are sent with this generation's key.
    pub used: bool,
    /// Its handshake age is adjusted to the present.
    pub observation: PeerObservation,
}

/// The state of the tunnel from this node to another node of a network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TunnelCheckResult {
    pub node: NodeId,
    pub name: String,
    pub address: IpAddr,
    pub check: TunnelCheck,
}

/// One of this node's keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TunnelKey {
    pub public: NetworkKey,
    /// The path of the file with the private key, in base64.
    pub private: PathBuf,
}

/// The progress of a key rotation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RotationProgress {
    /// The newest generation that is used towards every peer; zero: there is no key.
    pub sends_with: u32,
    /// The keys that nobody needs any more.
    pub droppable: BTreeSet<u32>,
}

impl DataPath {
    /// Watches the tunnels that netd should run. If the kernel encrypts, that is only the one
    /// between sites.
    #[must_use]
    pub fn tunnels(&self) -> watch::Receiver<Vec<UserSpaceTunnel>> {
        self.inner.tunnels.subscribe()
    }

    /// Creates a TCP socket in the tunnel's namespace, where it only reaches nodes in other sites.
    pub async fn tunnel_socket(&self) -> Result<TcpSocket, DataPathError> {
        self.with_node("cannot open a socket in the tunnel", |node| {
            node.sandboxes
                .enter(&DataPathState::sandbox_name(NamespaceId::Tunnel), TcpSocket::new_v4)
        })
        .await
    }

    /// Watches which generation is used for all peers, and which keys may be dropped.
    #[must_use]
    pub fn rotation(&self) -> watch::Receiver<RotationProgress> {
        self.inner.rotation.subscribe()
    }

    /// Sets all of this node's keys, by generation.
    pub async fn set_keys(&self, keys: BTreeMap<u32, TunnelKey>) -> Result<(), DataPathError> {
        self.with_node("cannot apply the network encryption keys", move |node| node.set_keys(keys))
            .await
    }

    /// Reports the state of netd's tunnels. Call this about once a second, and whenever the tunnels
    /// have changed. It has no effect if the kernel encrypts.
    pub async fn report_tunnels(&self, seen: Vec<TunnelObservation>) -> Result<(), DataPathError> {
        self.with_node("cannot inspect the tunnels", move |node| node.report_tunnels(seen)).await
    }

    /// Returns the current state of the tunnels, whichever backend runs them.
    #[must_use]
    pub fn observe_encryption(&self) -> EncryptionObservation {
        self.inner.node().observe_encryption()
    }

    /// Returns the last known state of all tunnels, without querying the kernel.
    pub async fn encryption_status(&self) -> Result<EncryptionStatus, DataPathError> {
        self.with_node("cannot inspect the tunnels", |node| Ok(node.encryption_status())).await
    }

    /// Checks the tunnels to the other nodes of a network. An unencrypted network has none.
    pub async fn tunnels_to(
        &self,
        network: NetworkId,
    ) -> Result<Vec<TunnelCheckResult>, DataPathError> {
        let peers = self.peers_of(network);
        self.with_node("cannot inspect the tunnels", move |node| node.tunnels_to(network, peers))
            .await
    }
}
