//! Plans the elements that keep each published port to its audience.
//!
//! A connection is identified by where the host has forwarded it to, its protocol and the port that
//! the client has called. That is the same for all of the host's addresses, present and future. A
//! restriction is added before its port opens, and removed after that has closed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use ipnet::IpNet;
use types::port_access::Audience;
use types::web::private_networks;
use types::{PortBinding, PortProtocol};

use crate::element_keys::{ElementBytes, KeyBuilder};
use crate::mesh::is_all_addresses;
use crate::planner::{NamespaceChanges, NetworkPlanner};
use crate::publications::{Publication, serves_family};
use crate::set;
use crate::sources::{AddressSet, Sources, address_range};
use crate::state::{ElementValue, Elements, StateChanges};

/// The host's own firewall, as it was at one moment.
pub trait HostFirewall: fmt::Debug + Send + Sync {
    /// Returns who may call a port that the host forwards to `forwarded`, or `None` if anyone may.
    fn entrances(
        &self,
        protocol: PortProtocol,
        port: u16,
        forwarded: u16,
    ) -> Option<Arc<[Entrance]>>;
}

/// The sources that may call one of the host's addresses over one link.
#[derive(Clone, Debug)]
pub struct Entrance {
    /// The link's index.
    pub link: u32,
    pub address: IpAddr,
    pub sources: Arc<AddressSet>,
    pub bans: Arc<[Ban]>,
}

/// Keeps some of an entrance's sources out, by tests that only the kernel can decide.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ban {
    /// Encoded nftables expressions. It applies to a packet that matches any of these lists.
    pub alternatives: Vec<Vec<u8>>,
    /// The state of the connections whose packets it applies to, as `ct state` has it.
    pub state: u32,
    pub spared: AddressSet,
    /// It spares a packet that matches any of these lists.
    pub exceptions: Vec<Vec<u8>>,
}

impl Ban {
    /// Returns the expressions that the kernel has to take.
    #[must_use]
    pub fn tests(&self) -> Vec<Vec<u8>> {
        [&self.alternatives[..], &self.exceptions].concat()
    }

    /// Returns the ban, and then a stricter form for a kernel that refuses its exceptions.
    #[must_use]
    pub fn forms(&self) -> [Self; 2] {
        [self.clone(), Self { exceptions: Vec::new(), ..self.clone() }]
    }
}

/// The bans of the published ports, with the address and the protocol that the client calls. The
/// key also has the port and the link.
pub type PortBans = BTreeMap<ElementBytes, (IpAddr, PortProtocol, Arc<[Ban]>)>;

impl Entrance {
    fn within(&self, subnets: &[IpNet]) -> Self {
        let own = subnets.iter().filter(|it| it.addr().is_ipv4() == self.address.is_ipv4());
        let own: AddressSet = own.copied().map(address_range).collect();
        Self { sources: Arc::new(&*self.sources & &own), ..self.clone() }
    }
}

#[derive(Clone)]
enum Restriction {
    None,
    /// Its list admits every source.
    Anyone,
    List(Arc<[IpNet]>),
    Firewall(Arc<[Entrance]>),
    /// The entrances only have the private sources.
    Private(Arc<[Entrance]>),
}

/// An address, a protocol and a port.
type Endpoint = (IpAddr, PortProtocol, u16);

/// The ports that are private or have had a list, with the sources that the firewall has admitted.
///
/// The firewall only decides about new connections. So when it takes a port over, these sources
/// stand in for the list, and the other clients lose the connections that the list had let in.
pub(crate) type FormerLists = BTreeMap<Endpoint, AddressSet>;

/// The contents of the sets, before the lists have their numbers.
#[derive(Default)]
struct AccessPlan {
    /// By the address that the host forwards to.
    restrictions: BTreeMap<Endpoint, Restriction>,
    /// By the address that the client calls, and the link.
    entrances: BTreeMap<(Endpoint, u32), Entrance>,
    sets: BTreeMap<&'static str, Elements>,
}

impl NetworkPlanner {
    pub fn set_firewall(&mut self, firewall: Option<Arc<dyn HostFirewall>>) -> NamespaceChanges {
        self.firewall = firewall;
        self.replan_ports()
    }

    pub fn set_attached_networks(&mut self, subnets: &[IpNet]) -> NamespaceChanges {
        if self.attached_networks == subnets {
            return NamespaceChanges::new();
        }
        self.attached_networks = subnets.to_vec();
        self.replan_ports()
    }

    /// Takes the keys that an earlier daemon has left in the sets of ports with lists.
    pub fn inherit_lists(&mut self, keys: BTreeSet<ElementBytes>) -> NamespaceChanges {
        self.inherited_lists = keys;
        self.replan_ports()
    }

    #[must_use]
    pub const fn bans(&self) -> &PortBans {
        &self.bans
    }

    /// Returns who may call a port that follows the firewall, or `None` if that drops nobody.
    #[must_use]
    pub fn entrances_of(&self, port: &Publication<'_>) -> Option<Arc<[Entrance]>> {
        match self.restriction_of(port) {
            Restriction::Firewall(entrances) | Restriction::Private(entrances) => Some(entrances),
            Restriction::None | Restriction::Anyone | Restriction::List(_) => None,
        }
    }

    /// Call this once the aliases are assigned, and before any port is opened.
    pub(crate) fn restrict_ports(&mut self, changes: &mut StateChanges) {
        let mut plan = AccessPlan::default();
        for port in self.publications() {
            self.plan_access(&port, &mut plan);
        }

        let AccessPlan { restrictions, entrances, mut sets } = plan;
        let wanted = &mut self.host.wanted;
        let mut list = |sources: Sources| {
            let number = self.source_lists.number_of(sources, wanted, changes);
            ElementValue::Bytes(KeyBuilder::new().number(number).finish())
        };
        let mut former = std::mem::take(&mut self.former_lists);
        for (endpoint, restriction) in restrictions {
            let mut add = |names: [&'static str; 2], value: ElementValue| {
                let elements = sets.entry(pick(names, endpoint.0)).or_default();
                elements.insert(key(endpoint).finish(), value);
            };
            let had_list = self.inherited_lists.remove(&key(endpoint).finish());
            if had_list || matches!(restriction, Restriction::Private(_)) {
                former.entry(endpoint).or_default();
            }
            let admitted = match restriction {
                Restriction::None => None,
                Restriction::Anyone => Some(AddressSet::new()),
                Restriction::List(subnets) => {
                    add(LISTED, list(Sources::Subnets(subnets)));
                    Some(AddressSet::new())
                }
                Restriction::Firewall(entrances) | Restriction::Private(entrances) => {
                    add(WALLED, ElementValue::Member);
                    former.remove(&endpoint).map(|mut all| {
                        let own = entrances
                            .iter()
                            .filter(|it| it.address.is_ipv4() == endpoint.0.is_ipv4());
                        all.extend(own.flat_map(|it| it.sources.iter().cloned()));
                        add(LISTED, list(Sources::of_family(endpoint.0, Arc::new(all.clone()))));
                        all
                    })
                }
            };
            self.former_lists.extend(admitted.map(|all| (endpoint, all)));
        }
        self.bans.clear();
        for ((endpoint, link), Entrance { sources, bans, .. }) in entrances {
            let (address, protocol, _) = endpoint;
            let key = key(endpoint).number(link).finish();
            let elements = sets.entry(pick(OPENINGS, address)).or_default();
            elements.insert(key, list(Sources::of_family(address, sources)));
            self.bans.extend((!bans.is_empty()).then_some((key, (address, protocol, bans))));
        }

        for set in
            [OPENINGS, LISTED, WALLED, SKIPPED].concat().into_iter().chain([set::ACL_UNRELAYED])
        {
            wanted.sync_deleting_later(set, sets.remove(set).unwrap_or_default(), changes);
        }
        self.source_lists.sweep(wanted, changes);
    }

    fn plan_access(&self, port: &Publication<'_>, plan: &mut AccessPlan) {
        let mut bindings = self.remaining_bindings(port);
        bindings.retain(|binding| binding.address.is_none_or(|address| !address.is_loopback()));
        if bindings.is_empty() {
            return;
        }

        let restriction = self.restriction_of(port);
        if bindings[0].address.is_none() && !self.unavailable.contains(&bindings[0]) {
            plan.close_families(port, port.audience().is_restricted());
        }

        let Publication { protocol, published, target, .. } = *port;
        // A container that has a port which the mesh also wants comes later, and gets the traffic.
        for address in self.destinations(port, &bindings) {
            plan.restrictions.insert((address, protocol, published), restriction.clone());
        }
        // On a routed bridge, clients call the container itself.
        let direct = Vec::from_iter(port.bridge().into_iter().flat_map(|end| end.addresses()));
        for address in &direct {
            let known = plan.restrictions.entry((*address, protocol, target));
            known.or_insert_with(|| restriction.clone());
        }

        let (Restriction::Firewall(entrances) | Restriction::Private(entrances)) = restriction
        else {
            return;
        };
        let is_bound =
            |address| bindings.iter().any(|it| it.address.is_none_or(|it| it == address));
        for entrance in entrances.iter().filter(|it| !it.sources.is_empty() && is_bound(it.address))
        {
            let Entrance { link, address, .. } = entrance;
            plan.entrances.insert(((*address, protocol, published), *link), entrance.clone());
            for own in direct.iter().filter(|own| own.is_ipv4() == address.is_ipv4()) {
                let known = plan.entrances.entry(((*own, protocol, target), *link));
                known.or_insert_with(|| entrance.clone());
            }
        }
    }

    fn restriction_of(&self, port: &Publication<'_>) -> Restriction {
        let entrances = || {
            self.firewall.as_ref()?.entrances(port.protocol, port.published, port.forwarded_port())
        };
        match port.audience() {
            Audience::Exempt => Restriction::None,
            Audience::Firewall => entrances().map_or(Restriction::None, Restriction::Firewall),
            Audience::Private => {
                let private = private_networks().chain(self.attached_networks.iter().copied());
                let private: Arc<[IpNet]> = private.collect();
                match entrances() {
                    Some(all) => {
                        Restriction::Private(all.iter().map(|it| it.within(&private)).collect())
                    }
                    None => Restriction::List(private),
                }
            }
            listed @ Audience::Listed(_) => {
                listed.restriction().cloned().map_or(Restriction::Anyone, Restriction::List)
            }
        }
    }

    /// Returns the addresses that the host forwards the port to.
    fn destinations(&self, port: &Publication<'_>, bindings: &[PortBinding]) -> Vec<IpAddr> {
        match port.bridge() {
            Some(end) => end.addresses().collect(),
            None if port.container.is_some() && !is_all_addresses(port.host) => {
                bindings.iter().filter_map(|it| self.host.alias(it.address?)).collect()
            }
            None => self.mesh.addresses().to_vec(),
        }
    }
}

impl AccessPlan {
    /// Closes the family that a port on all addresses doesn't name. netd relays what IPv6 clients
    /// send to an untranslated port, and knows no lists, so it must not see those of a listed one.
    fn close_families(&mut self, port: &Publication<'_>, is_listed: bool) {
        // Release 0.5 states no rules, and a table that it has left lacks these sets.
        if port.access.rules.is_empty() {
            return;
        }

        let key: ElementBytes =
            KeyBuilder::new().protocol(port.protocol).port(port.published).finish();
        let has_v4 = serves_family(port.host, Ipv4Addr::UNSPECIFIED.into());
        let has_v6 = serves_family(port.host, Ipv6Addr::UNSPECIFIED.into());
        for (set, is_member) in [
            (set::ACL_SKIPPED4, !has_v4),
            (set::ACL_SKIPPED6, !has_v6),
            (set::ACL_UNRELAYED, !has_v6 || is_listed),
        ] {
            self.sets
                .entry(set)
                .or_default()
                .extend(is_member.then_some((key, ElementValue::Member)));
        }
    }
}

fn key((address, protocol, port): Endpoint) -> KeyBuilder {
    KeyBuilder::new().address(address).protocol(protocol).port(port)
}

fn pick([v4, v6]: [&'static str; 2], address: IpAddr) -> &'static str {
    if address.is_ipv4() { v4 } else { v6 }
}

const LISTED: [&str; 2] = [set::ACL_PORTS4, set::ACL_PORTS6];
const WALLED: [&str; 2] = [set::ACL_WALLED4, set::ACL_WALLED6];
const OPENINGS: [&str; 2] = [set::ACL_OPENINGS4, set::ACL_OPENINGS6];
const SKIPPED: [&str; 2] = [set::ACL_SKIPPED4, set::ACL_SKIPPED6];
