//! What nodes report about the network paths to their peers, continuously and for `network check`.
//!
//! A path is one node's view of one peer on one network.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use base::Millis;

use crate::{EncryptionBackend, NetworkId, NodeId, ServiceId};

/// What is wrong with a path between two nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PathProblem {
    /// No probe gets a reply. That also goes for the other networks with the same transport.
    Silent,
    /// No probe on this network gets a reply, but the transport works for another.
    NetworkSilent,
    /// Probes of this size get no reply, but smaller ones do.
    TooLarge(u32),
}

/// A path that has a problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BadPath {
    pub network: NetworkId,
    /// The peer.
    pub node: NodeId,
    pub problem: PathProblem,
}

/// The bad paths that have one cause, such as a port that is blocked on one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrokenPath {
    /// The node that most of the paths end at.
    pub node: NodeId,
    /// All nodes at their ends.
    pub ends: BTreeSet<NodeId>,
    /// The services with a task at one end, on a network that is affected.
    pub services: BTreeSet<ServiceId>,
    /// Names the nodes, the port and the services.
    pub message: String,
    pub hint: String,
}

impl BrokenPath {}

/// Findings of a node that checked one network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkCheck {
    pub network: NetworkId,
    /// Messages about differences between its kernel's state and the desired one.
    pub problems: Vec<String>,
    /// To each peer that it knows.
    pub paths: Vec<PathCheck>,
    /// Addresses that sent packets for this network but are not peers.
    pub unknown_senders: Vec<IpAddr>,
}

/// Measurements that a node made of one path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathCheck {
    pub node: NodeId,
    /// Small packets, and how many of them were answered.
    pub sent: u32,
    pub answered: u32,
    /// The mean of the answered ones.
    pub round_trip_us: u64,
    /// Bytes of the largest packet that should pass.
    pub wanted_mtu: u32,
    /// The largest packet that got through, or zero.
    pub measured_mtu: u32,
    /// On an encrypted network, and between sites.
    pub tunnel: Option<TunnelCheck>,
}

/// State of the tunnel to a peer, as the node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TunnelCheck {
    /// WireGuard implementation that the node uses.
    pub backend: EncryptionBackend,
    /// The generation of the key that it sends to the peer with.
    pub generation: u32,
    /// Since the last handshake; `None`: there was none, or none that still counts.
    pub handshake_age: Option<Millis>,
    pub sent_bytes: u64,
    pub received_bytes: u64,
    /// Packets of and to this peer, by cause.
    pub drops: BTreeMap<String, u64>,
    /// Fault of the tunnel that the node reports; empty: none that it knows of.
    pub problem: String,
    /// For a peer in another site: the path, and why it isn't direct.
    pub path: String,
    pub reason: String,
}

impl PathCheck {
    #[must_use]
    pub fn loss_percent(&self) -> u32 {
        let lost = self.sent.saturating_sub(self.answered);
        lost.saturating_mul(100).checked_div(self.sent).unwrap_or_default()
    }
}
