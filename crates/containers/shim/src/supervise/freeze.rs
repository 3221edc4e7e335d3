//! Freezes a container briefly while its volume is being read.
//!
//! The freeze ends at its deadline or when its connection closes, whatever happens to the daemon. A
//! container that the user has paused stays paused.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::lease::{instant_of, now};
use crate::cgroup::Cgroups;

/// Thaws the container when it is dropped.
pub(super) struct Freeze {
    cgroups: Cgroups,
    cgroup: PathBuf,
    /// Milliseconds of `CLOCK_BOOTTIME`.
    pub(super) until: u64,
    /// The container stays frozen when this freeze ends.
    pub(super) was_paused: bool,
}

impl Freeze {
    /// Returns `None` if some process has not frozen by `give_up`.
    pub(super) fn start(
        cgroups: &Cgroups,
        group: &Path,
        until: u64,
        give_up: Instant,
    ) -> Option<Self> {
        let was_paused = cgroups.is_frozen(group);
        let hold = Self { cgroups: cgroups.clone(), cgroup: group.to_owned(), until, was_paused };
        let limit = give_up.saturating_duration_since(Instant::now()).min(FREEZE_TIMEOUT);
        // Even a paused container may still have a process that is waiting for the disk.
        cgroups.freeze(group, limit).is_ok().then_some(hold)
    }

    /// Returns `true` if no process has run since the freeze started.
    pub(super) fn is_intact(&self) -> bool {
        self.cgroups.is_frozen(&self.cgroup)
    }

    pub(super) fn has_expired(&self) -> bool {
        now() >= self.until
    }

    pub(super) fn deadline(&self) -> Instant {
        instant_of(self.until)
    }
}

impl Drop for Freeze {
    fn drop(&mut self) {
        if !self.was_paused {
            let _ = self.cgroups.thaw(&self.cgroup);
        }
    }
}

/// A process cannot freeze while it waits for the disk.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(1);
