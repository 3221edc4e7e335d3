//! Stops a container whose node has been out of contact with the managers for too long.
//!
//! When the lease expires, the container gets its stop signal, and is killed after the grace
//! period. This happens even without a daemon, and counts time that the host spends suspended,
//! because the managers rely on it when they start the task elsewhere.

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
    /// Starts with the deadline that the daemon passed to this shim.
    pub(super) fn new(plan: launch::Lease) -> Self {
        Self { plan, until: given(crate::LEASE_VARIABLE).unwrap_or_default(), is_told: false }
    }

    pub(super) fn is_over(&self) -> bool {
        now() >= self.until
    }

    /// Has no effect once the stop signal has been sent.
    pub(super) fn prolong(&mut self, until_ms: u64) {
        if !self.is_told {
            self.until = until_ms;
        }
    }

    pub(super) fn deadline(&self) -> Instant {
        instant_of(self.until)
    }

    /// Returns the signal that has to be sent now, if any.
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

/// Reads a time that the daemon has put into the environment.
pub(super) fn given(variable: &str) -> Option<u64> {
    std::env::var(variable).ok()?.parse().ok()
}

/// Returns when to check the deadline again. A timeout does not count the time that the host is
/// suspended.
pub(super) fn instant_of(until: u64) -> Instant {
    // `Instant` stands still during a suspend, so wake up at least once a second to read
    // `CLOCK_BOOTTIME` again.
    Instant::now() + Duration::from_millis(until.saturating_sub(now()).min(1_000))
}

pub(super) fn now() -> u64 {
    let now = clock_gettime(ClockId::CLOCK_BOOTTIME);
    now.map_or(0, |now| u64::try_from(Duration::from(now).as_millis()).unwrap_or(u64::MAX))
}

const GRACE_MIN_MS: u64 = 100;
