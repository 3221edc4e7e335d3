//! Plans one overlay network on one node: its routes, neighbours, VXLAN forwarding entries and load
//! balancers.
//!
//! The address of a local container always leads to its link, whatever the network map says. A
//! network gets load balancer elements only once it has had a virtual IP.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use types::{EndpointMode, EndpointPart, NetworkPart, PortProtocol, ServiceId, ServicePart};

use crate::balance::{CLASSES, SlotChange, class_of, rearrange};
use crate::element_keys::{ElementBytes, KeyBuilder};
use crate::mtu::mtu_for;
use crate::network_map::NetworkTable;
use crate::node_addresses::{LINK_NET, far_mac, link_v4, link_v6, node_mac, vxlan_for};
use crate::state::{
    DesiredState, ElementEdit, ElementValue, MacAddress, RouteKey, RouteTarget, StateChanges,
};
use crate::tunnel::Membership;
use crate::{link, set};

/// An address and port that a load balancer sends new connections to.
pub(crate) type Backend = (IpAddr, u16);

/// A load-balanced destination: a virtual IP, or a port of this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Frontend {
    Virtual(IpAddr),
    /// A port of this node, for IPv6 or IPv4.
    Port(bool, PortProtocol, u16),
}

impl Frontend {
    /// Returns the map that holds the size class.
    fn classes(self) -> &'static str {
        match self {
            Self::Virtual(IpAddr::V4(_)) => set::VIP4,
            Self::Virtual(IpAddr::V6(_)) => set::VIP6,
            Self::Port(false, ..) => set::PUBLISHED4,
            Self::Port(true, ..) => set::PUBLISHED6,
        }
    }

    /// Returns the sets that hold this many slots in blocks, and the slots per block. `None` means
    /// that each slot is its own element.
    fn blocks(self, slots: usize) -> Option<(&'static [&'static str], usize)> {
        match self {
            Self::Virtual(_) if slots > set::SLOTS_IN_BLOCKS => None,
            Self::Virtual(IpAddr::V4(_)) => Some((&set::BLOCKS4, set::PER_BLOCK4)),
            Self::Virtual(IpAddr::V6(_)) => Some((&set::BLOCKS6, set::PER_BLOCK6)),
            Self::Port(..) => None,
        }
    }

    /// Returns the map that has one element per slot.
    fn slots(self) -> &'static str {
        match self {
            Self::Virtual(IpAddr::V4(_)) => set::BACKEND4,
            Self::Virtual(IpAddr::V6(_)) => set::BACKEND6,
            Self::Port(false, ..) => set::TARGET4,
            Self::Port(true, ..) => set::TARGET6,
        }
    }

    fn key(self) -> KeyBuilder {
        match self {
            Self::Virtual(address) => KeyBuilder::new().address(address),
            Self::Port(_, protocol, port) => KeyBuilder::new().protocol(protocol).port(port),
        }
    }

    fn value(self, backend: Backend) -> ElementValue {
        let address = KeyBuilder::new().address(backend.0);
        ElementValue::Bytes(match self {
            Self::Virtual(_) => address.finish(),
            Self::Port(..) => address.port(backend.1).finish(),
        })
    }
}

/// The slots of all frontends of one namespace.
#[derive(Clone, Debug, Default)]
pub(crate) struct Balancers(BTreeMap<Frontend, Vec<Backend>>);

impl Balancers {
    pub(crate) fn has_backends(&self, frontend: Frontend) -> bool {
        self.0.contains_key(&frontend)
    }

    /// Balances `front` over the backends. Without backends, the frontend is removed.
    pub(crate) fn set_backends(
        &mut self,
        frontend: Frontend,
        backends: &BTreeSet<Backend>,
        desired: &mut DesiredState,
        changes: &mut StateChanges,
    ) {
        let slots = self.0.entry(frontend).or_default();
        let before = slots.len();
        let steps = rearrange(slots, backends);
        match frontend.blocks(slots.len()) {
            Some(blocks) => put_blocks(frontend, blocks, slots, desired, changes),
            None if frontend.blocks(before).is_some() => {
                let all = slots.iter().cloned().enumerate();
                let all = all.map(|(slot, backend)| SlotChange::Set(slot, backend)).collect();
                put_slots(frontend, all, desired, changes);
            }
            None => put_slots(frontend, steps, desired, changes),
        }
        let key = frontend.key().finish();
        match class_of(backends.len()) {
            0 => desired.delete(frontend.classes(), key, &mut changes.edits),
            class => {
                desired.put(frontend.classes(), key, ElementValue::Class(class), &mut changes.edits)
            }
        }
        clear(frontend, before, slots.len(), desired, changes);
        if slots.is_empty() {
            self.0.remove(&frontend);
        }
    }
}

/// Unused places of a block repeat another of its backends, so a packet that picked a slot of the
/// previous, larger class still finds one.
fn put_blocks(
    frontend: Frontend,
    (sets, size): (&'static [&'static str], usize),
    slots: &[Backend],
    desired: &mut DesiredState,
    changes: &mut StateChanges,
) {
    for (set, block) in sets.iter().zip(slots.chunks(size)) {
        let all = block.iter().cycle().take(size);
        let value = all.fold(KeyBuilder::new(), |value, backend| value.address(backend.0)).finish();
        desired.put(set, frontend.key().finish(), ElementValue::Bytes(value), &mut changes.edits);
    }
}

fn put_slots(
    frontend: Frontend,
    steps: Vec<SlotChange<Backend>>,
    desired: &mut DesiredState,
    changes: &mut StateChanges,
) {
    for step in steps {
        if let SlotChange::Set(slot, backend) = step {
            let key = frontend.key().slot(slot).finish();
            desired.put(frontend.slots(), key, frontend.value(backend), &mut changes.edits);
        }
    }
}

/// Deletes the set elements of slots that `front` had before and no longer has.
fn clear(
    frontend: Frontend,
    before: usize,
    now: usize,
    desired: &mut DesiredState,
    changes: &mut StateChanges,
) {
    // A packet that has just picked a slot must still find it.
    let out = &mut changes.later;
    match (frontend.blocks(before), frontend.blocks(now)) {
        (Some((sets, size)), kept) => {
            let kept = kept.map_or(0, |_| now.div_ceil(size));
            for set in sets.iter().take(before.div_ceil(size)).skip(kept) {
                desired.delete(set, frontend.key().finish(), out);
            }
        }
        (None, kept) => {
            let kept = if kept.is_some() { 0 } else { now };
            for slot in kept..before {
                desired.delete(frontend.slots(), frontend.key().slot(slot).finish(), out);
            }
        }
    }
}

/// The node's end of a local container's link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LocalEndpoint {
    pub(crate) link: String,
    pub(crate) mac: MacAddress,
}

/// The desired state of one network in its namespace.
#[derive(Clone, Debug, Default)]
pub(crate) struct NetworkPlan {
    /// Each peer has a routing table for replies, whose number is the mark of its connections.
    pub(crate) has_peer_tables: bool,
    pub(crate) desired: DesiredState,
    pub(crate) balancers: Balancers,
    /// The network has, or has had, a load balancer.
    balanced: bool,
    /// This node's number. Once it is set, the VXLAN device exists.
    number: Option<u32>,
    remote: BTreeMap<IpAddr, u32>,
    local: BTreeMap<IpAddr, LocalEndpoint>,
    /// The MTUs of peers that support less than the network's.
    mtus: BTreeMap<u32, u32>,
    /// This node's number, while the network has a device for other sites.
    far_number: Option<u32>,
    /// The peers that are reached through that device.
    far_peers: BTreeSet<u32>,
}

impl NetworkPlan {
    /// Adds the gateways, the unreachable routes and this node's own addresses.
    pub(crate) fn add_base(&mut self, part: &NetworkPart, own: u32, changes: &mut StateChanges) {
        if let Some(before) = self.number
            && before != own
        {
            self.set_node_addresses(before, false, changes);
        }
        self.number = Some(own);
        self.set_node_addresses(own, true, changes);
        self.route_to_nodes(true, changes);
        for (net, gateway) in &part.subnets {
            // The mesh couldn't serve a client that has one of its own addresses, and tasks only
            // need the gateway as a next hop.
            self.desired.set_address(link::LOOPBACK, host_net(*gateway), !part.ingress, changes);
            let key = RouteKey { table: MAIN_TABLE, net: net.trunc() };
            self.desired.set_route(key, Some(RouteTarget::UNREACHABLE), changes);
        }
    }

    /// Creates a plan that balances ports from the start.
    pub(crate) fn with_balancing() -> Self {
        Self { balanced: true, ..Self::default() }
    }

    pub(crate) fn is_balanced(&self) -> bool {
        self.balanced
    }

    /// Prepares for the first virtual IP. This is never undone, because connections outlive the
    /// address that they came through.
    pub(crate) fn enable_balancing(&mut self, changes: &mut StateChanges) {
        if std::mem::replace(&mut self.balanced, true) {
            return;
        }
        changes.balances = true;
        self.add_slot_chains(changes);
        for address in self.local.keys() {
            let (pairs, key) = self_pair(*address);
            self.desired.put(pairs, key, ElementValue::Member, &mut changes.edits);
        }
    }

    /// Maps the classes and slots of virtual IPs to their chains.
    fn add_slot_chains(&mut self, changes: &mut StateChanges) {
        for class in CLASSES {
            let key = KeyBuilder::new().slot(*class as usize).finish();
            self.desired.put(set::CLASS, key, ElementValue::Class(*class), &mut changes.edits);
        }
        for slot in 0..set::SLOTS_IN_BLOCKS {
            let key = KeyBuilder::new().slot(slot).finish();
            self.desired.put(set::SLOT, key, ElementValue::Class(slot as u32), &mut changes.edits);
        }
    }

    /// Undoes [`NetworkPlan::add_base`] for subnets that the network no longer has.
    pub(crate) fn remove_subnets(
        &mut self,
        subnets: &[(IpNet, IpAddr)],
        changes: &mut StateChanges,
    ) {
        for (net, gateway) in subnets {
            self.desired.set_address(link::LOOPBACK, host_net(*gateway), false, changes);
            self.desired.set_route(RouteKey { table: MAIN_TABLE, net: net.trunc() }, None, changes);
        }
    }

    fn set_node_addresses(&mut self, number: u32, present: bool, changes: &mut StateChanges) {
        for address in [IpAddr::V4(link_v4(number)), IpAddr::V6(link_v6(number))] {
            self.desired.set_address(link::VXLAN, host_net(address), present, changes);
        }
    }

    /// Removes this node from the network, in a namespace that outlives it.
    pub(crate) fn leave(&mut self, changes: &mut StateChanges) {
        if let Some(number) = self.number.take() {
            self.set_node_addresses(number, false, changes);
            self.route_to_nodes(false, changes);
        }
    }

    fn route_to_nodes(&mut self, present: bool, changes: &mut StateChanges) {
        let key = RouteKey { table: MAIN_TABLE, net: LINK_NET.into() };
        self.desired.set_route(key, present.then(|| RouteTarget::link(link::VXLAN)), changes);
    }

    /// `own` is this node's number if the network should have a device for other sites.
    pub(crate) fn set_far_device(&mut self, own: Option<u32>, changes: &mut StateChanges) {
        let before = std::mem::replace(&mut self.far_number, own).filter(|it| Some(*it) != own);
        for (number, present) in [(before, false), (own, true)] {
            let Some(net) = number.map(|number| host_net(link_v6(number).into())) else { continue };
            self.desired.set_address(link::FAR_VXLAN, net, present, changes);
        }
    }

    /// Sets a peer's entries on the near or the far device, or with `None` removes them.
    fn set_peer_entries(
        &mut self,
        number: u32,
        is_far: bool,
        at: Option<IpAddr>,
        changes: &mut StateChanges,
    ) {
        let mac = if is_far { far_mac(number) } else { node_mac(number) };
        let hop = IpAddr::V6(link_v6(number));
        if self.has_peer_tables {
            let table = u32::from_be_bytes([mac[2], mac[3], mac[4], mac[5]]);
            let to = at.map(|_| RouteTarget::via(vxlan_for(mac), hop));
            for net in [IpNet::V4(<_>::default()), IpNet::V6(<_>::default())] {
                self.desired.set_route(RouteKey { table, net }, to, changes);
            }
        }

        self.desired.set_forwarding(mac, at, changes);
        self.desired.set_neighbour(vxlan_for(mac), hop, at.map(|_| mac), changes);
        if is_far {
            let key = RouteKey { table: MAIN_TABLE, net: host_net(hop) };
            self.desired.set_route(key, at.map(|_| RouteTarget::link(link::FAR_VXLAN)), changes);
        }
    }

    /// `mtu` is zero if the peer supports the network's.
    pub(crate) fn add_peer(&mut self, peer: &Membership, mtu: u32, changes: &mut StateChanges) {
        let is_far = peer.uses_far_device();
        let underlay = self.desired.forwarding.get(&node_mac(peer.number));
        let has_new_address = underlay.is_some_and(|at| *at != peer.destination());
        self.set_peer_entries(peer.number, is_far, Some(peer.destination()), changes);
        self.set_peer_entries(peer.number, !is_far, None, changes);
        let has_moved = if is_far {
            self.far_peers.insert(peer.number)
        } else {
            self.far_peers.remove(&peer.number)
        };
        let before = match mtu {
            0 => self.mtus.remove(&peer.number),
            mtu => self.mtus.insert(peer.number, mtu),
        };
        if has_moved || before.unwrap_or_default() != mtu || (mtu != 0 && has_new_address) {
            self.update_routes_to(peer.number, changes);
        }
    }

    fn update_routes_to(&mut self, number: u32, changes: &mut StateChanges) {
        let theirs: Vec<IpAddr> = self
            .remote
            .iter()
            .filter(|(_, n)| **n == number)
            .map(|(address, _)| *address)
            .collect();
        for address in theirs {
            self.update_route(address, changes);
        }
    }

    pub(crate) fn remove_peer(&mut self, number: u32, changes: &mut StateChanges) {
        let had_mtu = self.mtus.remove(&number).is_some();
        let was_far = self.far_peers.remove(&number);
        self.set_peer_entries(number, was_far, None, changes);
        if was_far || had_mtu {
            self.update_routes_to(number, changes);
        }
    }

    /// Adds an endpoint at the location that the network map gives.
    pub(crate) fn add_remote(&mut self, part: &EndpointPart, changes: &mut StateChanges) {
        for address in addresses(part.v4, part.v6) {
            self.remote.insert(address, part.number);
            self.update_route(address, changes);
        }
    }

    pub(crate) fn remove_remote(&mut self, part: &EndpointPart, changes: &mut StateChanges) {
        for address in addresses(part.v4, part.v6) {
            if self.remote.get(&address) == Some(&part.number) {
                self.remote.remove(&address);
                self.update_route(address, changes);
            }
        }
    }

    pub(crate) fn add_local(
        &mut self,
        address: IpAddr,
        end: &LocalEndpoint,
        changes: &mut StateChanges,
    ) {
        if let Some(before) = self.local.insert(address, end.clone())
            && before.link != end.link
        {
            self.desired.set_neighbour(&before.link, address, None, changes);
        }
        self.desired.set_neighbour(&end.link, address, Some(end.mac), changes);
        self.update_route(address, changes);
        if self.balanced {
            let (pairs, key) = self_pair(address);
            self.desired.put(pairs, key, ElementValue::Member, &mut changes.edits);
        }
    }

    /// Does nothing if the address now belongs to another link.
    pub(crate) fn remove_local(
        &mut self,
        address: IpAddr,
        end: &LocalEndpoint,
        changes: &mut StateChanges,
    ) {
        self.desired.set_neighbour(&end.link, address, None, changes);
        if self.local.get(&address).is_none_or(|there| there.link != end.link) {
            return;
        }
        self.local.remove(&address);
        self.update_route(address, changes);
        let (pairs, key) = self_pair(address);
        self.desired.delete(pairs, key, &mut changes.edits);
    }

    fn mtu_of_route(&self, address: IpAddr, peer: u32) -> u32 {
        let Some(limit) = self.mtus.get(&peer) else { return 0 };
        let underlay = self.desired.forwarding.get(&node_mac(peer));
        mtu_for(address, *limit, underlay.is_none_or(IpAddr::is_ipv4))
    }

    /// Updates the route to one address.
    fn update_route(&mut self, address: IpAddr, changes: &mut StateChanges) {
        let key = RouteKey { table: MAIN_TABLE, net: host_net(address) };
        let device =
            |number| if self.far_peers.contains(number) { link::FAR_VXLAN } else { link::VXLAN };
        let to = match (self.local.get(&address), self.remote.get(&address)) {
            (Some(end), _) => Some(RouteTarget::link(&end.link)),
            (None, Some(number)) if Some(*number) != self.number => Some(RouteTarget {
                mtu: self.mtu_of_route(address, *number),
                ..RouteTarget::via(device(number), link_v6(*number))
            }),
            _ => None,
        };
        self.desired.set_route(key, to, changes);
    }

    /// Removes the virtual IPs that a service no longer has. `before` are those that it had.
    pub(crate) fn withdraw_service(
        &mut self,
        table: &NetworkTable,
        service: ServiceId,
        before: &BTreeSet<IpAddr>,
        changes: &mut StateChanges,
    ) {
        for address in before.difference(&vips_of(table, service)) {
            let frontend = Frontend::Virtual(*address);
            self.balancers.set_backends(frontend, &BTreeSet::new(), &mut self.desired, changes);
        }
    }

    /// Balances a service's virtual IPs over its tasks, and returns them.
    pub(crate) fn balance_service(
        &mut self,
        table: &NetworkTable,
        service: ServiceId,
        changes: &mut StateChanges,
    ) -> BTreeSet<IpAddr> {
        let now = vips_of(table, service);
        for address in &now {
            let backends = serving(table, service, address.is_ipv6())
                .map(|(_, address)| (address, 0))
                .collect();
            let frontend = Frontend::Virtual(*address);
            self.balancers.set_backends(frontend, &backends, &mut self.desired, changes);
        }
        now
    }
}

/// Returns a service's tasks that take new connections, with their addresses. Tasks on suspected
/// nodes count only if there are no others.
pub(crate) fn serving(
    table: &NetworkTable,
    service: ServiceId,
    v6: bool,
) -> impl Iterator<Item = (&EndpointPart, IpAddr)> {
    let all = table.ignores_suspicion(service);
    let serves = move |part: &&EndpointPart| part.serving && (all || !table.is_suspected(part));
    table.endpoints_of(service).filter(serves).filter_map(move |part| match v6 {
        false => Some((part, IpAddr::V4(part.v4?))),
        true => Some((part, IpAddr::V6(part.v6?))),
    })
}

fn vips_of(table: &NetworkTable, service: ServiceId) -> BTreeSet<IpAddr> {
    table.services.get(&service).into_iter().flat_map(virtual_addresses).collect()
}

fn virtual_addresses(part: &ServicePart) -> impl Iterator<Item = IpAddr> {
    let has = part.mode == EndpointMode::Vip;
    addresses(part.v4.filter(|_| has), part.v6.filter(|_| has))
}

pub(crate) fn has_virtual_address(part: &ServicePart) -> bool {
    virtual_addresses(part).next().is_some()
}

pub(crate) fn addresses(
    v4: Option<Ipv4Addr>,
    v6: Option<Ipv6Addr>,
) -> impl Iterator<Item = IpAddr> {
    v4.map(IpAddr::V4).into_iter().chain(v6.map(IpAddr::V6))
}

pub(crate) fn host_net(address: IpAddr) -> IpNet {
    IpNet::from(address)
}

fn self_pair(address: IpAddr) -> (&'static str, ElementBytes) {
    let sets = if address.is_ipv4() { set::SELF4 } else { set::SELF6 };
    (sets, KeyBuilder::new().address(address).address(address).finish())
}

/// Drops deletions from the second transaction if the element is wanted again. What the first
/// transaction adds in their place stays until then.
pub(crate) fn drop_stale_deletions(desired: &DesiredState, changes: &mut StateChanges) {
    let mut again = BTreeSet::new();
    changes.later.retain(|edit| match edit {
        ElementEdit::Delete { set, key } => {
            let is_wanted = desired.elements.get(set).is_some_and(|all| all.contains_key(key));
            if is_wanted {
                again.insert((*set, *key));
            }
            !is_wanted
        }
        ElementEdit::Put { .. } | ElementEdit::Replace { .. } => true,
    });
    if again.is_empty() {
        return;
    }
    for edit in &mut changes.edits {
        if let ElementEdit::Put { set, key, value } = *edit
            && again.contains(&(set, key))
        {
            *edit = ElementEdit::Replace { set, key, value };
        }
    }
}

/// The routing table for packets without a mark.
pub const MAIN_TABLE: u32 = 254;

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Applies edits to a model of the kernel's sets, and checks that nothing is added twice or
    /// removed while absent.
    pub(crate) fn apply_edits(
        kernel: &mut BTreeMap<&'static str, BTreeMap<ElementBytes, ElementValue>>,
        edits: &[ElementEdit],
    ) {
        for edit in edits {
            match *edit {
                ElementEdit::Put { set, key, value } => {
                    assert_eq!(kernel.entry(set).or_default().insert(key, value), None, "{edit:?}");
                }
                ElementEdit::Replace { set, key, value } => {
                    let before = kernel.get_mut(set).and_then(|all| all.insert(key, value));
                    assert!(before.is_some(), "{edit:?}");
                }
                ElementEdit::Delete { set, key } => {
                    let before = kernel.get_mut(set).and_then(|all| all.remove(&key));
                    assert!(before.is_some(), "{edit:?}");
                }
            }
        }
    }

    /// Returns the backend of a new connection that picked this slot of this class.
    fn backend_for(
        kernel: &BTreeMap<&'static str, BTreeMap<ElementBytes, ElementValue>>,
        address: IpAddr,
        (slot, class): (usize, usize),
    ) -> Option<Vec<u8>> {
        let frontend = Frontend::Virtual(address);
        let bytes = if address.is_ipv4() { 4 } else { 16 };
        let (set, key, place) = match frontend.blocks(class) {
            Some((sets, size)) => (sets[slot / size], frontend.key().finish(), slot % size),
            None => (frontend.slots(), frontend.key().slot(slot).finish(), 0),
        };
        match kernel.get(set)?.get(&key)? {
            ElementValue::Bytes(all) => Some(all[place * bytes..][..bytes].to_vec()),
            _ => None,
        }
    }

    #[test]
    fn every_slot_leads_to_a_backend_whatever_class_was_seen_before_a_change() {
        for address in ["10.0.0.1", "fd00::1"].map(|text| text.parse::<IpAddr>().unwrap()) {
            let backend = |number: u16| match address {
                IpAddr::V4(_) => (IpAddr::from([10, 1, (number >> 8) as u8, number as u8]), 0),
                IpAddr::V6(_) => (IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 1, number]), 0),
            };
            let mut balancers = Balancers::default();
            let mut desired = DesiredState::default();
            let mut kernel = BTreeMap::new();
            let mut before = 0;
            for count in [1, 3, 5, 6, 11, 10, 12, 20, 21, 64, 70, 21, 20, 4, 9, 100, 2, 0, 30, 0] {
                let backends: BTreeSet<Backend> = (0..count).map(|n| backend(n * 7)).collect();
                let mut changes = StateChanges::default();
                let frontend = Frontend::Virtual(address);
                balancers.set_backends(frontend, &backends, &mut desired, &mut changes);
                apply_edits(&mut kernel, &changes.edits);
                let now = class_of(usize::from(count)) as usize;
                for class in [before, now].into_iter().filter(|class| *class > 0 && now > 0) {
                    let all: BTreeSet<Option<Vec<u8>>> = (0..class)
                        .map(|slot| backend_for(&kernel, address, (slot, class)))
                        .collect();
                    assert!(!all.contains(&None), "{before} to {count}: class {class}");
                    let known = |bytes: &[u8]| {
                        backends
                            .iter()
                            .any(|backend| *KeyBuilder::new().address(backend.0).finish() == *bytes)
                    };
                    let all: Vec<Vec<u8>> = all.into_iter().flatten().collect();
                    assert!(class != now || all.iter().all(|bytes| known(bytes)));
                    assert!(class != now || all.len() == backends.len());
                }
                apply_edits(&mut kernel, &changes.later);
                let desired: Vec<_> =
                    desired.elements.iter().filter(|(_, all)| !all.is_empty()).collect();
                let held: Vec<_> = kernel.iter().filter(|(_, all)| !all.is_empty()).collect();
                assert_eq!(held, desired, "{before} to {count}");
                before = now;
            }
            assert!(kernel.values().all(BTreeMap::is_empty), "{kernel:?}");
        }
    }
}
