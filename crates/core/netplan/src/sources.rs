//! Compiles lists of source addresses into the elements that the host's table looks up.
//!
//! The table tries a packet's source with prefix lengths in steps of four bits, longest first, and
//! refuses it if none is found. So a lookup costs the same for a list of any size, and one banned
//! address is one element.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::sync::Arc;

use ipnet::IpNet;

use crate::element_keys::{ElementBytes, KeyBuilder};
use crate::set;
use crate::state::{DesiredState, ElementValue, StateChanges};

/// Addresses of one family, as numbers.
pub type AddressSet = rangemap::RangeInclusiveSet<u128>;

/// The difference between two prefix lengths that the table tries.
pub const PREFIX_STEP: u8 = 4;

#[must_use]
pub fn address_range(subnet: IpNet) -> RangeInclusive<u128> {
    let number = |address: IpAddr| match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    };
    number(subnet.network())..=number(subnet.broadcast())
}

#[must_use]
pub fn without(mut all: AddressSet, some: &AddressSet) -> AddressSet {
    some.iter().for_each(|range| all.remove(range.clone()));
    all
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Sources {
    Subnets(Arc<[IpNet]>),
    V4(Arc<AddressSet>),
    V6(Arc<AddressSet>),
}

/// The lists that are in the table, each with its number.
///
/// A number follows from the list's contents. So a port changes from one list to another in one
/// step, and what an earlier daemon has left never adds to a different list.
#[derive(Clone, Debug, Default)]
pub(crate) struct SourceLists {
    used: Vec<(Sources, u32)>,
    unused: Vec<(Sources, u32)>,
}

type Element = (&'static str, ElementBytes, ElementValue);

impl SourceLists {
    /// Returns the number of a list, and adds its elements if it is new. It is never zero.
    pub(crate) fn number_of(
        &mut self,
        sources: Sources,
        wanted: &mut DesiredState,
        changes: &mut StateChanges,
    ) -> u32 {
        if let Some((_, number)) = self.used.iter().rfind(|(known, _)| *known == sources) {
            return *number;
        }

        let known = self.unused.extract_if(.., |(known, _)| *known == sources).next();
        let number = known.map(|(_, number)| number).unwrap_or_else(|| {
            let number = self.free_number(&sources);
            for (set, key, value) in sources.elements(number) {
                wanted.put(set, key, value, &mut changes.edits);
            }
            number
        });
        self.used.push((sources, number));
        number
    }

    /// Removes the lists that nobody has asked for since the last call.
    pub(crate) fn sweep(&mut self, wanted: &mut DesiredState, changes: &mut StateChanges) {
        let unused = std::mem::replace(&mut self.unused, std::mem::take(&mut self.used));
        for (set, key, _) in unused.iter().flat_map(|(sources, number)| sources.elements(*number)) {
            wanted.delete(set, key, &mut changes.later);
        }
    }

    fn free_number(&self, sources: &Sources) -> u32 {
        let mut hasher = DefaultHasher::new();
        sources.hash(&mut hasher);
        let mut number = hasher.finish() as u32;
        while number == 0 || self.used.iter().chain(&self.unused).any(|(_, it)| *it == number) {
            number = number.wrapping_add(1);
        }
        number
    }
}

impl Sources {
    pub(crate) fn of_family(address: IpAddr, all: Arc<AddressSet>) -> Self {
        if address.is_ipv4() { Self::V4(all) } else { Self::V6(all) }
    }

    fn elements(&self, number: u32) -> Vec<Element> {
        match self {
            Self::Subnets(subnets) => {
                let (v4, v6): (Vec<IpNet>, _) = subnets.iter().partition(|it| it.addr().is_ipv4());
                let join = |all: Vec<IpNet>| Arc::new(all.into_iter().map(address_range).collect());
                [Self::V4(join(v4)), Self::V6(join(v6))].map(|it| it.elements(number)).concat()
            }
            Self::V4(all) => elements(all, number, [set::ACL_HOSTS4, set::ACL_NETS4], 32),
            Self::V6(all) => elements(all, number, [set::ACL_HOSTS6, set::ACL_NETS6], 128),
        }
    }
}

/// A subnet's key is its middle address, which no subnet of another size shares.
fn elements(all: &AddressSet, number: u32, sets: [&'static str; 2], bits: u8) -> Vec<Element> {
    let mut blocks = Vec::new();
    cover(&Vec::from_iter(all.iter().cloned()), 0, bits, ElementValue::Refuse, &mut blocks);

    let element = |(first, host_bits, value): Block| {
        let (set, key) = match host_bits {
            0 => (sets[0], first),
            _ => (sets[1], first | 1 << (host_bits - 1)),
        };
        let address = match bits {
            32 => IpAddr::from(Ipv4Addr::from_bits(key as u32)),
            _ => IpAddr::from(Ipv6Addr::from_bits(key)),
        };
        (set, KeyBuilder::new().number(number).address(address).finish(), value)
    };
    blocks.into_iter().map(element).collect()
}

/// A subnet's first address, its number of host bits, and the verdict for it.
type Block = (u128, u8, ElementValue);

/// Lists the parts of a subnet whose verdict differs from that of the subnet around them. A part
/// gets the verdict of most of its addresses. For example, 10.0.0.0/8 without 10.0.0.1 gives two.
fn cover(
    admitted: &[RangeInclusive<u128>],
    start: u128,
    host_bits: u8,
    outer: ElementValue,
    blocks: &mut Vec<Block>,
) {
    let host_bits = host_bits - PREFIX_STEP;
    let size = 1_u128 << host_bits;
    for first in (0..1 << PREFIX_STEP).map(|part| start + part * size) {
        let last = first + (size - 1);
        let inside = &admitted[admitted.partition_point(|range| *range.end() < first)..];
        let inside = &inside[..inside.partition_point(|range| *range.start() <= last)];
        let count: u128 =
            inside.iter().map(|range| last.min(*range.end()) - first.max(*range.start()) + 1).sum();

        let value = if count > size / 2 { ElementValue::Admit } else { ElementValue::Refuse };
        if value != outer {
            blocks.push((first, host_bits, value));
        }
        if count != 0 && count != size {
            cover(inside, first, host_bits, value, blocks);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn blocks_of(all: &AddressSet, bits: u8) -> Vec<Block> {
        let mut blocks = Vec::new();
        cover(&Vec::from_iter(all.iter().cloned()), 0, bits, ElementValue::Refuse, &mut blocks);
        blocks
    }

    #[test]
    fn a_ban_takes_one_element() {
        let mut all = AddressSet::from_iter(std::iter::once(0..=u128::MAX));
        all.remove(7..=7);
        assert_eq!(blocks_of(&all, 128).len(), 16 + 1);
    }

    proptest! {
        #[test]
        fn the_longest_prefix_says_whether_an_address_is_in_the_set(
            ranges in prop::collection::vec((0..4096_u128, 0..600_u128), 0..12)
        ) {
            let all = ranges.into_iter().map(|(first, more)| first..=(first + more).min(4095));
            let all = AddressSet::from_iter(all);
            let blocks = blocks_of(&all, 12);
            for address in 0..4096 {
                let matching = blocks.iter().filter(|it| address >> it.1 == it.0 >> it.1);
                let verdict = matching.min_by_key(|it| it.1).map(|it| it.2);
                prop_assert_eq!(verdict == Some(ElementValue::Admit), all.contains(&address));
            }
        }
    }
}
