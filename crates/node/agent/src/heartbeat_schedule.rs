//! Decides when the next heartbeat is due.
//!
//! The period always counts from the latest heartbeat. If each late reply caused a heartbeat of its
//! own, a leader that has fallen behind would never catch up.

use base::Millis;
use types::limits::IDLE_BEAT_PERIOD_MAX;

/// The heartbeat timing of one session. All times are monotonic.
#[derive(Debug, Clone, Copy)]
pub struct HeartbeatSchedule {
    last_sent: Millis,
    /// The period that the manager last asked for.
    requested: Option<Millis>,
}

impl HeartbeatSchedule {
    /// Starts the schedule of a session that opens `now`.
    pub fn new(now: Millis) -> Self {
        Self { last_sent: now, requested: None }
    }

    /// Records that a heartbeat was sent.
    pub fn sent(&mut self, now: Millis) {
        self.last_sent = now;
    }

    /// Uses the period in a manager's reply. Zero leaves the choice to the node.
    pub fn follow(&mut self, period: Millis) {
        self.requested = (period.0 > 0).then_some(period.min(IDLE_BEAT_PERIOD_MAX));
    }

    /// Returns when the next heartbeat is due. `own` is the period if the manager names none, and
    /// the longest one if the node `has_lease`, which only replies extend.
    pub fn due(&self, own: Millis, has_lease: bool) -> Millis {
        let requested = self.requested.filter(|period| !has_lease || *period < own);
        Millis(self.last_sent.0 + requested.unwrap_or(own).0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: Millis = Millis(1_000);

    #[test]
    fn late_replies_cause_no_extra_heartbeats() {
        let mut schedule = HeartbeatSchedule::new(Millis::ZERO);
        schedule.follow(Millis(5_000));
        for unanswered in [5_000, 10_000, 15_000] {
            assert_eq!(schedule.due(OWN, false), Millis(unanswered));
            schedule.sent(Millis(unanswered));
        }
        for _ in 0..3 {
            schedule.follow(Millis(5_000));
            assert_eq!(schedule.due(OWN, false), Millis(20_000));
        }
    }

    #[test]
    fn the_requested_period_is_limited() {
        for (requested, has_lease, due) in
            [(0, false, 1_000), (60_000, false, 5_000), (5_000, true, 1_000), (970, true, 970)]
        {
            let mut schedule = HeartbeatSchedule::new(Millis::ZERO);
            schedule.follow(Millis(requested));
            assert_eq!(schedule.due(OWN, has_lease), Millis(due), "{requested} {has_lease}");
        }
    }
}
