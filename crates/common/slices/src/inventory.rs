//! Summarizes a node's slices, so that a new leader can tell which ones it has to send.

use std::collections::BTreeMap;

use types::Fault;
use wire::v1;

use crate::key::{Item, Scope};
use crate::slice::Slice;

/// Some of a scope's 64 buckets, with one bit for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Buckets(pub(crate) u64);

impl Buckets {
    pub const NONE: Self = Self(0);
    pub const ALL: Self = Self(u64::MAX);

    #[must_use]
    pub fn contains(self, item: Item) -> bool {
        self.0 & (1 << item.bucket()) != 0
    }

    fn of<'a>(numbers: impl Iterator<Item = &'a u32>) -> Self {
        Self(numbers.fold(0, |bits, number| bits | (1 << number)))
    }
}

/// The hashes of a scope's buckets, except for the empty ones.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct BucketHashes(BTreeMap<u32, u64>);

impl BucketHashes {
    pub fn of<'a>(slices: impl IntoIterator<Item = &'a Slice>) -> Self {
        let mut hashes = BTreeMap::<u32, u64>::new();
        for slice in slices {
            let sum = hashes.entry(slice.key().item.bucket()).or_default();
            *sum = sum.wrapping_add(slice.hash());
        }
        Self(hashes)
    }

    /// Returns the buckets whose slices differ between the two.
    #[must_use]
    pub fn difference(&self, other: &Self) -> Buckets {
        let all = self.0.keys().chain(other.0.keys());
        Buckets::of(all.filter(|bucket| self.0.get(bucket) != other.0.get(bucket)))
    }
}

/// The slices that a node has when its session starts.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Inventory(pub BTreeMap<Scope, BucketHashes>);

impl From<&Inventory> for v1::SliceInventory {
    fn from(inventory: &Inventory) -> Self {
        let scopes = inventory.0.iter().map(|(scope, BucketHashes(hashes))| v1::ScopeHashes {
            scope: Some((*scope).into()),
            buckets: Buckets::of(hashes.keys()).0,
            hashes: hashes.values().copied().collect(),
        });
        Self { scopes: scopes.collect() }
    }
}

impl TryFrom<v1::SliceInventory> for Inventory {
    type Error = Fault;

    fn try_from(inventory: v1::SliceInventory) -> Result<Self, Fault> {
        let read = |scope: v1::ScopeHashes| {
            if scope.buckets.count_ones() as usize != scope.hashes.len() {
                return Err(Fault::invalid("slices.hashes", "must have one entry for each bucket"));
            }
            let buckets = (0..u64::BITS).filter(|bucket| scope.buckets & (1 << bucket) != 0);
            let hashes = BucketHashes(buckets.zip(scope.hashes.iter().copied()).collect());
            Ok((scope.scope.as_ref().try_into()?, hashes))
        };
        inventory.scopes.into_iter().map(read).collect::<Result<_, _>>().map(Self)
    }
}
