//! Connection draining: delays stopping a task until no node routes new connections to it.
//!
//! A stop is delayed for at most `DRAIN_HOLD_MAX`. Once released, it is never delayed again.

use std::collections::{BTreeMap, BTreeSet};

use base::Millis;
use types::{NetworkId, TaskId, limits::DRAIN_HOLD_MAX};

use crate::Deadlines;

/// Tasks that are being removed from load balancers and DNS.
#[derive(Debug, Default)]
pub struct DrainingTasks {
    held: BTreeMap<TaskId, HeldStop>,
    deadlines: Deadlines<TaskId>,
    released: BTreeSet<TaskId>,
}

#[derive(Debug)]
struct HeldStop {
    /// The Raft index at which the task stopped serving.
    index: u64,
    networks: Vec<NetworkId>,
}

/// A stop that is no longer held back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReleasedStop {
    pub task: TaskId,
    pub index: u64,
    pub networks: Vec<NetworkId>,
}

impl DrainingTasks {
    /// `true` while a task's stop must be delayed. The first call starts the wait.
    pub fn should_delay_stop(
        &mut self,
        task: TaskId,
        networks: &[NetworkId],
        index: u64,
        now: Millis,
    ) -> bool {
        if networks.is_empty() || self.released.contains(&task) {
            return false;
        }
        self.deadlines.set_if_absent(task, Millis(now.0.saturating_add(DRAIN_HOLD_MAX.0)));
        self.held.entry(task).or_insert_with(|| HeldStop { index, networks: networks.to_vec() });
        true
    }

    /// Releases the stops that have timed out, and those that every node has caught up with.
    /// `passed` returns the lowest index that a network's nodes have applied.
    pub fn release(
        &mut self,
        now: Millis,
        mut passed: impl FnMut(NetworkId) -> u64,
    ) -> Vec<ReleasedStop> {
        let late = BTreeSet::from_iter(self.deadlines.expire(now));
        let mut gone = Vec::new();
        for (task, held) in &mut self.held {
            let done = held.networks.iter().all(|network| passed(*network) >= held.index);
            if done || late.contains(task) {
                let networks = std::mem::take(&mut held.networks);
                gone.push(ReleasedStop { task: *task, index: held.index, networks });
            }
        }
        for item in &gone {
            self.forget(item.task);
            self.released.insert(item.task);
        }
        gone
    }

    /// Call this when the task has exited.
    pub fn forget(&mut self, task: TaskId) {
        self.released.remove(&task);
        self.held.remove(&task);
        self.deadlines.remove(task);
    }

    #[must_use]
    pub fn held_count(&self) -> usize {
        self.held.len()
    }

    /// When the next wait is over; `None`: nothing is held back.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Millis> {
        self.deadlines.next()
    }
}

#[cfg(test)]
mod tests {
    use base::Id;

    use super::*;

    fn id<T: From<Id>>(number: u128) -> T {
        T::from(Id::from_u128(number).unwrap())
    }

    #[test]
    fn a_stop_waits_for_the_slowest_node_up_to_a_limit() {
        let mut departures = DrainingTasks::default();
        let task: TaskId = id(1);
        let other: TaskId = id(2);
        let network: NetworkId = id(3);
        assert!(!departures.should_delay_stop(task, &[], 5, Millis(0)), "nobody sends to it");
        assert!(departures.should_delay_stop(task, &[network], 5, Millis(0)));
        assert!(departures.should_delay_stop(other, &[network], 9, Millis(10)));
        assert_eq!(departures.next_deadline(), Some(DRAIN_HOLD_MAX));
        let departed = |task, index| vec![ReleasedStop { task, index, networks: vec![network] }];
        assert_eq!(departures.release(Millis(20), |_| 4), []);
        assert_eq!(departures.release(Millis(20), |_| 5), departed(task, 5));
        assert!(!departures.should_delay_stop(task, &[network], 99, Millis(30)), "it stays let go");
        let late = Millis(10 + DRAIN_HOLD_MAX.0);
        assert_eq!(departures.release(late, |_| 5), departed(other, 9));
        assert_eq!(departures.next_deadline(), None);
        departures.forget(task);
        assert!(departures.should_delay_stop(task, &[network], 6, late));
    }
}
