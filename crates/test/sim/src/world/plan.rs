//! The scenarios, and the size and length of each.

use base::Millis;

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
pub struct SimPlan {
    pub seed: u64,
    pub managers: usize,
    /// Hosts in all; the first ones are the managers.
    pub hosts: usize,
    pub kind: Scenario,
    /// Simulated time with faults.
    pub chaos: Millis,
    /// In the maintenance scenario, the log entry after which the leader fails once.
    pub leader_lost_at: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scenario {
    /// Every component fails occasionally.
    Faults,
    /// Only the leader fails, while the user keeps changing the cluster.
    Maintenance,
    /// A database with replicated volumes, on hosts that fail and whose clocks differ by 5%.
    Volumes,
    /// A database whose stack file is edited, while its nodes are drained and lost one at a time.
    Edits,
    /// Deploys and rollbacks of a stack, while their client or the leader is lost.
    Releases,
    /// Held updates of good and bad versions, while every component fails occasionally.
    Holds,
    /// The leader, its disk and its admission of sessions are slow, while the tasks are healthy.
    Overload,
}

impl SimPlan {
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let kind = if seed.is_multiple_of(4) { Scenario::Maintenance } else { Scenario::Faults };
        let chaos = Millis::from_secs(60);
        Self { seed, managers: 3, hosts: 5, kind, chaos, leader_lost_at: None }
    }

    #[must_use]
    pub fn for_holds(seed: u64) -> Self {
        Self { kind: Scenario::Holds, chaos: Millis::from_secs(120), ..Self::new(seed) }
    }

    #[must_use]
    pub fn for_overload(seed: u64) -> Self {
        let managers = if seed.is_multiple_of(2) { 1 } else { 3 };
        let chaos = Millis::from_secs(400);
        Self { kind: Scenario::Overload, managers, hosts: 8, chaos, ..Self::new(seed) }
    }

    #[must_use]
    pub fn for_volumes(seed: u64) -> Self {
        Self { kind: Scenario::Volumes, chaos: Millis::from_secs(240), ..Self::new(seed) }
    }

    #[must_use]
    pub fn for_releases(seed: u64) -> Self {
        Self { kind: Scenario::Releases, hosts: 3, ..Self::new(seed) }
    }

    #[must_use]
    pub fn for_edits(seed: u64) -> Self {
        Self { kind: Scenario::Edits, ..Self::new(seed) }
    }
}
