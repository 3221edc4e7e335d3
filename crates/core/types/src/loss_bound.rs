//! The arithmetic that makes `shoal.max-loss` a bound.
//!
//! A primary that has lost contact keeps running its tasks until their lease expires, and a
//! failover loses those writes too. So the primary pauses its tasks at [`pause_at`], and the
//! managers compute the worst case with [`Outage::loss`]. The two have to agree, which is why they
//! share this module.

use base::Millis;

use crate::VolumePolicy;
use crate::volume_policy::LEASE_PROMISE;

/// When a primary must pause its tasks, by its own monotonic clock. `synced` is the moment of the
/// last sync that the standby confirmed, and `asked` is when the primary sent the last request that
/// the standby acknowledged. An acknowledgement allows a little more time even if syncs are late,
/// because the standby then knows that it is behind.
#[must_use]
pub fn pause_at(max_loss: Millis, synced: Option<Millis>, requested: Millis) -> Millis {
    let after = |start: Millis, span: Millis| Millis(start.0 + span.0 - margin(span).0);
    let by_answer = after(requested, ack_grace(max_loss));
    synced.map_or(by_answer, |synced| after(synced, max_loss).max(by_answer))
}

/// The age of a copy at which the managers give up on the limit, so that tasks keep running when
/// the standby is down. It leaves time to tell the primary before it pauses them.
#[must_use]
pub fn late_after(max_loss: Millis) -> Millis {
    Millis(max_loss.0.saturating_sub((max_loss.0 / 6).max(1_200)))
}

/// The age of a copy at which a primary starts to test its disk. A disk that hangs must be found
/// well before [`late_after`].
#[must_use]
pub fn overdue_after(policy: &VolumePolicy) -> Millis {
    let period = policy.sync_period().0;
    Millis(period + (late_after(policy.max_loss).0.saturating_sub(period) / 4).min(4_000))
}

/// `true` if a standby whose copy has this age can answer its primary, and still lose no more than
/// `max_loss` in a failover.
#[must_use]
pub fn is_answer_in_time(max_loss: Millis, copy_age: Millis) -> bool {
    copy_age.0.saturating_add(ack_grace(max_loss).0) <= max_loss.0
}

/// What the managers know about a primary that has stopped answering. All spans end now.
#[derive(Clone, Copy, Debug)]
pub struct Outage {
    pub copy_age: Millis,
    /// Time since the standby last answered the primary.
    pub standby_silence: Millis,
    /// Time since any leader can last have renewed the primary's lease.
    pub manager_silence: Millis,
    /// The `shoal.max-loss` that the primary is known to enforce.
    pub enforced: Option<Millis>,
}

impl Outage {
    /// The longest span of writes that the copy can lack.
    #[must_use]
    pub fn loss(self) -> Millis {
        let until = |silence: Millis, span: Millis| {
            Millis(self.copy_age.0.saturating_add(span.0).saturating_sub(silence.0))
        };
        let by_lease = until(self.standby_silence.min(self.manager_silence), LEASE_PROMISE);
        let by_pause =
            self.enforced.map(|limit| limit.max(until(self.standby_silence, ack_grace(limit))));
        by_pause.map_or(by_lease, |by_pause| by_pause.min(by_lease))
    }
}

/// `true` if a primary that failed now would fail over automatically. `lag` is the age that the
/// copy had when the standby last answered the primary, according to its latest report.
#[must_use]
pub fn allows_failover(policy: &VolumePolicy, lag: Millis, is_enforced: bool) -> bool {
    // The lag may have grown since that report. A small limit leaves little room to allow for that.
    let limit = policy.max_loss;
    let slack = limit.0.saturating_sub(ack_grace(limit).0 + policy.sync_period().0);
    let lag = lag.0.saturating_add((slack / 3).min(REPORT_AGE_MAX.0));

    // The primary may be the leader too, and its successor can't tell when it last renewed a lease.
    let outage = Outage {
        copy_age: Millis(lag.saturating_add(ELECTION_ALLOWANCE.0)),
        standby_silence: ELECTION_ALLOWANCE,
        manager_silence: Millis::ZERO,
        enforced: is_enforced.then_some(limit),
    };
    outage.loss() <= limit
}

const REPORT_AGE_MAX: Millis = Millis::from_secs(2);
/// An election, and the time for which the old leader may have kept renewing leases.
const ELECTION_ALLOWANCE: Millis = Millis::from_secs(5);

/// Requests are a second apart, so a shorter grace would pause tasks between two acknowledgements.
fn ack_grace(max_loss: Millis) -> Millis {
    Millis((max_loss.0 / 6).max(1_700))
}

/// Allows for clocks whose rates differ by 5 %, and for the time that a freeze takes.
fn margin(span: Millis) -> Millis {
    Millis(span.0 / 20 + 100)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volume_policy::LEASE;

    #[test]
    fn the_reported_loss_covers_every_write_until_the_pause_or_the_kill() {
        let synced = Millis(100_000);
        let now = 1_000_000;
        for max_loss in [3, 5, 15, 30, 600].map(Millis::from_secs) {
            for (standby, manager) in (0..40).flat_map(|a| (0..40).map(move |b| (a * 700, b * 900)))
            {
                let requested = Millis(synced.0 + standby);
                let killed = synced.0 + standby.max(manager) + LEASE.0;
                let paused = pause_at(max_loss, Some(synced), requested).0;
                let outage = Outage {
                    copy_age: Millis(now - synced.0),
                    standby_silence: Millis(now - requested.0),
                    manager_silence: Millis(now - synced.0 - manager),
                    enforced: Some(max_loss),
                };
                assert!(outage.loss().0 >= paused.min(killed) - synced.0, "{outage:?}");
                assert!(Outage { enforced: None, ..outage }.loss().0 >= killed - synced.0);
            }
        }
    }

    #[test]
    fn syncs_on_schedule_always_allow_a_failover() {
        for max_loss in [3, 5, 15, 30, 600].map(Millis::from_secs) {
            let policy = VolumePolicy { max_loss, ..Default::default() };
            let period = policy.sync_period();
            assert!(allows_failover(&policy, Millis(period.0 + 200), true));
            assert!(!allows_failover(&policy, Millis(max_loss.0 - 1_000), true));

            let outage = Outage {
                copy_age: Millis(60_000 + period.0 + 250),
                standby_silence: Millis(60_000),
                // A new leader knows nothing about the time before its election.
                manager_silence: Millis::ZERO,
                enforced: Some(max_loss),
            };
            assert_eq!(outage.loss().min(max_loss), outage.loss());
            assert!(late_after(max_loss).0 > period.0 + 500);
        }
    }
}
