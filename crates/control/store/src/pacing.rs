//! Derives this manager's Raft timeouts from the delays that it has seen lately.
//!
//! The lease is four times the second longest delay of the last minute, within the configured
//! timing and [`LEASE_MAX`]. For example, replies that take a second give a lease of 4 s, while one
//! outage on a LAN changes nothing.
//!
//! Safety doesn't depend on any of this, so the managers need not agree. A quorum confirms each
//! read and write, and the leader renews other leases by the real age of that confirmation.

use std::collections::VecDeque;
use std::time::Duration;

use base::Millis;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::options::RaftTiming;
use crate::raft_types::Ballot;

/// A silent leader has to be replaced well before its nodes count as down.
const LEASE_MAX: Millis = Millis::from_secs(6);
const DELAYS_PER_LEASE: u32 = 4;
const MEMORY: Duration = Duration::from_secs(60);

pub(crate) struct Pacing {
    fastest: RaftTiming,
    state: Mutex<State>,
}

struct State {
    timing: RaftTiming,
    /// Only those that would raise the timing, the oldest first. They don't overlap.
    delays: VecDeque<Delay>,
    last_call: Option<(Ballot, Instant)>,
}

struct Delay {
    length: Duration,
    ended: Instant,
}

impl RaftTiming {
    /// The longest timeouts that this timing can grow to.
    pub(crate) fn slowest(self) -> Self {
        self.with_lease(LEASE_MAX)
    }

    fn with_lease(self, lease: Millis) -> Self {
        let election_max = lease.min(LEASE_MAX).max(self.election_max);
        let election_min = self.election_min.max(Millis(election_max.0 / 2));
        Self { election_min, election_max, ..self }
    }
}

impl Pacing {
    pub(crate) fn new(fastest: RaftTiming) -> Self {
        let state = State { timing: fastest, delays: VecDeque::new(), last_call: None };
        Self { fastest, state: Mutex::new(state) }
    }

    pub(crate) fn fastest(&self) -> RaftTiming {
        self.fastest
    }

    pub(crate) fn timing(&self) -> RaftTiming {
        self.state.lock().timing
    }

    /// How long a leader stays in office without a sign of life.
    pub(crate) fn lease(&self) -> Duration {
        self.timing().election_max()
    }

    /// When a leader that hasn't been replaced last called.
    pub(crate) fn last_call(&self) -> Option<Instant> {
        self.state.lock().last_call.map(|(_, at)| at)
    }

    /// A leader only sends a heartbeat once the last one is answered, so the gaps between its calls
    /// show a follower the round trip.
    pub(crate) fn note_call(&self, leader: Ballot) {
        let last = self.state.lock().last_call.replace((leader, Instant::now()));
        if let Some((_, at)) = last.filter(|(caller, _)| *caller == leader) {
            self.note_delay(at.elapsed().saturating_sub(self.fastest.heartbeat()));
        }
    }

    /// The leader's process has exited, so nobody has to wait for it.
    pub(crate) fn forget_leader(&self) {
        self.state.lock().last_call = None;
    }

    /// Two terms in which no leader commits anything double the timeouts.
    pub(crate) fn note_failed_election(&self) {
        self.note_delay(self.lease() * 2 / DELAYS_PER_LEASE);
    }

    /// Records a wait that has just ended. A request without a response says nothing about a link.
    pub(crate) fn note_delay(&self, length: Duration) {
        let mut state = self.state.lock();
        let is_long = length * DELAYS_PER_LEASE > self.fastest.election_max();
        if !is_long && state.delays.front().is_none_or(|it| it.ended.elapsed() < MEMORY) {
            return;
        }

        state.delays.retain(|it| it.ended.elapsed() < MEMORY);
        match state.delays.back_mut() {
            _ if !is_long => {}
            // One pause of this process delays every call that is under way.
            Some(last) if last.ended.elapsed() < length / 2 => {
                last.length = last.length.max(length)
            }
            _ => state.delays.push_back(Delay { length, ended: Instant::now() }),
        }

        let mut lengths = Vec::from_iter(state.delays.iter().map(|it| it.length));
        lengths.sort_unstable();
        let second = lengths.into_iter().rev().nth(1).unwrap_or_default();
        let timing = self.fastest.with_lease(Millis::from_duration(second * DELAYS_PER_LEASE));
        let before = std::mem::replace(&mut state.timing, timing);
        if (before == self.fastest) != (timing == self.fastest) {
            tracing::info!(lease_ms = timing.election_max.0, "Raft's timeouts have changed");
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    async fn wait(pacing: &Pacing, length: Duration) {
        advance(length).await;
        pacing.note_delay(length);
    }

    #[tokio::test(start_paused = true)]
    async fn the_lease_follows_repeated_delays_and_returns_after_a_minute() {
        let pacing = Pacing::new(RaftTiming::LAN);
        wait(&pacing, 20 * SECOND).await;
        pacing.note_delay(20 * SECOND);
        assert_eq!(pacing.timing(), RaftTiming::LAN, "both waits are one outage");

        wait(&pacing, SECOND).await;
        assert_eq!(pacing.lease(), 4 * SECOND);
        wait(&pacing, 10 * SECOND).await;
        assert_eq!(pacing.timing(), RaftTiming::LAN.slowest());

        advance(MEMORY).await;
        pacing.note_delay(Duration::ZERO);
        assert_eq!(pacing.timing(), RaftTiming::LAN);
    }

    #[tokio::test(start_paused = true)]
    async fn the_configured_timing_is_a_lower_bound() {
        let pacing = Pacing::new(RaftTiming::WAN);
        for _ in 0..3 {
            wait(&pacing, SECOND / 2).await;
        }
        assert_eq!(pacing.timing(), RaftTiming::WAN);
    }

    #[tokio::test(start_paused = true)]
    async fn repeated_elections_back_off() {
        let pacing = Pacing::new(RaftTiming::LAN);
        let mut leases = Vec::new();
        for _ in 0..10 {
            advance(pacing.lease()).await;
            pacing.note_failed_election();
            leases.push(pacing.timing().election_max.0);
        }
        assert_eq!(leases, [360, 720, 720, 1_440, 1_440, 2_880, 2_880, 5_760, 5_760, 6_000]);
    }
}
