//! The real clocks, as an implementation of the `Clock` interface.

use std::sync::OnceLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base::{Millis, Timestamp};
use interfaces::Clock;
use nix::sys::time::TimeSpec;
use nix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

/// Wall time, and monotonic time since boot, which is the same in all processes of the host.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemClock;

impl SystemClock {
    #[must_use]
    pub fn new() -> Self {
        Self
    }
}

/// Returns the wall time in milliseconds since the Unix epoch.
#[must_use]
pub fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Millis::from_duration(since).0
}

/// Sleeps until the process's age is the next multiple of `period`.
///
/// Waking an idle process costs more than most periodic checks do, so loops that use this share
/// their wake-ups. The first wait can be shorter than `period`.
pub async fn next_tick(period: Duration) {
    static EPOCH: OnceLock<Instant> = OnceLock::new();
    let epoch = *EPOCH.get_or_init(Instant::now);
    let now = Instant::now();
    let late = (now - epoch).as_nanos() % period.as_nanos().max(1);
    tokio::time::sleep_until(now + period - Duration::from_nanos(late as u64)).await;
}

impl Clock for SystemClock {
    fn now(&self) -> Timestamp {
        Timestamp(now_ms())
    }

    fn monotonic(&self) -> Millis {
        // Linux has this clock since 2.6.39; it counts on while the host sleeps.
        let since = clock_gettime(ClockId::CLOCK_BOOTTIME).unwrap_or(TimeSpec::new(0, 0));
        Millis::from_duration(since.into())
    }

    async fn sleep_until(&self, at: Millis) {
        // A wait without an end still wakes up once a day.
        let wait = at.0.saturating_sub(self.monotonic().0).min(86_400_000);
        // `monotonic` rounds down, so sleep one more millisecond to be sure.
        tokio::time::sleep(Duration::from_millis(wait + 1)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn passes_the_clock_conformance_test() {
        testkit::conformance::clock::check(&SystemClock::new()).await;
    }
}
