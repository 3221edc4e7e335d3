//! A delay that doubles with each attempt, up to a limit.

use std::time::Duration;

use base::Millis;

#[derive(Clone, Debug)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    current: Duration,
}

impl Backoff {
    #[must_use]
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { first, max, current: first }
    }

    #[must_use]
    pub const fn from_millis(first: Millis, max: Millis) -> Self {
        Self::new(first.as_duration(), max.as_duration())
    }

    #[must_use]
    pub const fn delay(&self) -> Duration {
        self.current
    }

    pub fn grow(&mut self) {
        self.current = self.current.saturating_mul(2).min(self.max);
    }

    /// Returns the current delay, and doubles it for the next call.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.current;
        self.grow();
        delay
    }

    pub const fn reset(&mut self) {
        self.current = self.first;
    }

    /// Changes the limit, from the next doubling on.
    pub const fn set_max(&mut self, max: Duration) {
        self.max = max;
    }

    /// The delay after this many doublings, for callers that count their own attempts.
    #[must_use]
    pub fn after(&self, doublings: u32) -> Duration {
        self.first.saturating_mul(2_u32.saturating_pow(doublings)).min(self.max)
    }

    /// Like [`Self::after`], for callers that wait on a clock in milliseconds.
    #[must_use]
    pub fn millis_after(&self, doublings: u32) -> Millis {
        Millis::from_duration(self.after(doublings))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_doubles_up_to_the_limit_until_it_is_reset() {
        let mut backoff = Backoff::from_millis(Millis(100), Millis(500));
        for (doublings, expected) in (0..).zip([100, 200, 400, 500, 500].map(Millis)) {
            assert_eq!(backoff.next_delay(), expected.as_duration());
            assert_eq!(backoff.millis_after(doublings), expected);
        }
        assert_eq!(backoff.millis_after(u32::MAX), Millis(500));

        backoff.set_max(Duration::from_millis(300));
        assert_eq!([(); 2].map(|()| backoff.next_delay().as_millis()), [500, 300]);
        backoff.reset();
        assert_eq!(backoff.delay().as_millis(), 100);
    }
}
