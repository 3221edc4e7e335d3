//! Indexes subnets, so that finding an overlap or a gap doesn't depend on how many there are.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

use base::Id;
use imbl::{OrdMap, OrdSet};
use ipnet::IpNet;

use crate::visits::counted;

/// `::ffff:0:0/96` (RFC 4291, section 2.5.5.2).
const MAPPED: u128 = 0xffff << 32;

/// Subnets with the IDs of their owners. They may overlap.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct SubnetIndex {
    claims: OrdSet<Claim>,
    /// The last address of each run of used addresses, by its first. Runs never touch.
    runs: OrdMap<u128, u128>,
}

/// A prefix of the 128-bit address space. A subnet sorts before the ones that it contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Prefix {
    first: u128,
    length: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Claim {
    prefix: Prefix,
    owner: Option<Id>,
}

impl SubnetIndex {
    /// Replaces all subnets of one owner.
    pub(crate) fn replace(&mut self, owner: Id, old: &[IpNet], new: &[IpNet]) {
        if old == new {
            return;
        }
        old.iter().for_each(|net| self.remove(Prefix::of(*net), owner));
        for prefix in new.iter().map(|net| Prefix::of(*net)) {
            self.claims.insert(Claim { prefix, owner: Some(owner) });
            self.cover(prefix);
        }
    }

    /// The owners of the subnets that may overlap `net`. One may appear several times.
    pub(crate) fn owners_near(&self, net: IpNet) -> impl Iterator<Item = Id> {
        let prefix = Prefix::of(net);
        let wider = (0..prefix.length).flat_map(move |it| self.claims_of(prefix.shortened(it)));
        counted(wider.chain(self.claims_within(prefix))).filter_map(|claim| claim.owner)
    }

    /// Returns the end of the last run of used addresses that reaches into `range`.
    fn used_until(&self, range: &RangeInclusive<u128>) -> Option<u128> {
        let (_, last) = self.runs.get_prev(range.end())?;
        (last >= range.start()).then_some(*last)
    }

    fn claims_of(&self, prefix: Prefix) -> impl Iterator<Item = &Claim> {
        let following = self.claims.range(Claim { prefix, owner: None }..);
        following.take_while(move |claim| claim.prefix == prefix)
    }

    fn claims_within(&self, prefix: Prefix) -> impl Iterator<Item = &Claim> {
        let following = self.claims.range(Claim { prefix, owner: None }..);
        following.take_while(move |claim| claim.prefix.first <= prefix.last())
    }

    fn cover(&mut self, prefix: Prefix) {
        let mut first = prefix.first;
        let mut last = prefix.last();
        while let Some((&start, &end)) = self.runs.get_prev(&last.saturating_add(1))
            && end.saturating_add(1) >= first
        {
            self.runs.remove(&start);
            first = first.min(start);
            last = last.max(end);
        }
        self.runs.insert(first, last);
    }

    fn remove(&mut self, prefix: Prefix, owner: Id) {
        if self.claims.remove(&Claim { prefix, owner: Some(owner) }).is_none() {
            return;
        }
        let is_claimed = |length| self.claims_of(prefix.shortened(length)).next().is_some();
        if (0..=prefix.length).any(is_claimed) {
            return;
        }

        // Cut the subnet out of its run, and put back the smaller ones that it contains.
        let Some((&first, &last)) = self.runs.get_prev(&prefix.first) else { return };
        self.runs.remove(&first);
        if first < prefix.first {
            self.runs.insert(first, prefix.first - 1);
        }
        if last > prefix.last() {
            self.runs.insert(prefix.last() + 1, last);
        }
        for inner in Vec::from_iter(self.claims_within(prefix).map(|claim| claim.prefix)) {
            self.cover(inner);
        }
    }
}

impl crate::Snapshot {
    /// Returns the first subnet of `pool` with this prefix length that no network has or has
    /// requested, that no node has a route to, and that doesn't overlap `excluded`.
    #[must_use]
    pub fn free_subnet(&self, pool: IpNet, length: u8, excluded: &[IpNet]) -> Option<IpNet> {
        if length < pool.prefix_len() {
            return None;
        }
        let size = 1_u128.checked_shl(u32::from(pool.max_prefix_len().checked_sub(length)?))?;
        let mut own = SubnetIndex::default();
        excluded.iter().for_each(|net| own.cover(Prefix::of(*net)));
        let indexes = [&self.net.subnets, &self.node_indexes.routes, &own];

        let end = Prefix::of(pool).last();
        let mut first = Prefix::of(pool).first;
        while first <= end && end - first >= size - 1 {
            let candidate = first..=first + (size - 1);
            match counted(indexes.iter()).find_map(|index| index.used_until(&candidate)) {
                None => return IpNet::new(address(pool, first), length).ok(),
                Some(used) => first = (used / size).checked_add(1)?.checked_mul(size)?,
            }
        }
        None
    }
}

impl Prefix {
    /// IPv4 takes its mapped form, so that the two families don't meet.
    fn of(net: IpNet) -> Self {
        match net.trunc() {
            IpNet::V4(v4) => Self {
                first: u128::from(u32::from(v4.addr())) | MAPPED,
                length: v4.prefix_len() + 96,
            },
            IpNet::V6(v6) => Self { first: u128::from(v6.addr()), length: v6.prefix_len() },
        }
    }

    fn host_mask(length: u8) -> u128 {
        u128::MAX.checked_shr(u32::from(length)).unwrap_or(0)
    }

    fn last(self) -> u128 {
        self.first | Self::host_mask(self.length)
    }

    fn shortened(self, length: u8) -> Self {
        Self { first: self.first & !Self::host_mask(length), length }
    }
}

fn address(pool: IpNet, number: u128) -> IpAddr {
    match pool {
        IpNet::V4(_) => Ipv4Addr::from(number as u32).into(),
        IpNet::V6(_) => Ipv6Addr::from(number).into(),
    }
}
