//! Plans the tunnel namespace, which carries the VXLAN traffic of encrypted networks through
//! WireGuard.
//!
//! It holds the routes to the peers' tunnel addresses, and which peer may send with which VNI, so a
//! member of one network cannot inject packets into another. The host drops unencrypted packets of
//! these networks. The namespace exists as long as the node is on an encrypted network or has peers
//! in other sites.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use types::site::FAR_MTU;
use types::{NetworkKey, NetworkPart, NodeId, PeerEncryption, PeerPart, PortProtocol};

use crate::element_keys::KeyBuilder;
use crate::mesh::{HostPlan, member_key};
use crate::network_map::NetworkTable;
use crate::node_addresses::tunnel_v4;
use crate::overlay::{MAIN_TABLE, host_net};
use crate::planner::{NamespaceChanges, NamespaceId, NetworkPlanner};
use crate::state::{DesiredState, ElementValue, Elements, RouteKey, RouteTarget, StateChanges};
use crate::{link, set};

/// The desired state of the tunnel namespace.
#[derive(Clone, Debug, Default)]
pub(crate) struct TunnelPlan {
    pub(crate) desired: DesiredState,
    own: Option<u32>,
    /// The VNIs of the encrypted networks.
    networks: BTreeSet<u32>,
    /// The VNIs of each peer, by its number.
    shared: BTreeMap<u32, BTreeSet<u32>>,
    /// The key generation that is used for each peer.
    uses: BTreeMap<u32, u32>,
    /// The peers in other sites, if there is a tunnel to them.
    far: Option<BTreeSet<u32>>,
}

/// A node at the other end of the tunnel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TunnelNode {
    pub node: NodeId,
    /// Its hostname.
    pub name: String,
    pub address: IpAddr,
    pub encryption: PeerEncryption,
    /// Generations in which another peer has the same key. The key is attributed to that peer.
    pub doubles: BTreeSet<u32>,
}

impl TunnelPlan {
    pub(crate) fn is_needed(&self) -> bool {
        !self.networks.is_empty() || self.far.is_some()
    }

    /// `own` is this node's number if it has a tunnel to other sites.
    pub(crate) fn set_far(
        &mut self,
        own: Option<u32>,
        far: BTreeSet<u32>,
        changes: &mut StateChanges,
    ) {
        let mut touched = std::mem::replace(&mut self.far, own.map(|_| far)).unwrap_or_default();
        touched.extend(self.shared.keys().chain(self.far.iter().flatten()));
        match own {
            Some(own) => self.set_own(own, changes),
            None => self.release_if_unused(changes),
        }
        for number in touched {
            self.update_route(number, changes);
        }
    }

    fn open(&mut self, vni: u32, own: u32, changes: &mut StateChanges) {
        self.networks.insert(vni);
        self.set_own(own, changes);
    }

    fn set_own(&mut self, own: u32, changes: &mut StateChanges) {
        if let Some(before) = self.own.replace(own).filter(|before| *before != own) {
            self.set_own_address(before, false, changes);
        }
        self.set_own_address(own, true, changes);
    }

    /// The address is on the loopback interface, because the WireGuard devices come and go.
    fn set_own_address(&mut self, number: u32, present: bool, changes: &mut StateChanges) {
        let net = host_net(tunnel_v4(number).into());
        self.desired.set_address(link::LOOPBACK, net, present, changes);
    }

    fn close(&mut self, vni: u32, changes: &mut StateChanges) {
        let numbers: Vec<u32> = self.shared.keys().copied().collect();
        for number in numbers {
            self.remove_peer(vni, number, changes);
        }
        self.networks.remove(&vni);
        self.release_if_unused(changes);
    }

    fn release_if_unused(&mut self, changes: &mut StateChanges) {
        if !self.is_needed()
            && let Some(own) = self.own.take()
        {
            self.set_own_address(own, false, changes);
        }
    }

    fn allow_peer(&mut self, vni: u32, number: u32, changes: &mut StateChanges) {
        self.shared.entry(number).or_default().insert(vni);
        let (set, key) = member_key(vni, tunnel_v4(number).into());
        self.desired.put(set, key, ElementValue::Member, &mut changes.edits);
        self.update_route(number, changes);
    }

    fn remove_peer(&mut self, vni: u32, number: u32, changes: &mut StateChanges) {
        let Some(networks) = self.shared.get_mut(&number) else { return };
        networks.remove(&vni);
        if networks.is_empty() {
            self.shared.remove(&number);
        }
        let (set, key) = member_key(vni, tunnel_v4(number).into());
        self.desired.delete(set, key, &mut changes.edits);
        self.update_route(number, changes);
    }

    /// A near peer that shares no network or no key generation with this node gets no route.
    fn update_route(&mut self, number: u32, changes: &mut StateChanges) {
        let key = RouteKey { table: MAIN_TABLE, net: host_net(tunnel_v4(number).into()) };
        let device = match self.far.as_ref().is_some_and(|far| far.contains(&number)) {
            true => Some(link::FAR_TUNNEL),
            false if !self.shared.contains_key(&number) => None,
            false => self.uses.get(&number).map(|generation| link::tunnel(*generation)),
        };
        let to = device.map(RouteTarget::link);
        self.desired.set_route(key, to, changes);
    }
}

/// One peer's membership in one network.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Membership {
    pub(crate) vni: u32,
    pub(crate) encrypted: bool,
    pub(crate) is_far: bool,
    pub(crate) number: u32,
    pub(crate) address: IpAddr,
}

impl Membership {
    pub(crate) fn of(table: &NetworkTable, peer: &PeerPart) -> Self {
        let NetworkPart { vni, encrypted, .. } = table.part;
        let is_far = table.far.contains(&peer.number);
        Self { vni, encrypted, is_far, number: peer.number, address: peer.address }
    }

    fn is_tunnelled(&self) -> bool {
        self.encrypted || self.is_far
    }

    /// An encrypted network's only device already sends through the tunnel.
    pub(crate) fn uses_far_device(&self) -> bool {
        self.is_far && !self.encrypted
    }

    /// Returns the MTU towards the peer, or zero for the network's.
    pub(crate) fn mtu(&self, network: u32, peer: &PeerPart) -> u32 {
        match self.is_far {
            true if network > FAR_MTU => FAR_MTU,
            true => 0,
            false => peer.mtu,
        }
    }

    /// Returns the address to which the network's VXLAN packets are sent.
    pub(crate) fn destination(&self) -> IpAddr {
        if self.is_tunnelled() { tunnel_v4(self.number).into() } else { self.address }
    }
}

/// The memberships of all peers of one network.
pub(crate) fn memberships(table: &NetworkTable) -> Vec<Membership> {
    table.peers.values().map(|peer| Membership::of(table, peer)).collect()
}

/// Returns `true` if a peer of the network still sends from that address, either this one or its
/// replacement.
pub(crate) fn is_shared(table: &NetworkTable, gone: &Membership) -> bool {
    let all = table.peers.values().map(|peer| Membership::of(table, peer));
    all.into_iter().any(|peer| {
        (peer.is_far, peer.destination()) == (gone.is_far, gone.destination())
            || peer.encrypted && peer.number == gone.number
    })
}

/// Sets how the host treats a network's unencrypted packets.
fn seal(host: &mut HostPlan, part: &NetworkPart, present: bool, changes: &mut StateChanges) {
    host.guard(part.vni, present, changes);
    let key = KeyBuilder::new().vni(part.vni).finish();
    match present && part.encrypted {
        true => host.wanted.put(set::SEALED, key, ElementValue::Member, &mut changes.edits),
        false => host.wanted.delete(set::SEALED, key, &mut changes.edits),
    }
}

impl NetworkPlanner {
    pub(crate) fn open_network(
        &mut self,
        part: &NetworkPart,
        own: u32,
        all: &mut NamespaceChanges,
    ) {
        // Block unencrypted traffic before any of the network's routes exist.
        seal(&mut self.host, part, true, all.entry(NamespaceId::Host).or_default());
        if part.encrypted {
            self.tunnel.open(part.vni, own, all.entry(NamespaceId::Tunnel).or_default());
        }
    }

    pub(crate) fn close_network(&mut self, part: &NetworkPart, all: &mut NamespaceChanges) {
        if part.encrypted {
            self.tunnel.close(part.vni, all.entry(NamespaceId::Tunnel).or_default());
        }
        seal(&mut self.host, part, false, all.entry(NamespaceId::Host).or_default());
    }

    /// Allows a peer's packets, from its address and over the right transport.
    pub(crate) fn allow_peer(&mut self, peer: &Membership, all: &mut NamespaceChanges) {
        if peer.is_tunnelled() {
            let changes = all.entry(NamespaceId::Tunnel).or_default();
            self.tunnel.allow_peer(peer.vni, peer.number, changes);
        } else {
            self.host.allow_peer(peer.vni, peer.address, all.entry(NamespaceId::Host).or_default());
        }
    }

    pub(crate) fn disallow_peer(&mut self, peer: &Membership, all: &mut NamespaceChanges) {
        if peer.is_tunnelled() {
            let changes = all.entry(NamespaceId::Tunnel).or_default();
            self.tunnel.remove_peer(peer.vni, peer.number, changes);
        } else {
            self.host.remove_peer(
                peer.vni,
                peer.address,
                all.entry(NamespaceId::Host).or_default(),
            );
        }
    }

    /// Sets the key generation to use for each peer, by number.
    pub fn set_generations(&mut self, uses: BTreeMap<u32, u32>) -> NamespaceChanges {
        let mut all = NamespaceChanges::new();
        let before = std::mem::replace(&mut self.tunnel.uses, uses);
        let touched: BTreeSet<u32> =
            before.keys().chain(self.tunnel.uses.keys()).copied().collect();
        let changes = all.entry(NamespaceId::Tunnel).or_default();
        for number in touched {
            self.tunnel.update_route(number, changes);
        }
        self.finalize(all)
    }

    /// Returns `true` if the node needs the tunnel namespace.
    #[must_use]
    pub fn is_tunnelled(&self) -> bool {
        self.tunnel.is_needed()
    }

    #[must_use]
    pub fn has_encrypted_network(&self) -> bool {
        !self.tunnel.networks.is_empty()
    }

    /// Returns the near nodes that share an encrypted network with this one, by number.
    #[must_use]
    pub fn tunnel_nodes(&self) -> BTreeMap<u32, TunnelNode> {
        let mut nodes: BTreeMap<u32, TunnelNode> = BTreeMap::new();
        let tables = self.overlays.values().map(|overlay| &overlay.table).chain(&self.ingress);
        let far = self.far_numbers();
        let peers = tables.filter(|t| t.part.encrypted).flat_map(|table| table.peers.values());
        for peer in peers.filter(|peer| !far.contains(&peer.number)) {
            let node = nodes.entry(peer.number).or_insert_with(|| TunnelNode {
                node: peer.node,
                name: peer.name.clone(),
                address: peer.address,
                encryption: PeerEncryption::default(),
                doubles: BTreeSet::new(),
            });
            // The update can arrive for one network before the other.
            if let Some(output) = &peer.encryption
                && output.keys.last_key_value() >= node.encryption.keys.last_key_value()
            {
                node.encryption.clone_from(output);
            }
        }
        let mut known: BTreeSet<(u32, NetworkKey)> = BTreeSet::new();
        for node in nodes.values_mut() {
            node.encryption.keys.retain(|generation, key| {
                let first = known.insert((*generation, *key));
                if !first {
                    node.doubles.insert(*generation);
                }
                first
            });
        }
        nodes
    }

    /// Updates the ports of nodes that containers must not reach.
    pub(crate) fn guard_ports(&mut self, all: &mut NamespaceChanges) {
        let own = self.own().map(|own| own.encryption.ports);
        let ports: Elements = own
            .into_iter()
            .flatten()
            .map(|port| KeyBuilder::new().protocol(PortProtocol::Udp).port(port).finish())
            .map(|key| (key, ElementValue::Member))
            .collect();
        self.mesh.guard(&self.managers, ports, all.entry(NamespaceId::Mesh).or_default());
        self.guard_bridges(all);
    }
}

#[cfg(test)]
mod tests;
