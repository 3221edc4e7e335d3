//! The network map: what the managers tell a node about the networks that it is on.
//!
//! It consists of parts (networks, peers, services and endpoints), and updates replace or remove
//! whole parts. Removing a network removes all its parts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

use crate::{
    EndpointMode, LocalEncryption, NetworkDriver, NetworkId, NodeId, PeerEncryption, PortSpec,
    ServiceId, TaskId,
};

/// A network that this node takes part in. Every node takes part in the ingress network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkPart {
    pub id: NetworkId,
    pub name: String,
    pub driver: NetworkDriver,
    pub vni: u32,
    /// Bytes; the largest packet that a container may send.
    pub mtu: u32,
    pub ingress: bool,
    pub internal: bool,
    pub encrypted: bool,
    /// Each with its gateway address, which is the same on every node.
    pub subnets: Vec<(IpNet, IpAddr)>,
    pub options: BTreeMap<String, String>,
    /// For a per-node network, the node's config-only network that it is created from.
    pub config_from: String,
    /// The name of the driver, if that is a plugin.
    pub plugin: String,
}

/// The receiving node, as the cluster sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalNodePart {
    pub node: NodeId,
    /// Small number, unique among nodes.
    pub number: u32,
    /// UDP port of VXLAN, of the whole cluster.
    pub data_path_port: u16,
    pub encryption: LocalEncryption,
    /// The data path address that its site was decided for. Plain VXLAN is only sent from this one,
    /// so a host that has moved sends none until the leader has placed it again.
    pub address: Option<IpAddr>,
}

/// Another node on the network. The receiving node is never listed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerPart {
    pub network: NetworkId,
    pub node: NodeId,
    pub name: String,
    /// A small number that is unique among nodes. MAC and link addresses are derived from it.
    pub number: u32,
    /// Where its VXLAN packets come from and go to.
    pub address: IpAddr,
    /// Bytes that a packet inside the network may have towards it; zero: as the network's.
    pub mtu: u32,
    /// On an encrypted network, once the peer has reported it.
    pub encryption: Option<PeerEncryption>,
}

/// A service on one network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServicePart {
    pub network: NetworkId,
    pub service: ServiceId,
    pub name: String,
    /// Empty if the service is not in a stack.
    pub stack: String,
    /// Further names of the service on this network.
    pub aliases: Vec<String>,
    pub mode: EndpointMode,
    pub v4: Option<Ipv4Addr>,
    pub v6: Option<Ipv6Addr>,
    /// On the ingress network those published by the mesh; elsewhere all, for SRV records.
    pub ports: Vec<PortPart>,
    /// Only the part for the ingress network has rules.
    pub access: crate::port_access::PortAccess,
}

/// One port of a service. On the ingress network it never has mode host, and one that isn't
/// published is a target of the proxy.
pub type PortPart = PortSpec;

/// A task on one network, from when its node is known until it has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndpointPart {
    pub network: NetworkId,
    pub task: TaskId,
    /// `None` for a standalone container.
    pub service: Option<ServiceId>,
    pub node: NodeId,
    /// Its node's number, as in [`PeerPart`].
    pub number: u32,
    pub v4: Option<Ipv4Addr>,
    pub v6: Option<Ipv6Addr>,
    /// Names of its own, the first one also the answer to a reverse query.
    pub names: Vec<String>,
    /// The task is running, healthy and not draining, so it gets new connections and is listed in
    /// `tasks.SERVICE`. Its address is reachable either way.
    pub serving: bool,
    /// Its node is down, and the task will be stopped even if the node returns.
    pub is_abandoned: bool,
    /// The mesh ports for which its version has another target than its [`ServicePart`].
    pub own_ports: Vec<PortPart>,
}

impl EndpointPart {
    /// Returns the port on which this task serves one of its service's mesh ports.
    #[must_use]
    pub fn target_of(&self, port: &PortPart) -> u16 {
        self.own_ports.iter().find(|own| own.is_same_mesh_port(port)).unwrap_or(port).target
    }
}

impl PortPart {
    /// Returns `true` if clients reach both ports at the same place in the routing mesh.
    #[must_use]
    pub fn is_same_mesh_port(&self, other: &Self) -> bool {
        self.mode == crate::PublishMode::Ingress
            && self.published != 0
            && self.mode == other.mode
            && self.protocol == other.protocol
            && self.published == other.published
    }
}

/// Changes of the network map since the last update; a full update replaces everything.
///
/// Removals are carried out before the rest, so that a part may be replaced by a removal and an
/// addition in one update.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkMapUpdate {
    pub full: bool,
    /// Raft index that the node is up to with this update.
    pub index: u64,
    /// In every full update, and when it changes.
    pub own: Option<LocalNodePart>,
    pub networks: Vec<NetworkPart>,
    pub removed_networks: Vec<NetworkId>,
    pub peers: Vec<PeerPart>,
    pub removed_peers: Vec<(NetworkId, NodeId)>,
    pub services: Vec<ServicePart>,
    pub removed_services: Vec<(NetworkId, ServiceId)>,
    pub endpoints: Vec<EndpointPart>,
    pub removed_endpoints: Vec<(NetworkId, TaskId)>,
    /// The removed endpoints that have closed their connections, so that none has to be reset.
    pub closed_endpoints: BTreeSet<(NetworkId, TaskId)>,
    /// The proxy's routes and the certificates that this node may have.
    pub web: crate::web::WebChanges,
    /// The whole tunnel between sites, if it has changed. A full update leaves out an empty one.
    pub far: Option<crate::site::FarMap>,
}

impl NetworkMapUpdate {
    /// `true` if the update changes nothing but the index.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.full
            && self.own.is_none()
            && self.networks.is_empty()
            && self.removed_networks.is_empty()
            && self.peers.is_empty()
            && self.removed_peers.is_empty()
            && self.services.is_empty()
            && self.removed_services.is_empty()
            && self.endpoints.is_empty()
            && self.removed_endpoints.is_empty()
            && self.web.is_empty()
            && self.far.is_none()
    }

    /// The number of parts, including removals.
    #[must_use]
    pub fn len(&self) -> usize {
        self.networks.len()
            + self.removed_networks.len()
            + self.peers.len()
            + self.removed_peers.len()
            + self.services.len()
            + self.removed_services.len()
            + self.endpoints.len()
            + self.removed_endpoints.len()
            + self.web.len()
    }
}
