//! Decides when a command stops waiting for a service, from the managers' successive verdicts.

use base::Millis;

use super::ProgressState;

/// An obstacle that lasts this long without progress won't go away by itself.
const STUCK_AFTER: Millis = Millis::from_secs(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitResult {
    Wait,
    Succeeded,
    Failed,
}

/// What a waiting command remembers between its polls. All times are on one monotonic clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct Patience {
    blocked_since: Option<Millis>,
    most_ready: u64,
}

impl Patience {
    /// A blocked service fails the command once no further task has become ready for a while. For
    /// example, a deploy for which no node has room fails after 20 seconds.
    pub fn judge(&mut self, state: ProgressState, ready: u64, now: Millis) -> WaitResult {
        if state != ProgressState::Blocked || ready > self.most_ready {
            self.renew();
        }
        self.most_ready = self.most_ready.max(ready);

        match state {
            ProgressState::Working => WaitResult::Wait,
            ProgressState::Blocked => {
                self.blocked_since.get_or_insert(now);
                if Some(now) < self.ends_at() { WaitResult::Wait } else { WaitResult::Failed }
            }
            ProgressState::Failed => WaitResult::Failed,
            ProgressState::Done | ProgressState::AwaitingPromotion => WaitResult::Succeeded,
        }
    }

    /// Discounts the time for which the service has been blocked so far.
    pub fn renew(&mut self) {
        self.blocked_since = None;
    }

    /// When the command fails, if the service stays blocked.
    #[must_use]
    pub fn ends_at(&self) -> Option<Millis> {
        self.blocked_since.map(|since| Millis(since.0 + STUCK_AFTER.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_gives_up_once_it_has_been_blocked_without_progress() {
        let mut patience = Patience::default();
        let mut judge =
            |second, state, ready| patience.judge(state, ready, Millis::from_secs(second));

        assert_eq!(judge(0, ProgressState::Blocked, 0), WaitResult::Wait);
        assert_eq!(judge(19, ProgressState::Working, 0), WaitResult::Wait);
        assert_eq!(judge(30, ProgressState::Blocked, 0), WaitResult::Wait);
        assert_eq!(judge(50, ProgressState::Blocked, 1), WaitResult::Wait);
        assert_eq!(judge(69, ProgressState::Blocked, 1), WaitResult::Wait);
        assert_eq!(judge(70, ProgressState::Blocked, 1), WaitResult::Failed);
    }
}
