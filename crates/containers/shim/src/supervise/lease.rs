//! The time that a container may run without a word of the managers.
//!
//! Owns: its end, and what follows from it: the signal to stop, then the kill.
//! Does not know: who prolongs it.
//! Invariant: it ends whether or not there is a daemon: that is what others count on who start the
//! same task elsewhere. It counts on while the host sleeps.

use std::time::{Duration, Instant};

use nix::time::{ClockId, clock_gettime};

use crate::launch;

pub(super) struct Lease {
    plan: launch::Lease,
    /// Milliseconds of `CLOCK_BOOTTIME`.
    until: u64,
    is_told: bool,
}

impl Lease {
    /// As long as the daemon has said when it started this shim.
    pub(super) fn new(plan: launch::Lease) -> Self {
        Self { plan, until: given(crate::LEASE_VARIABLE).unwrap_or_default(), is_told: false }
    }

    pub(super) fn is_over(&self) -> bool {
        now() >= self.until
    }

    /// One that has been told to stop does stop.
    pub(super) fn prolong(&mut self, until_ms: u64) {
        if !self.is_told {
            self.until = until_ms;
        }
    }

    pub(super) fn deadline(&self) -> Instant {
        instant_of(self.until)
    }

    /// The signal that is due now.
    pub(super) fn due(&mut self) -> Option<i32> {
        if !self.is_over() {
            return None;
        }
        // Should it live on, it is killed again after the same time.
        self.until = now() + self.plan.grace_ms.max(GRACE_MIN_MS);
        Some(if std::mem::replace(&mut self.is_told, true) {
            libc::SIGKILL
        } else {
            self.plan.signal
        })
    }
}

/// A time that the daemon has put into the environment.
pub(super) fn given(variable: &str) -> Option<u64> {
    std::env::var(variable).ok()?.parse().ok()
}

/// The instant at which to look again: waits do not count the time that the host sleeps.
pub(super) fn instant_of(until: u64) -> Instant {
    Instant::now() + Duration::from_millis(until.saturating_sub(now()).min(1_000))
}

pub(super) fn now() -> u64 {
    let now = clock_gettime(ClockId::CLOCK_BOOTTIME);
    now.map_or(0, |now| u64::try_from(Duration::from(now).as_millis()).unwrap_or(u64::MAX))
}

const GRACE_MIN_MS: u64 = 100;
