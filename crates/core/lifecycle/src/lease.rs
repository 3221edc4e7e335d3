//! Prevents two writers on a replicated volume.
//!
//! Each reply to the primary commits the standby not to take over until the primary's lease has
//! expired. Once the standby has decided to take over it stops replying, so that the lease runs
//! out.

use base::Millis;
use types::volume_policy::LEASE_PROMISE;

/// The standby's promise not to promote its copy. Times are from `Clock::monotonic`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeasePromise {
    until: Millis,
    is_closed: bool,
}

impl LeasePromise {
    /// Starts with a full promise, because the previous daemon may have made one just before it
    /// exited.
    #[must_use]
    pub fn new(now: Millis) -> Self {
        Self { until: Millis(now.0 + LEASE_PROMISE.0), is_closed: false }
    }

    /// Renews the promise before a reply to the primary. Returns `false` if no reply may be sent.
    #[must_use]
    pub fn renew(&mut self, now: Millis) -> bool {
        if !self.is_closed {
            *self = Self::new(now);
        }
        !self.is_closed
    }

    /// Stops all replies, and returns the earliest time at which the copy may be promoted.
    #[must_use]
    pub fn close(&mut self) -> Millis {
        self.is_closed = true;
        self.until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn promotion_waits_a_full_promise_after_the_last_reply() {
        let mut word = LeasePromise::new(Millis(1_000));
        assert!(word.renew(Millis(4_000)));
        assert_eq!(word.close(), Millis(19_750));
        assert!(!word.renew(Millis(5_000)));
        assert_eq!(word.close(), Millis(19_750));
    }
}
