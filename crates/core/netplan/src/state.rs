//! Describes the network state of one namespace, and computes the changes between two such states.
//!
//! Applying the changes from one state to another gives exactly the other state.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::ops::Deref;

use ipnet::IpNet;

use crate::element_keys::ElementBytes;

pub type MacAddress = [u8; 6];

/// The packets that a route applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RouteKey {
    /// The routing table. 254 is the main one.
    pub table: u32,
    pub net: IpNet,
}

/// An interface name of at most fifteen bytes, stored inline because there can be hundreds of
/// thousands of routes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LinkName {
    bytes: [u8; 15],
    length: u8,
}

impl LinkName {
    /// Truncates a longer name, which no interface can have.
    #[must_use]
    pub fn new(name: &str) -> Self {
        let length = name.floor_char_boundary(15);
        let mut bytes = [0; 15];
        bytes[..length].copy_from_slice(&name.as_bytes()[..length]);
        Self { bytes, length: length as u8 }
    }
}

impl Deref for LinkName {
    type Target = str;

    fn deref(&self) -> &str {
        std::str::from_utf8(&self.bytes[..usize::from(self.length)]).unwrap_or_default()
    }
}

impl fmt::Debug for LinkName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&**self, formatter)
    }
}

/// Where a route sends its packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RouteTarget {
    /// `None` makes it an `unreachable` route.
    pub link: Option<LinkName>,
    /// Next hop, of either family, always directly on the link.
    pub via: Option<IpAddr>,
    /// The source address for packets that originate in the namespace.
    pub source: Option<IpAddr>,
    /// In bytes. Zero means the link's MTU.
    pub mtu: u32,
}

impl RouteTarget {
    pub const UNREACHABLE: Self = Self { link: None, via: None, source: None, mtu: 0 };

    #[must_use]
    pub fn link(name: &str) -> Self {
        Self { link: Some(LinkName::new(name)), via: None, source: None, mtu: 0 }
    }

    #[must_use]
    pub fn via(name: &str, hop: impl Into<IpAddr>) -> Self {
        Self { via: Some(hop.into()), ..Self::link(name) }
    }
}

/// The value of an element in an nftables set or map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ElementValue {
    /// A set's element, which has no value.
    Member,
    Bytes(ElementBytes),
    /// The chain that picks one of this many slots, or a slot's own chain. The map holds its number
    /// or a jump to it.
    Class(u32),
    /// The verdicts on a source.
    Admit,
    Refuse,
}

/// The elements of one set, by key.
pub type Elements = BTreeMap<ElementBytes, ElementValue>;

/// The parts of a namespace's state that change with the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DesiredState {
    pub addresses: BTreeSet<(String, IpNet)>,
    pub routes: BTreeMap<RouteKey, RouteTarget>,
    /// The permanent neighbour entries, by link and address.
    pub neighbours: BTreeMap<(String, IpAddr), MacAddress>,
    /// The VXLAN device's forwarding database, from MAC addresses to underlay addresses.
    pub forwarding: BTreeMap<MacAddress, IpAddr>,
    pub elements: BTreeMap<&'static str, Elements>,
}

/// One step of an nftables transaction. A map's value is replaced by deleting and adding its
/// element.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ElementEdit {
    Put { set: &'static str, key: ElementBytes, value: ElementValue },
    Replace { set: &'static str, key: ElementBytes, value: ElementValue },
    Delete { set: &'static str, key: ElementBytes },
}

/// The changes that lead to a state. Apply them in the order of the fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StateChanges {
    pub addresses: Vec<(String, IpNet)>,
    pub neighbours: Vec<((String, IpAddr), MacAddress)>,
    pub forwarding: Vec<(MacAddress, IpAddr)>,
    pub routes: Vec<(RouteKey, RouteTarget)>,
    /// One transaction, or several when there are very many.
    pub edits: Vec<ElementEdit>,
    /// A separate transaction after `edits`, for elements that packets in flight may still need.
    pub later: Vec<ElementEdit>,
    pub routes_gone: Vec<RouteKey>,
    pub neighbours_gone: Vec<(String, IpAddr)>,
    pub forwarding_gone: Vec<MacAddress>,
    pub addresses_gone: Vec<(String, IpNet)>,
    /// Load balancing is now enabled, so the namespace needs a different nftables table.
    pub balances: bool,
    /// An existing route was changed or removed.
    pub(crate) reroutes: bool,
}

/// What to do with state that exists but is not desired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SurplusPolicy {
    /// An earlier daemon may have created it for containers that we don't know about yet.
    Keep,
    Remove,
}

impl StateChanges {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the number of individual changes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.addresses.len()
            + self.neighbours.len()
            + self.forwarding.len()
            + self.routes.len()
            + self.edits.len()
            + self.later.len()
            + self.routes_gone.len()
            + self.neighbours_gone.len()
            + self.forwarding_gone.len()
            + self.addresses_gone.len()
    }
}

impl DesiredState {
    /// Sets or clears a route, and records a change only if it differs.
    pub(crate) fn set_route(
        &mut self,
        key: RouteKey,
        to: Option<RouteTarget>,
        changes: &mut StateChanges,
    ) {
        match (to, self.routes.entry(key)) {
            (Some(to), Entry::Occupied(observed)) if *observed.get() == to => {}
            (Some(to), Entry::Occupied(mut observed)) => {
                observed.insert(to);
                changes.routes.push((key, to));
                changes.reroutes = true;
            }
            (Some(to), Entry::Vacant(place)) => {
                place.insert(to);
                changes.routes.push((key, to));
            }
            (None, Entry::Occupied(observed)) => {
                observed.remove();
                changes.routes_gone.push(key);
                changes.reroutes = true;
            }
            (None, Entry::Vacant(_)) => {}
        }
    }

    pub(crate) fn set_neighbour(
        &mut self,
        link: &str,
        address: IpAddr,
        mac: Option<MacAddress>,
        changes: &mut StateChanges,
    ) {
        let key = (link.to_owned(), address);
        match mac {
            Some(mac) if self.neighbours.get(&key) == Some(&mac) => {}
            Some(mac) => {
                self.neighbours.insert(key.clone(), mac);
                changes.neighbours.push((key, mac));
            }
            None => {
                if self.neighbours.remove(&key).is_some() {
                    changes.neighbours_gone.push(key);
                }
            }
        }
    }

    pub(crate) fn set_forwarding(
        &mut self,
        to: MacAddress,
        at: Option<IpAddr>,
        changes: &mut StateChanges,
    ) {
        match at {
            Some(at) if self.forwarding.get(&to) == Some(&at) => {}
            Some(at) => {
                self.forwarding.insert(to, at);
                changes.forwarding.push((to, at));
            }
            None => {
                if self.forwarding.remove(&to).is_some() {
                    changes.forwarding_gone.push(to);
                }
            }
        }
    }

    pub(crate) fn set_address(
        &mut self,
        link: &str,
        net: IpNet,
        present: bool,
        out: &mut StateChanges,
    ) {
        let key = (link.to_owned(), net);
        if present {
            if self.addresses.insert(key.clone()) {
                out.addresses.push(key);
            }
        } else if self.addresses.remove(&key) {
            out.addresses_gone.push(key);
        }
    }

    /// Drops the changes that a later one has undone.
    pub(crate) fn drop_undone(&self, changes: &mut StateChanges) {
        changes.addresses.retain(|key| self.addresses.contains(key));
        changes.addresses_gone.retain(|key| !self.addresses.contains(key));
        changes.neighbours.retain(|(key, value)| self.neighbours.get(key) == Some(value));
        changes.neighbours_gone.retain(|key| !self.neighbours.contains_key(key));
        changes.forwarding.retain(|(key, value)| self.forwarding.get(key) == Some(value));
        changes.forwarding_gone.retain(|key| !self.forwarding.contains_key(key));
        // New routes are as numerous as endpoints and never cancel each other, so skip this for
        // them.
        if std::mem::take(&mut changes.reroutes) {
            changes.routes.retain(|(key, value)| self.routes.get(key) == Some(value));
            changes.routes_gone.retain(|key| !self.routes.contains_key(key));
        }
    }

    /// Makes a set hold exactly these elements.
    pub(crate) fn sync(&mut self, set: &'static str, wanted: Elements, out: &mut Vec<ElementEdit>) {
        self.delete_others(set, &wanted, out);
        for (key, value) in wanted {
            self.put(set, key, value, out);
        }
    }

    /// Like [`Self::sync`], but the old elements stay until all other edits have been applied.
    pub(crate) fn sync_deleting_later(
        &mut self,
        set: &'static str,
        wanted: Elements,
        changes: &mut StateChanges,
    ) {
        self.delete_others(set, &wanted, &mut changes.later);
        self.sync(set, wanted, &mut changes.edits);
    }

    fn delete_others(&mut self, set: &'static str, kept: &Elements, out: &mut Vec<ElementEdit>) {
        let all = self.elements.get(set).into_iter().flat_map(BTreeMap::keys);
        for key in Vec::from_iter(all.filter(|key| !kept.contains_key(*key)).copied()) {
            self.delete(set, key, out);
        }
    }

    /// Sets an element, and records a change only if it differs.
    pub(crate) fn put(
        &mut self,
        set: &'static str,
        key: ElementBytes,
        value: ElementValue,
        out: &mut Vec<ElementEdit>,
    ) {
        match self.elements.entry(set).or_default().insert(key, value) {
            Some(before) if before == value => {}
            Some(_) => out.push(ElementEdit::Replace { set, key, value }),
            None => out.push(ElementEdit::Put { set, key, value }),
        }
    }

    pub(crate) fn delete(
        &mut self,
        set: &'static str,
        key: ElementBytes,
        out: &mut Vec<ElementEdit>,
    ) {
        if self.elements.get_mut(set).is_some_and(|elements| elements.remove(&key).is_some()) {
            out.push(ElementEdit::Delete { set, key });
        }
    }

    /// Returns the changes that lead from the observed state to this one.
    #[must_use]
    pub fn changes_from(&self, observed: &Self, surplus: SurplusPolicy) -> StateChanges {
        let mut changes = self.route_changes_from(observed, surplus);
        self.add_edits(observed, surplus, &mut changes);
        changes
    }

    /// Like [`Self::changes_from`], for when the set elements are known to be right.
    #[must_use]
    pub fn route_changes_from(&self, observed: &Self, surplus: SurplusPolicy) -> StateChanges {
        let mut changes = StateChanges {
            addresses: self.addresses.difference(&observed.addresses).cloned().collect(),
            neighbours: differing(&self.neighbours, &observed.neighbours),
            forwarding: differing(&self.forwarding, &observed.forwarding),
            routes: differing(&self.routes, &observed.routes),
            ..StateChanges::default()
        };
        if surplus == SurplusPolicy::Remove {
            let gone = observed.addresses.difference(&self.addresses);
            changes.addresses_gone = gone.cloned().collect();
            changes.neighbours_gone = missing(&observed.neighbours, &self.neighbours);
            changes.forwarding_gone = missing(&observed.forwarding, &self.forwarding);
            changes.routes_gone = missing(&observed.routes, &self.routes);
        }
        changes
    }

    fn add_edits(&self, observed: &Self, surplus: SurplusPolicy, changes: &mut StateChanges) {
        let mut last = Vec::new();
        for (set, wanted) in &self.elements {
            let there = observed.elements.get(set);
            for (key, value) in wanted {
                let before = there.and_then(|elements| elements.get(key));
                let set = *set;
                let key = *key;
                let value = *value;
                let verdict = matches!(value, ElementValue::Class(_));
                let edit = match before {
                    Some(before) if *before == value => continue,
                    Some(_) => ElementEdit::Replace { set, key, value },
                    None => ElementEdit::Put { set, key, value },
                };
                if verdict { last.push(edit) } else { changes.edits.push(edit) }
            }
        }
        changes.edits.extend(last);
        if surplus == SurplusPolicy::Remove {
            self.add_removals(observed, changes);
        }
    }

    fn add_removals(&self, observed: &Self, changes: &mut StateChanges) {
        let mut restrictions = Vec::new();
        for (set, there) in &observed.elements {
            let wanted = self.elements.get(set);
            for (key, value) in there {
                if wanted.is_some_and(|elements| elements.contains_key(key)) {
                    continue;
                }
                let edit = ElementEdit::Delete { set, key: *key };
                // Remove references to slots before the slots themselves.
                match value {
                    _ if set.starts_with(crate::set::ACL) => restrictions.push(edit),
                    ElementValue::Bytes(_) => changes.later.push(edit),
                    _ => changes.edits.push(edit),
                }
            }
        }
        changes.later.extend(restrictions.into_iter().rev());
    }
}

fn differing<K: Ord + Clone, V: PartialEq + Clone>(
    wanted: &BTreeMap<K, V>,
    observed: &BTreeMap<K, V>,
) -> Vec<(K, V)> {
    wanted
        .iter()
        .filter(|(key, value)| observed.get(key) != Some(value))
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect()
}

fn missing<K: Ord + Clone, V>(observed: &BTreeMap<K, V>, wanted: &BTreeMap<K, V>) -> Vec<K> {
    observed.keys().filter(|key| !wanted.contains_key(key)).cloned().collect()
}
