//! The slices that one node has.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use crate::inventory::{BucketHashes, Buckets, Inventory};
use crate::key::{Item, Scope, SliceKey};
use crate::slice::Slice;
use crate::update::SliceUpdate;

/// The earlier version of each slice that an update has touched, or `None` if it is new.
pub(crate) type Replaced = BTreeMap<SliceKey, Option<Arc<Slice>>>;

/// A node's slices, still encoded. Each costs one pointer, because the leader keeps such a set for
/// every node that is too old to read slices itself.
#[derive(Debug, Default)]
pub struct SliceSet(BTreeMap<Scope, BTreeSet<ByItem>>);

#[derive(Debug)]
struct ByItem(Arc<Slice>);

impl SliceSet {
    #[must_use]
    pub fn inventory(&self) -> Inventory {
        let hashes = |slices: &BTreeSet<ByItem>| BucketHashes::of(slices.iter().map(|it| &*it.0));
        Inventory(self.0.iter().map(|(scope, slices)| (*scope, hashes(slices))).collect())
    }

    /// Applies an update, and returns the earlier version of each slice that it has touched.
    pub fn apply(&mut self, update: &SliceUpdate) -> Replaced {
        let mut replaced = Replaced::new();
        if update.full {
            for scope in Vec::from_iter(self.0.keys().copied()) {
                self.clear(scope, Buckets::ALL, &mut replaced);
            }
        }
        for (scope, buckets) in &update.cleared {
            self.clear(*scope, *buckets, &mut replaced);
        }

        for slice in &update.slices {
            let key = *slice.key();
            let slices = self.0.entry(key.scope).or_default();
            let old = match slice.is_removal() {
                true => slices.take(&key.item),
                false => slices.replace(ByItem(Arc::clone(slice))),
            };
            replaced.entry(key).or_insert(old.map(|old| old.0));
        }
        self.0.retain(|_, slices| !slices.is_empty());
        replaced
    }

    fn clear(&mut self, scope: Scope, buckets: Buckets, replaced: &mut Replaced) {
        let Some(slices) = self.0.get_mut(&scope) else { return };
        let dropped = slices.extract_if(.., |slice| buckets.contains(slice.0.key().item));
        replaced.extend(dropped.map(|slice| (*slice.0.key(), Some(slice.0))));
    }

    pub(crate) fn get(&self, key: &SliceKey) -> Option<&Arc<Slice>> {
        self.0.get(&key.scope)?.get(&key.item).map(|slice| &slice.0)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<Slice>> {
        self.0.values().flatten().map(|slice| &slice.0)
    }

    pub(crate) fn range(
        &self,
        scope: Scope,
        items: RangeInclusive<Item>,
    ) -> impl Iterator<Item = &Arc<Slice>> {
        let slices = self.0.get(&scope).map(|slices| slices.range::<Item, _>(items));
        slices.into_iter().flatten().map(|slice| &slice.0)
    }
}

impl Borrow<Item> for ByItem {
    fn borrow(&self) -> &Item {
        &self.0.key().item
    }
}

impl Ord for ByItem {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.key().item.cmp(&other.0.key().item)
    }
}

impl PartialOrd for ByItem {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for ByItem {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for ByItem {}
