//! Compares values whose bytes may be unknown, or part of a variable source address.

use std::collections::BTreeMap;
use std::ops::Not;

use netplan::AddressSet;

use super::{SetContents, Verdict};
use crate::nft::expression::Family;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Byte {
    Unknown,
    Known(u8),
    /// These bits of the source address's byte with this index.
    Source {
        at: u8,
        mask: u8,
    },
}

/// The result of a comparison.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Condition {
    Unknown,
    Known(bool),
    /// It holds for exactly these sources.
    Sources(AddressSet),
}

impl Byte {
    pub(super) fn known(bytes: &[u8]) -> Vec<Self> {
        bytes.iter().copied().map(Self::Known).collect()
    }

    pub(super) fn source(family: Family) -> Vec<Self> {
        (0..family.bytes() as u8).map(|at| Self::Source { at, mask: u8::MAX }).collect()
    }

    pub(super) fn masked(self, mask: u8, flip: u8) -> Self {
        match self {
            Self::Known(byte) => Self::Known(byte & mask ^ flip),
            Self::Source { at, mask: old } if flip == 0 => Self::Source { at, mask: old & mask },
            _ if mask == 0 => Self::Known(flip),
            _ => Self::Unknown,
        }
    }

    fn value(self) -> Option<u8> {
        if let Self::Known(byte) = self { Some(byte) } else { None }
    }
}

impl Not for Condition {
    type Output = Self;

    fn not(self) -> Self {
        match self {
            Self::Unknown => Self::Unknown,
            Self::Known(holds) => Self::Known(!holds),
            Self::Sources(sources) => Self::Sources(sources.gaps(&(0..=u128::MAX)).collect()),
        }
    }
}

impl Condition {
    fn and(self, other: Self) -> Self {
        match (self, other) {
            (Self::Known(false), _) | (_, Self::Known(false)) => Self::Known(false),
            (Self::Known(true), other) | (other, Self::Known(true)) => other,
            (Self::Sources(a), Self::Sources(b)) => Self::Sources(&a & &b),
            _ => Self::Unknown,
        }
    }
}

impl SetContents {
    /// Says whether the key is a member, and for which sources it gives each verdict.
    pub(super) fn find(
        &self,
        key: &[Byte],
        family: Family,
    ) -> (Condition, Vec<(AddressSet, Verdict)>) {
        // A longer part is a prefix or a single value, for which four bytes at a time are exact.
        let part = if self.is_concatenated { 4 } else { key.len() };
        let mut verdicts = BTreeMap::<&Verdict, AddressSet>::new();
        for member in &self.elements {
            match within(key, &member.first, &member.last, part, family) {
                Condition::Known(false) => {}
                Condition::Known(true) => {
                    return (Condition::Known(true), vec![(all_sources(), member.verdict.clone())]);
                }
                Condition::Unknown => return (Condition::Unknown, Vec::new()),
                Condition::Sources(all) => verdicts.entry(&member.verdict).or_default().extend(all),
            }
        }

        let found = match verdicts.is_empty() {
            true => Condition::Known(false),
            false => {
                Condition::Sources(verdicts.values().flat_map(AddressSet::iter).cloned().collect())
            }
        };
        (found, verdicts.into_iter().map(|(verdict, all)| (all, verdict.clone())).collect())
    }
}

pub(super) fn all_sources() -> AddressSet {
    AddressSet::from_iter(std::iter::once(0..=u128::MAX))
}

/// Says whether the key lies between two values. The source in it is compared by itself, and the
/// rest in parts of this many bytes.
pub(super) fn within(
    key: &[Byte],
    first: &[u8],
    last: &[u8],
    part: usize,
    family: Family,
) -> Condition {
    if first.len() != key.len() || last.len() != key.len() {
        return Condition::Unknown;
    }

    let is_source = |byte: &Byte| matches!(byte, Byte::Source { .. });
    let mut result = Condition::Known(true);
    let mut at = 0;
    for run in key.chunk_by(|a, b| is_source(a) == is_source(b)) {
        for bytes in run.chunks(if is_source(&run[0]) { run.len() } else { part }) {
            let ends = [first, last].map(|end| &end[at..at + bytes.len()]);
            at += bytes.len();
            result = result.and(match is_source(&run[0]) {
                true => sources_within(bytes, ends, family)
                    .map_or(Condition::Unknown, Condition::Sources),
                false => known_within(bytes, ends),
            });
        }
    }
    result
}

fn known_within(key: &[Byte], [first, last]: [&[u8]; 2]) -> Condition {
    if let Some(key) = key.iter().map(|byte| byte.value()).collect::<Option<Vec<u8>>>() {
        return Condition::Known((first..=last).contains(&key.as_slice()));
    }
    let differs =
        key.iter().zip(first).any(|(byte, own)| byte.value().is_some_and(|it| it != *own));
    if first == last && differs { Condition::Known(false) } else { Condition::Unknown }
}

/// Returns `None` unless the key is a prefix of the source.
fn sources_within(key: &[Byte], ends: [&[u8]; 2], family: Family) -> Option<AddressSet> {
    let own_mask = |(index, byte): (usize, &Byte)| match *byte {
        Byte::Source { at, mask } if usize::from(at) == index => Some(mask),
        _ => None,
    };
    let mask = key.iter().enumerate().map(own_mask).collect::<Option<Vec<u8>>>()?;

    let missing_bits = 8 * (family.bytes() - key.len() as u32);
    let number = |bytes: &[u8]| {
        bytes.iter().fold(0, |all: u128, byte| all << 8 | u128::from(*byte)) << missing_bits
    };
    let host_mask = (u128::MAX >> (128 - 8 * family.bytes())) & !number(&mask);
    if host_mask & host_mask.wrapping_add(1) != 0 {
        return None;
    }

    let [first, last] = ends.map(number);
    let first = first.checked_add(host_mask).map(|it| it & !host_mask);
    let range = first.map(|first| first..=last | host_mask);
    Some(range.into_iter().filter(|range| !range.is_empty()).collect())
}
