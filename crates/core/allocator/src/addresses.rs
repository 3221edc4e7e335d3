//! Finds free addresses, round-robin within each subnet.
//!
//! An allocated address has no other owner, is not quarantined, and is not a fixed address of any
//! service.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use base::Timestamp;
use state::{Quarantined, Snapshot};
use types::{IpFamily, Network, NetworkId, Subnet};

use crate::network::extend;

/// Which quarantine period applies.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Quarantine {
    Full,
    /// Used when no other address is free.
    Short,
}

/// Addresses that one plan has allocated, and its position in the circular search of each subnet.
pub(crate) struct Allocations<'a> {
    view: &'a Snapshot,
    now: Timestamp,
    taken: BTreeSet<(NetworkId, IpAddr)>,
    cursors: BTreeMap<(NetworkId, usize), u64>,
    /// Subnets that need no further search.
    exhausted: BTreeSet<(NetworkId, usize, Quarantine)>,
    /// Networks that were found to have nothing left.
    full: BTreeSet<(NetworkId, IpFamily)>,
}

impl<'a> Allocations<'a> {
    pub(crate) fn new(view: &'a Snapshot, now: Timestamp) -> Self {
        Self {
            view,
            now,
            taken: BTreeSet::new(),
            cursors: BTreeMap::new(),
            exhausted: BTreeSet::new(),
            full: BTreeSet::new(),
        }
    }

    /// The next free address; `None` when there is none.
    pub(crate) fn next(&mut self, network: &Network, family: IpFamily) -> Option<IpAddr> {
        if self.full.contains(&(network.id, family)) {
            return None;
        }
        let mut found = self.find(network, family, Quarantine::Full);
        if found.is_none() && extend(self.view, network, family).is_none() {
            found = self.find(network, family, Quarantine::Short);
        }
        match found {
            Some(address) => {
                self.taken.insert((network.id, address));
            }
            None => {
                self.full.insert((network.id, family));
            }
        }
        found
    }

    fn find(&mut self, network: &Network, family: IpFamily, rest: Quarantine) -> Option<IpAddr> {
        let subnets = network.subnets.iter().enumerate();
        let mut of_family = subnets.filter(|(_, subnet)| subnet.family() == family);
        of_family.find_map(|(place, subnet)| {
            if self.exhausted.contains(&(network.id, place, rest)) {
                return None;
            }

            // A network that has grown usually has nothing left in its earlier subnets.
            let is_earlier = network.subnets[place + 1..].iter().any(|it| it.family() == family);
            let is_full = is_earlier
                && !self.cursors.contains_key(&(network.id, place))
                && self.is_fully_owned(network.id, subnet);
            let found = if is_full { None } else { self.next_of(network.id, place, subnet, rest) };
            self.exhausted.extend(found.is_none().then_some((network.id, place, rest)));
            found
        })
    }

    /// Reads the owners in order, which is many times faster than looking up each address.
    fn is_fully_owned(&self, network: NetworkId, subnet: &Subnet) -> bool {
        let mut owned = self.view.addresses_from(network, subnet.address_at(0)).peekable();

        let mut addresses = (0..subnet.size()).map(|offset| subnet.address_at(offset));
        addresses.all(|it| owned.next_if_eq(&it).is_some() || !subnet.is_assignable(it))
    }

    fn next_of(
        &mut self,
        network: NetworkId,
        place: usize,
        subnet: &Subnet,
        rest: Quarantine,
    ) -> Option<IpAddr> {
        let start = self.cursor(network, place, subnet);
        let size = subnet.size();
        for step in 0..size {
            let offset = (start + step) % size;
            let address = subnet.address_at(offset);
            if subnet.is_assignable(address) && self.is_free(network, address, rest) {
                self.cursors.insert((network, place), (offset + 1) % size);
                return Some(address);
            }
        }
        None
    }

    fn cursor(&self, network: NetworkId, place: usize, subnet: &Subnet) -> u64 {
        let known = self.cursors.get(&(network, place)).copied();
        known.unwrap_or(subnet.cursor) % subnet.size()
    }

    fn is_free(&self, network: NetworkId, address: IpAddr, rest: Quarantine) -> bool {
        let what = Quarantined::Address(network, address);
        let rests = match rest {
            Quarantine::Full => self.view.is_quarantined(what, self.now),
            Quarantine::Short => self.view.is_in_min_quarantine(what, self.now),
        };
        self.view.address_owner(network, address).is_none()
            && !self.taken.contains(&(network, address))
            && !rests
            && self.view.fixed_address_owner(network, address).is_none()
    }

    /// Claims a specific address. Returns `false` while it has another owner.
    pub(crate) fn take(&mut self, network: NetworkId, address: IpAddr) -> bool {
        self.view.address_owner(network, address).is_none() && self.taken.insert((network, address))
    }
}
