//! A queue in which each key has at most one deadline.

use std::collections::{BTreeMap, BTreeSet};

use base::Millis;

#[derive(Debug)]
pub struct Deadlines<K> {
    by_key: BTreeMap<K, Millis>,
    order: BTreeSet<(Millis, K)>,
}

impl<K> Default for Deadlines<K> {
    fn default() -> Self {
        Self { by_key: BTreeMap::new(), order: BTreeSet::new() }
    }
}

impl<K: Copy + Ord> Deadlines<K> {
    /// Replaces the key's deadline.
    pub fn set(&mut self, key: K, at: Millis) {
        if let Some(old) = self.by_key.insert(key, at) {
            self.order.remove(&(old, key));
        }
        self.order.insert((at, key));
        debug_assert_eq!(self.by_key.len(), self.order.len());
    }

    pub fn set_if_absent(&mut self, key: K, at: Millis) {
        if !self.by_key.contains_key(&key) {
            self.set(key, at);
        }
    }

    pub fn remove(&mut self, key: K) {
        if let Some(at) = self.by_key.remove(&key) {
            self.order.remove(&(at, key));
        }
    }

    #[must_use]
    pub fn contains(&self, key: K) -> bool {
        self.by_key.contains_key(&key)
    }

    /// The earliest deadline.
    #[must_use]
    pub fn next(&self) -> Option<Millis> {
        self.order.first().map(|(at, _)| *at)
    }

    /// Removes the keys whose deadlines have passed, and returns them, the earliest first.
    pub fn expire(&mut self, now: Millis) -> Vec<K> {
        let mut expired = Vec::new();
        while let Some(&(_, key)) = self.order.first().filter(|(at, _)| *at <= now) {
            self.remove(key);
            expired.push(key);
        }
        expired
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_expires_once_at_its_last_deadline() {
        let mut deadlines = Deadlines::default();
        for (key, at) in [('a', 10), ('b', 20), ('c', 5), ('a', 30)] {
            deadlines.set(key, Millis(at));
        }
        deadlines.set_if_absent('b', Millis(99));
        deadlines.remove('c');

        assert_eq!(deadlines.next(), Some(Millis(20)));
        assert_eq!(deadlines.expire(Millis(19)), []);
        assert_eq!(deadlines.expire(Millis(30)), ['b', 'a']);
        assert_eq!(deadlines.next(), None);
    }
}
