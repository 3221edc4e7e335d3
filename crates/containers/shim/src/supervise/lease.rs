//! Stops a container whose node has been out of contact with the managers for too long.
//!
//! When the lease expires, the container gets its stop signal, and is killed after the grace
//! period. This happens even without a daemon, and counts time that the host spends suspended,
//! because the managers rely on it when they start the task elsewhere.

use std::time::{Duration, Instant};

use nix::time::{ClockId, clock_gettime};

use crate::launch;

pub(super) struct Lease {
    plan: launch::LeaseStop,
    /// Milliseconds of `CLOCK_BOOTTIME`.
    until: u64,
    is_signalled: bool,
}

impl Lease {
    /// Starts with the deadline that the daemon passed to this shim.
    pub(super) fn new(plan: launch::LeaseStop) -> Self {
        Self {
            plan,
            until: deadline_from_env(crate::LEASE_VARIABLE).unwrap_or_default(),
            is_signalled: false,
        }
    }

    pub(super) fn has_expired(&self) -> bool {
        now() >= self.until
    }

    /// Has no effect once the stop signal has been sent.
    pub(super) fn extend(&mut self, until_ms: u64) {
        if !self.is_signalled {
            self.until = until_ms;
        }
    }

    pub(super) fn deadline(&self) -> Instant {
        instant_of(self.until)
    }

    /// When the lease expires, in milliseconds of `CLOCK_BOOTTIME`.
    pub(super) fn until(&self) -> u64 {
        self.until
    }

    /// When the container must be gone, in milliseconds of `CLOCK_BOOTTIME`.
    pub(super) fn kill_at(&self) -> u64 {
        let grace = if self.is_signalled { 0 } else { self.plan.grace_ms.max(GRACE_MIN_MS) };
        self.until.saturating_add(grace)
    }

    /// Returns the signal that has to be sent now, if any.
    pub(super) fn due_signal(&mut self) -> Option<i32> {
        if !self.has_expired() {
            return None;
        }
        // If it survives, it is killed again after another grace period.
        self.until = now() + self.plan.grace_ms.max(GRACE_MIN_MS);
        Some(if std::mem::replace(&mut self.is_signalled, true) {
            libc::SIGKILL
        } else {
            self.plan.signal
        })
    }
}

/// Reads a time that the daemon has put into the environment.
pub(super) fn deadline_from_env(variable: &str) -> Option<u64> {
    std::env::var(variable).ok()?.parse().ok()
}

/// Returns when to check the deadline again. A timeout does not count the time that the host is
/// suspended.
pub(super) fn instant_of(until: u64) -> Instant {
    // `Instant` stands still during a suspend, so wake up at least once a second to read
    // `CLOCK_BOOTTIME` again.
    Instant::now() + time_until(until).min(Duration::from_secs(1))
}

pub(super) fn time_until(until: u64) -> Duration {
    Duration::from_millis(until.saturating_sub(now()))
}

pub(super) fn now() -> u64 {
    let now = clock_gettime(ClockId::CLOCK_BOOTTIME);
    now.map_or(0, |now| u64::try_from(Duration::from(now).as_millis()).unwrap_or(u64::MAX))
}

const GRACE_MIN_MS: u64 = 100;
