//! A container held still for a moment, while its volume is read.
//!
//! Owns: the freeze, and its end. Does not know: what is read.
//! Invariant: it ends at its time or with its connection, whatever becomes of the daemon. A pause
//! that a user has asked for stays.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::lease::{instant_of, now};
use crate::cgroup::Cgroups;

/// Thaws when it is dropped.
pub(super) struct Hold {
    cgroups: Cgroups,
    group: PathBuf,
    /// Milliseconds of `CLOCK_BOOTTIME`.
    pub(super) until: u64,
    /// The container stays frozen when the hold ends.
    pub(super) was_paused: bool,
}

impl Hold {
    /// `None` if some process has not stopped by `give_up`.
    pub(super) fn begin(
        cgroups: &Cgroups,
        group: &Path,
        until: u64,
        give_up: Instant,
    ) -> Option<Self> {
        let was_paused = cgroups.is_frozen(group);
        let hold = Self { cgroups: cgroups.clone(), group: group.to_owned(), until, was_paused };
        let limit = give_up.saturating_duration_since(Instant::now()).min(FREEZE_LIMIT);
        // Even a paused container may still have a process that is waiting for the disk.
        cgroups.freeze(group, limit).is_ok().then_some(hold)
    }

    /// `true` if no process has run since it began.
    pub(super) fn is_intact(&self) -> bool {
        self.cgroups.is_frozen(&self.group)
    }

    pub(super) fn is_over(&self) -> bool {
        now() >= self.until
    }

    pub(super) fn deadline(&self) -> Instant {
        instant_of(self.until)
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        if !self.was_paused {
            let _ = self.cgroups.thaw(&self.group);
        }
    }
}

/// A process stops only when its wait for the disk has ended.
const FREEZE_LIMIT: Duration = Duration::from_secs(1);
