//! A clock that runs only while the leader could hear its nodes. Their silence is measured by it.
//!
//! It advances with ticks that take the same path as the nodes' messages. The time by which a tick
//! is late doesn't count, because those messages may be waiting too.

use base::Millis;

/// The usual jitter of a timer, by which a tick may be late and still count in full.
const JITTER: Millis = Millis(50);
/// After a longer gap, nodes may have given up their sessions, and need time to open new ones.
const INTERRUPTION_MIN: Millis = Millis::from_secs(2);

/// The time that a leader has spent listening. Its methods take the monotonic time.
#[derive(Debug, Default)]
pub struct ListeningClock {
    listened: Millis,
    last_tick: Millis,
    /// How much later than [`Self::TICK`] the next tick is due.
    rest: Millis,
}

impl ListeningClock {
    pub const TICK: Millis = Millis(100);
    /// The longest time between ticks. With a heartbeat's period on top, a pause of this length
    /// still makes no node a suspect.
    pub const REST_MAX: Millis = Millis(1_000);

    #[must_use]
    pub fn new(monotonic: Millis) -> Self {
        Self { listened: Millis::ZERO, last_tick: monotonic, rest: Millis::ZERO }
    }

    #[must_use]
    pub fn read(&self, monotonic: Millis) -> Millis {
        Millis(self.listened.0 + self.gap(monotonic).0.min(Self::TICK.0 + self.rest.0 + JITTER.0))
    }

    pub fn tick(&mut self, monotonic: Millis) {
        self.listened = self.read(monotonic);
        self.last_tick = monotonic;
        self.rest = Millis::ZERO;
    }

    /// Puts the next tick off until the clock reads `deadline`, within the limits. Returns the time
    /// until then. Call this right after a tick.
    pub fn rest_until(&mut self, deadline: Millis) -> Millis {
        let period =
            deadline.0.saturating_sub(self.listened.0).clamp(Self::TICK.0, Self::REST_MAX.0);
        self.rest = Millis(period - Self::TICK.0);
        Millis(period)
    }

    /// `true` if the last tick was so long ago that the leader's knowledge is out of date.
    #[must_use]
    pub fn is_interrupted(&self, monotonic: Millis) -> bool {
        self.gap(monotonic) >= INTERRUPTION_MIN
    }

    fn gap(&self, monotonic: Millis) -> Millis {
        Millis(monotonic.0.saturating_sub(self.last_tick.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jitter_counts_and_a_pause_does_not() {
        let mut clock = ListeningClock::new(Millis(1_000));
        (1..=100).for_each(|tick| clock.tick(Millis(1_000 + tick * 110)));
        assert_eq!(clock.read(Millis(12_000)), Millis(11_000));
        assert!(!clock.is_interrupted(Millis(13_000)));

        assert!(clock.is_interrupted(Millis(72_000)));
        clock.tick(Millis(72_000));
        assert_eq!(clock.read(Millis(72_010)), Millis(11_160));
    }
}
