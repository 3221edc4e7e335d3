//! The wake-up times of a control loop's keys.

use std::collections::{BTreeMap, BTreeSet};

use base::Timestamp;

/// At most one wake-up time per key, ordered by time.
#[derive(Debug)]
pub struct Timers<K> {
    times: BTreeMap<K, Timestamp>,
    order: BTreeSet<(Timestamp, K)>,
}

impl<K> Default for Timers<K> {
    fn default() -> Self {
        Self { times: BTreeMap::new(), order: BTreeSet::new() }
    }
}

impl<K: Ord + Clone> Timers<K> {
    /// Sets a key's wake-up time, replacing any earlier one.
    pub fn set(&mut self, key: K, at: Option<Timestamp>) {
        if let Some(old) = self.times.remove(&key) {
            self.order.remove(&(old, key.clone()));
        }
        if let Some(at) = at {
            self.times.insert(key.clone(), at);
            self.order.insert((at, key));
        }
    }

    #[must_use]
    pub fn contains(&self, key: &K) -> bool {
        self.times.contains_key(key)
    }

    /// Removes and returns a key that is due.
    pub fn take_due(&mut self, now: Timestamp) -> Option<K> {
        self.order.first().filter(|(at, _)| *at <= now)?;
        let (_, key) = self.order.pop_first()?;
        self.times.remove(&key);
        Some(key)
    }

    #[must_use]
    pub fn earliest(&self) -> Option<Timestamp> {
        self.order.first().map(|(at, _)| *at)
    }
}
