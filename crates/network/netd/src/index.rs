//! A hash table with open addressing that maps each hash to a list of numbers.
//!
//! It stores only hashes, so callers compare the actual keys themselves. Numbers with the same hash
//! are returned in insertion order, which fixes the order of the results when several objects share
//! a name. `hashbrown::HashTable` does not guarantee that order.

/// Uses eight bytes per slot, linear probing, and a load factor of at most 7/8.
#[derive(Debug, Default)]
pub(crate) struct HashIndex {
    /// Each slot has the hash in its upper half and the number plus one in its lower half, so zero
    /// means empty. The length is zero or a power of two.
    slots: Box<[u64]>,
    used: usize,
}

impl HashIndex {
    /// Does nothing if the pair is already present. `number` must be less than `u32::MAX`.
    pub(crate) fn insert(&mut self, hash: u32, number: u32) {
        if self.find(hash).any(|other| other == number) {
            return;
        }
        if (self.used + 1) * 8 > self.slots.len() * 7 {
            self.resize((self.slots.len() * 2).max(SLOTS_MIN));
        }
        self.put(u64::from(hash) << 32 | u64::from(number + 1));
    }

    /// Does nothing if the pair is not present.
    pub(crate) fn remove(&mut self, hash: u32, number: u32) {
        let entry = u64::from(hash) << 32 | u64::from(number + 1);
        let Some(mut hole) = self.probe(hash).find(|at| self.slots[*at] == entry) else { return };
        let mask = self.slots.len() - 1;
        let mut at = hole;
        loop {
            at = (at + 1) & mask;
            let moved = self.slots[at];
            if moved == 0 {
                break;
            }
            // An entry stays if moving it would put it before its ideal slot.
            let from_home = at.wrapping_sub((moved >> 32) as usize) & mask;
            if from_home >= (at.wrapping_sub(hole) & mask) {
                self.slots[hole] = moved;
                hole = at;
            }
        }
        self.slots[hole] = 0;
        self.used -= 1;
        if self.used * 8 < self.slots.len() && self.slots.len() > SLOTS_MIN {
            self.resize(self.slots.len() / 2);
        }
    }

    /// Returns the numbers of a hash, in insertion order.
    pub(crate) fn find(&self, hash: u32) -> impl Iterator<Item = u32> + Clone + '_ {
        let entries = self.probe(hash).map(|at| self.slots[at]);
        entries.filter(move |entry| (entry >> 32) as u32 == hash).map(|entry| entry as u32 - 1)
    }

    /// Iterates from a hash's ideal slot up to the first empty one.
    fn probe(&self, hash: u32) -> impl Iterator<Item = usize> + Clone + '_ {
        let mask = self.slots.len().wrapping_sub(1);
        (0..self.slots.len())
            .map(move |step| (hash as usize).wrapping_add(step) & mask)
            .take_while(|at| self.slots[*at] != 0)
    }

    fn put(&mut self, entry: u64) {
        let mask = self.slots.len() - 1;
        let mut at = (entry >> 32) as usize & mask;
        while self.slots[at] != 0 {
            at = (at + 1) & mask;
        }
        self.slots[at] = entry;
        self.used += 1;
    }

    fn resize(&mut self, count: usize) {
        let old = std::mem::replace(&mut self.slots, vec![0; count].into());
        self.used = 0;
        // Start after an empty slot, so that entries that wrapped around keep their order.
        let begin = old.iter().position(|entry| *entry == 0).unwrap_or(0);
        for entry in old[begin..].iter().chain(&old[..begin]).filter(|entry| **entry != 0) {
            self.put(*entry);
        }
    }
}

const SLOTS_MIN: usize = 8;

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::HashIndex;

    proptest! {
            #[test]
            fn an_index_is_a_map_of_lists_in_order(
                steps in prop::collection::vec((any::<bool>(), 0..60_u32, 0..50_u32), 0..600),
                spread in prop::sample::select(vec![1, 4, 0x1000_0001_u32]),
            ) {
                let mut index = HashIndex::default();
    let mut model = BTreeMap::<u32, Vec<u32>>::new();
                for (adds, hash, number) in steps {
                    let hash = hash.wrapping_mul(spread).wrapping_sub(9);
                    let list = model.entry(hash).or_default();
                    if adds {
                        index.insert(hash, number);
                        if !list.contains(&number) {
                            list.push(number);
                        }
                    } else {
                        index.remove(hash, number);
                        list.retain(|other| *other != number);
                    }
                    prop_assert_eq!(&index.find(hash).collect::<Vec<_>>(), &*list);
                }
                for (hash, list) in &model {
                    prop_assert_eq!(&index.find(*hash).collect::<Vec<_>>(), list);
                }
            }
        }
}
