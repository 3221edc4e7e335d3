//! Lets only a few sessions at a time send a large piece of the network map.
//!
//! When a thousand connections all have megabytes to encrypt, the runtime takes seconds to get to
//! any other task. Nodes would then give up their sessions for lack of a response to their pings,
//! and each would need the whole map again.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::Semaphore;
use wire::v1::ManagerMessage;
use wire::v1::manager_message::Message as Out;

const BULK_BYTES_MIN: usize = 16 * 1024;
const TURNS_AT_ONCE: usize = 8;
/// A runtime that is busy with other work grants few turns, and a node that gets no message for
/// several heartbeats ends its session.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// With more sessions in line, the leader is the bottleneck.
const WAITING_MAX: usize = 32;
/// A session whose node doesn't read is no longer polled, so it can stay in line for much longer
/// than [`WAIT_MAX`]. It must not hold up the updates for other nodes.
const STALLED_AFTER: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(crate) struct BulkGate {
    turns: Semaphore,
    /// When each session got in line, and a reference that dies when it leaves.
    waiting: Mutex<Vec<(Instant, Weak<()>)>>,
}

impl Default for BulkGate {
    fn default() -> Self {
        Self { turns: Semaphore::new(TURNS_AT_ONCE), waiting: Mutex::default() }
    }
}

impl BulkGate {
    /// Returns the message once it may be sent. The turn ends before any of it is written.
    pub(crate) async fn pass(self: Arc<Self>, message: ManagerMessage) -> ManagerMessage {
        if let Some(Out::NetworkMap(map)) = &message.message
            && map.encoded_len() >= BULK_BYTES_MIN
        {
            let place = Arc::new(());
            self.waiting.lock().push((Instant::now(), Arc::downgrade(&place)));
            let _turn = tokio::time::timeout(WAIT_MAX, self.turns.acquire()).await;
            // The runtime serves its other tasks and its sockets first.
            tokio::task::yield_now().await;
        }
        message
    }

    pub(super) fn is_congested(&self) -> bool {
        self.is_congested_at(Instant::now())
    }

    fn is_congested_at(&self, now: Instant) -> bool {
        let mut waiting = self.waiting.lock();
        waiting.retain(|(since, place)| place.strong_count() > 0 && now < *since + STALLED_AFTER);
        waiting.len() >= WAITING_MAX
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    fn large_message() -> ManagerMessage {
        let shared = vec![vec![0; BULK_BYTES_MIN].into()];
        let map = wire::v1::NetworkMap { shared, ..Default::default() };
        ManagerMessage { message: Some(Out::NetworkMap(map)) }
    }

    #[tokio::test]
    async fn a_session_that_gets_no_turn_sends_anyway() {
        let gate = Arc::new(BulkGate::default());
        let _taken = gate.turns.acquire_many(TURNS_AT_ONCE as u32).await.unwrap();

        let passing = Arc::clone(&gate).pass(large_message());
        assert!(tokio::time::timeout(WAIT_MAX * 10, passing).await.is_ok());
    }

    #[tokio::test]
    async fn sessions_that_are_no_longer_polled_stop_counting() {
        let gate = Arc::new(BulkGate::default());
        let started = Instant::now();
        let pass = |_| Box::pin(Arc::clone(&gate).pass(large_message()));
        let mut stalled: Vec<_> = (0..WAITING_MAX).map(pass).collect();
        assert!(stalled.iter_mut().all(|passing| passing.now_or_never().is_none()));

        assert!(gate.is_congested_at(started));
        assert!(!gate.is_congested_at(Instant::now() + STALLED_AFTER));
    }
}
