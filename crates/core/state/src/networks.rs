//! The network tables and indexes, with their read accessors.
//!
//! The indexes are derived from networks, services and tasks. The quarantine list can't be derived,
//! so it is a stored table.

use std::net::{IpAddr, Ipv4Addr};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use base::{Millis, Timestamp};
use imbl::{OrdMap, OrdSet};
use types::{
    ExternalEndpoint, Network, NetworkId, NodeId, PortProtocol, PublishMode, Service, ServiceId,
    Task, TaskId, limits,
};

use crate::Snapshot;
use crate::subnet_index::SubnetIndex;
use crate::visits::counted;

/// How often to check whether the last lagging node has caught up.
const BEHIND_RETRY_PERIOD: Millis = Millis::from_secs(5);

/// The owner of an address on a network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AddressOwner {
    Service(ServiceId),
    /// A task or an external endpoint.
    Task(TaskId),
}

/// An address, port or VNI that was freed recently and must not be reused yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Quarantined {
    Address(NetworkId, IpAddr),
    Port(PortProtocol, u16),
    Vni(u32),
}

/// The network part of the state.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct NetworkTables {
    pub(crate) networks: OrdMap<NetworkId, Arc<Network>>,
    /// Freed resources, and when they may be allocated again.
    pub(crate) quarantine: OrdMap<Quarantined, Timestamp>,
    pub(crate) quarantine_by_expiry: OrdSet<(Timestamp, Quarantined)>,
    /// Live nodes that have not applied their network map. While there are any, no quarantine ends.
    pub(crate) behind: OrdSet<NodeId>,
    pub(crate) names: OrdMap<Arc<str>, NetworkId>,
    pub(crate) vnis: OrdMap<u32, NetworkId>,
    pub(crate) requested_vnis: OrdSet<(u32, NetworkId)>,
    /// The subnets that networks have or have requested.
    pub(crate) subnets: SubnetIndex,
    /// The overlays that lack their subnets or VNI.
    pub(crate) unallocated: OrdSet<NetworkId>,
    pub(crate) ingress: Option<NetworkId>,
    pub(crate) owners: OrdMap<(NetworkId, IpAddr), AddressOwner>,
    /// Fixed addresses that the specs of services ask for, held or not.
    pub(crate) fixed: OrdMap<(NetworkId, IpAddr), ServiceId>,
    /// Tasks and external endpoints.
    pub(crate) attached: OrdSet<(NetworkId, TaskId)>,
    pub(crate) external: OrdMap<TaskId, Arc<ExternalEndpoint>>,
    pub(crate) external_by_node: OrdSet<(NodeId, TaskId)>,
    /// The number of attached tasks and external endpoints on each node.
    pub(crate) present: OrdMap<(NetworkId, NodeId), u32>,
    pub(crate) users: OrdSet<(NetworkId, ServiceId)>,
    /// Ports that the specs of services ask for.
    pub(crate) requested_ports: OrdSet<(PortProtocol, u16, PublishMode, ServiceId)>,
    /// Ports of the mesh that services were given.
    pub(crate) mesh_ports: OrdMap<(PortProtocol, u16), ServiceId>,
}

impl Snapshot {
    #[must_use]
    pub fn network(&self, id: NetworkId) -> Option<&Arc<Network>> {
        self.net.networks.get(&id)
    }

    pub fn networks(&self) -> impl Iterator<Item = &Arc<Network>> {
        counted(self.net.networks.values())
    }

    /// The overlays that lack their subnets or VNI.
    pub fn unallocated_networks(&self) -> impl Iterator<Item = NetworkId> {
        counted(self.net.unallocated.iter().copied())
    }

    /// The networks whose specs ask for this VNI.
    pub fn networks_requesting_vni(&self, vni: u32) -> impl Iterator<Item = NetworkId> {
        let range = (vni, NetworkId::MIN)..=(vni, NetworkId::MAX);
        self.net.requested_vnis.range(range).map(|(_, id)| *id)
    }

    #[must_use]
    pub fn network_count(&self) -> usize {
        self.net.networks.len()
    }

    /// Names are unique without regard to case.
    #[must_use]
    pub fn network_by_name(&self, name: &str) -> Option<&Arc<Network>> {
        let id = self.net.names.get(name.to_lowercase().as_str())?;
        self.net.networks.get(id)
    }

    /// The network of the routing mesh.
    #[must_use]
    pub fn ingress(&self) -> Option<&Arc<Network>> {
        self.net.networks.get(&self.net.ingress?)
    }

    /// The network that has a VXLAN network identifier.
    #[must_use]
    pub fn network_of_vni(&self, vni: u32) -> Option<NetworkId> {
        self.net.vnis.get(&vni).copied()
    }

    #[must_use]
    pub fn address_owner(&self, network: NetworkId, address: IpAddr) -> Option<AddressOwner> {
        self.net.owners.get(&(network, address)).copied()
    }

    /// The addresses that tasks, services and external endpoints hold on a network.
    pub fn addresses_on_network(&self, network: NetworkId) -> impl Iterator<Item = IpAddr> {
        self.addresses_from(network, Ipv4Addr::UNSPECIFIED.into())
    }

    /// Like [`Self::addresses_on_network`], without the addresses before `first`.
    pub fn addresses_from(
        &self,
        network: NetworkId,
        first: IpAddr,
    ) -> impl Iterator<Item = IpAddr> {
        let keys = self.net.owners.range((network, first)..).map(|(key, _)| *key);
        keys.take_while(move |(id, _)| *id == network).map(|(_, address)| address)
    }

    /// The service whose spec requests this address.
    #[must_use]
    pub fn fixed_address_owner(&self, network: NetworkId, address: IpAddr) -> Option<ServiceId> {
        self.net.fixed.get(&(network, address)).copied()
    }

    /// `true` if `what` was freed so recently that a node may still send to its last owner.
    #[must_use]
    pub fn is_quarantined(&self, what: Quarantined, now: Timestamp) -> bool {
        let until = self.net.quarantine.get(&what);
        until.is_some_and(|until| *until > now || !self.net.behind.is_empty())
    }

    /// The shorter check, for when nothing else is free.
    #[must_use]
    pub fn is_in_min_quarantine(&self, what: Quarantined, now: Timestamp) -> bool {
        self.is_quarantined(
            what,
            now + Millis(limits::QUARANTINE_PERIOD.0 - limits::QUARANTINE_MIN.0),
        )
    }

    /// All quarantine entries, including expired ones that have not been dropped yet.
    pub fn quarantined(&self) -> impl Iterator<Item = (Quarantined, Timestamp)> {
        self.net.quarantine.iter().map(|(what, until)| (*what, *until))
    }

    /// The next time after `now` at which a quarantine may end.
    #[must_use]
    pub fn next_quarantine_expiry(&self, now: Timestamp) -> Option<Timestamp> {
        if !self.net.behind.is_empty() && !self.net.quarantine.is_empty() {
            return Some(now + BEHIND_RETRY_PERIOD);
        }
        let after = (Excluded((now, Quarantined::Vni(u32::MAX))), Unbounded);
        self.net.quarantine_by_expiry.range(after).next().map(|(until, _)| *until)
    }

    /// Tasks that hold an address of a network, or are on it without one.
    pub fn tasks_on_network(&self, network: NetworkId) -> impl Iterator<Item = &Arc<Task>> {
        let range = (network, TaskId::MIN)..=(network, TaskId::MAX);
        counted(self.net.attached.range(range)).filter_map(|(_, id)| self.task(*id))
    }

    /// Services whose spec names a network; of the ingress network those with a port of the mesh.
    pub fn services_on_network(&self, network: NetworkId) -> impl Iterator<Item = &Arc<Service>> {
        let range = (network, ServiceId::MIN)..=(network, ServiceId::MAX);
        counted(self.net.users.range(range)).filter_map(|(_, id)| self.service(*id))
    }

    /// Nodes with a task on a network, and with how many.
    pub fn nodes_on_network(&self, network: NetworkId) -> impl Iterator<Item = (NodeId, u32)> {
        let range = (network, NodeId::MIN)..=(network, NodeId::MAX);
        self.net.present.range(range).map(|((_, node), count)| (*node, *count))
    }

    /// `true` if [`Self::nodes_on_network`] has the node.
    #[must_use]
    pub fn is_on_network(&self, network: NetworkId, node: NodeId) -> bool {
        self.net.present.contains_key(&(network, node))
    }

    /// `true` if a service, task or external endpoint uses the network.
    #[must_use]
    pub fn is_network_used(&self, network: NetworkId) -> bool {
        self.is_network_needed(network)
            || self.tasks_on_network(network).next().is_some()
            || self.external_endpoints_on_network(network).next().is_some()
    }

    /// The service that was given a port of the mesh.
    #[must_use]
    pub fn mesh_port(&self, protocol: PortProtocol, port: u16) -> Option<ServiceId> {
        self.net.mesh_ports.get(&(protocol, port)).copied()
    }

    /// Every port of the mesh with its service.
    pub fn mesh_ports(&self) -> impl Iterator<Item = (PortProtocol, u16, ServiceId)> {
        self.net.mesh_ports.iter().map(|((protocol, port), id)| (*protocol, *port, *id))
    }

    /// Services whose spec asks for a port, and how it is to be published.
    pub fn services_requesting_port(
        &self,
        protocol: PortProtocol,
        port: u16,
    ) -> impl Iterator<Item = (PublishMode, ServiceId)> {
        let first = (protocol, port, PublishMode::Ingress, ServiceId::MIN);
        let last = (protocol, port, PublishMode::Host, ServiceId::MAX);
        self.net.requested_ports.range(first..=last).map(|(_, _, mode, id)| (*mode, *id))
    }
}
