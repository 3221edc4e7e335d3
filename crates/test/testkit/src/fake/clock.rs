//! A virtual clock for each simulated node, based on tokio's paused clock.
//!
//! A node's wall clock can be skewed, and its processes can be suspended with a [`SuspendGate`].
//! Time advances only when every task is idle.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use base::{Millis, Timestamp};
use interfaces::Clock;
use tokio::sync::watch;
use tokio::time::{Duration, Instant};

/// 2026-01-01T00:00:00Z: where every run begins.
const START: Timestamp = Timestamp(1_767_225_600_000);

/// Suspends a node's processes, as SIGSTOP does. Events still happen meanwhile, but the processes
/// notice them only when they resume.
#[derive(Clone, Debug)]
pub struct SuspendGate {
    stopped: watch::Sender<bool>,
}

impl Default for SuspendGate {
    fn default() -> Self {
        Self { stopped: watch::Sender::new(false) }
    }
}

impl SuspendGate {
    pub fn set_stopped(&self, stopped: bool) {
        self.stopped.send_replace(stopped);
    }

    #[must_use]
    pub fn is_stopped(&self) -> bool {
        *self.stopped.borrow()
    }

    pub async fn wait_until_resumed(&self) {
        // The sender lives as long as `self`.
        let _ = self.stopped.subscribe().wait_for(|stopped| !*stopped).await;
    }
}

/// Time of one node under tokio's paused clock.
#[derive(Clone, Debug)]
pub struct SimClock {
    begun: Instant,
    /// Milliseconds that the wall clock is ahead of true time.
    skew: Arc<AtomicI64>,
    /// Milliseconds that its monotonic time counts in a true second.
    rate: u64,
    gate: SuspendGate,
}

/// Returns a clock without skew or drift.
impl Default for SimClock {
    fn default() -> Self {
        Self {
            begun: Instant::now(),
            skew: Arc::default(),
            rate: 1_000,
            gate: SuspendGate::default(),
        }
    }
}

impl SimClock {
    /// The clock of a node whose processes `gate` may stop.
    #[must_use]
    pub fn of_node(&self, gate: &SuspendGate) -> Self {
        Self { begun: self.begun, skew: Arc::default(), rate: self.rate, gate: gate.clone() }
    }

    /// The same clock, counting so many milliseconds in a true second.
    #[must_use]
    pub fn with_rate(self, rate: u64) -> Self {
        Self { rate, ..self }
    }

    /// The wall clock jumps; monotonic time does not.
    pub fn set_skew(&self, skew_ms: i64) {
        self.skew.store(skew_ms, Ordering::Relaxed);
    }
}

impl Clock for SimClock {
    fn now(&self) -> Timestamp {
        let true_now = START + Millis::from_duration(self.begun.elapsed());
        Timestamp(true_now.0.saturating_add_signed(self.skew.load(Ordering::Relaxed)))
    }

    fn monotonic(&self) -> Millis {
        Millis(Millis::from_duration(self.begun.elapsed()).0 * self.rate / 1_000)
    }

    async fn sleep_until(&self, at: Millis) {
        let wait = at.0.saturating_sub(self.monotonic().0).min(86_400_000);
        tokio::time::sleep(Duration::from_millis((wait * 1_000).div_ceil(self.rate))).await;
        self.gate.wait_until_resumed().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn passes_the_clock_suite() {
        let clock = SimClock::default();
        clock.set_skew(-20_000);
        crate::conformance::clock::check(&clock).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_suspended_node_sees_its_timers_when_it_resumes() {
        let gate = SuspendGate::default();
        let truth = SimClock::default();
        let clock = truth.of_node(&gate);
        clock.set_skew(-5_000);
        assert_eq!(clock.now().0 + 5_000, truth.now().0);
        gate.set_stopped(true);
        let sleeper = clock.clone();
        let slept = tokio::spawn(async move {
            sleeper.sleep_until(Millis(100)).await;
            sleeper.monotonic()
        });
        truth.sleep_until(Millis(30_000)).await;
        assert!(!slept.is_finished() && gate.is_stopped());
        gate.set_stopped(false);
        assert_eq!(slept.await.unwrap(), Millis(30_000));
    }
}
