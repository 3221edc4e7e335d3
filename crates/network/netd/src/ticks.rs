//! The timer for netd's periodic checks. They share it, because waking up costs more than they do.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

const PERIOD: Duration = Duration::from_secs(1);

/// Ticks at once, and then together with all other such timers.
pub(crate) fn shared() -> Interval {
    static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);
    let mut ticks = interval_at(*EPOCH, PERIOD);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}
