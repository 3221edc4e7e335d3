//! Decides how long the primary waits between two syncs, and how often it checks the data.
//!
//! A volume that is being written is synced as often as is cheap, so that a failover loses little.
//! The policy's period is the upper limit, and the managers rely on nothing else.

use std::time::Duration;

use replication::SyncStats;
use tokio::time::Instant;
use types::Volume;

/// What the syncs of a volume have cost and found.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SyncActivity {
    /// The total time that the last sync kept the containers frozen.
    pub(crate) frozen: Duration,
    /// The time from the start of the last sync until the standby confirmed it.
    pub(crate) duration: Duration,
    /// The time since the last sync that found changes.
    pub(crate) idle: Duration,
}

/// Spaces the checks of the data evenly, however often the volume is synced.
#[derive(Debug)]
pub(crate) struct CheckTimer {
    due: Instant,
}

/// The time from the start of one sync to the start of the next.
///
/// After the last write, the period doubles until it reaches `longest`. A volume that is written
/// every few seconds therefore keeps a short period.
pub(crate) fn decide_period(longest: Duration, activity: SyncActivity) -> Duration {
    let SyncActivity { frozen, duration, idle } = activity;
    let affordable = (frozen * FREEZES_PER_PERIOD).max(duration * SYNCS_PER_PERIOD);
    affordable.max(idle).max(PERIOD_MIN).min(longest)
}

/// The period of an idle volume. It exceeds the policy's only if every pause is long.
pub(crate) fn longest_period(volume: &Volume, stats: &SyncStats) -> Duration {
    volume.policy().sync_period().as_duration().max(min_sync_interval(stats))
}

/// If every pause is going to be long, syncs are spaced so that pauses take at most 1 % of the
/// time.
pub(crate) fn min_sync_interval(stats: &SyncStats) -> Duration {
    let is_large = stats.whole_bytes > LARGE_BYTES || stats.listed > LARGE_FILES;
    stats.pause.as_duration() * if is_large { 100 } else { 0 }
}

impl CheckTimer {
    pub(crate) fn due_at(due: Instant) -> Self {
        Self { due }
    }

    /// Returns `true` once per `period` on average. A late check brings the next one forward.
    pub(crate) fn take(&mut self, now: Instant, period: Duration) -> bool {
        // The period may have become shorter since the last check.
        self.due = self.due.min(now + period);
        let is_due = self.due <= now;
        if is_due {
            self.due = (self.due + period).max(now);
        }
        is_due
    }
}

/// This and the next limit each add about 50 ms to a pause.
pub(crate) const LARGE_BYTES: u64 = 128 * 1024 * 1024;
pub(crate) const LARGE_FILES: usize = 20_000;

/// Every sync flushes both disks several times, however little has changed.
const PERIOD_MIN: Duration = Duration::from_secs(1);

/// Extra syncs keep the containers frozen for at most 4 % of the time.
const FREEZES_PER_PERIOD: u32 = 25;

/// Extra syncs keep the disks and the link busy for at most a fifth of the time.
const SYNCS_PER_PERIOD: u32 = 5;

#[cfg(test)]
mod tests {
    use super::*;

    const LONGEST: Duration = Duration::from_secs(10);

    fn period_ms(frozen_ms: u64, duration_ms: u64, idle_ms: u64) -> u128 {
        let activity = SyncActivity {
            frozen: Duration::from_millis(frozen_ms),
            duration: Duration::from_millis(duration_ms),
            idle: Duration::from_millis(idle_ms),
        };
        decide_period(LONGEST, activity).as_millis()
    }

    #[test]
    fn a_written_volume_is_synced_as_often_as_is_cheap() {
        assert_eq!(period_ms(2, 20, 0), 1_000);
        assert_eq!(period_ms(120, 150, 0), 3_000);
        assert_eq!(period_ms(10, 800, 0), 4_000);
    }

    #[test]
    fn an_expensive_sync_keeps_the_period_of_the_policy() {
        assert_eq!(period_ms(900, 950, 0), 10_000);
        assert_eq!(period_ms(10, 60_000, 0), 10_000);
    }

    #[test]
    fn an_idle_volume_returns_to_the_period_of_the_policy() {
        let mut idle_ms = 0;
        let periods = [(); 7].map(|()| {
            let period = period_ms(2, 20, idle_ms);
            idle_ms += period as u64;
            period
        });
        assert_eq!(periods, [1_000, 1_000, 2_000, 4_000, 8_000, 10_000, 10_000]);
    }

    #[test]
    fn checks_keep_their_rate_at_any_period_of_the_syncs() {
        for sync_ms in [1_000, 1_700, 7_000, 10_000] {
            let start = Instant::now();
            let mut timer = CheckTimer::due_at(start);
            let syncs = (0..1_000_000).step_by(sync_ms).map(Duration::from_millis);
            let checks = syncs.filter(|at| timer.take(start + *at, LONGEST)).count();
            assert_eq!(checks, 100, "a sync every {sync_ms} ms");
        }
    }
}
