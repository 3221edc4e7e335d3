//! Measures how long a decision has been waiting for something.
//!
//! A timer starts when a decision first reads it, and is dropped after the first turn in which no
//! decision does. Nobody has to stop it, even if its volume is removed.

use std::collections::BTreeMap;

use base::Millis;
use types::{NodeId, VolumeId};

use crate::VolumeInput;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Wait {
    /// A move waits for its last sync.
    LastSync,
    /// A move waits for a job, such as a backup.
    Job,
    /// A move waits for an image that its target has failed to fetch.
    Image,
    /// The only candidates for a first standby have drawbacks.
    FirstStandby,
    /// Another node would be a better standby.
    BetterStandby,
    /// The node is up, but hears nothing from the primary.
    Unheard(NodeId),
    /// The primary has been up and reporting.
    PrimaryPresent,
    /// The primary's disk is full.
    DiskFull,
    /// A failover waits until the standby has reported the primary's last sync.
    LastReport,
}

#[derive(Debug, Default)]
pub(crate) struct Timers {
    /// The start of each timer that this turn has read.
    current: BTreeMap<(VolumeId, Wait), Millis>,
    previous: BTreeMap<(VolumeId, Wait), Millis>,
}

impl Timers {
    pub(crate) fn begin_turn(&mut self) {
        self.previous = std::mem::take(&mut self.current);
    }

    pub(crate) fn elapsed(
        &mut self,
        input: VolumeInput<'_>,
        volume: VolumeId,
        wait: Wait,
    ) -> Millis {
        let key = (volume, wait);
        let started = self.previous.get(&key).copied().unwrap_or(input.monotonic);
        self.current.insert(key, started);
        input.since(started)
    }
}
