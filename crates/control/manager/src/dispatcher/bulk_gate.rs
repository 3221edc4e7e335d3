//! Lets only a few sessions at a time send a large piece of the network map.
//!
//! When a thousand connections all have megabytes to encrypt, the runtime takes seconds to get to
//! any other task. Nodes would then give up their sessions for lack of a response to their pings,
//! and each would need the whole map again.

use std::sync::Arc;
use std::time::Duration;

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

#[derive(Debug)]
pub(crate) struct BulkGate {
    turns: Semaphore,
    /// Each session in line holds a reference.
    waiting: Arc<()>,
}

impl Default for BulkGate {
    fn default() -> Self {
        Self { turns: Semaphore::new(TURNS_AT_ONCE), waiting: Arc::default() }
    }
}

impl BulkGate {
    /// Returns the message once it may be sent. The turn ends before any of it is written, so a
    /// node that doesn't read can't hold up the others.
    pub(crate) async fn pass(self: Arc<Self>, message: ManagerMessage) -> ManagerMessage {
        if let Some(Out::NetworkMap(map)) = &message.message
            && map.encoded_len() >= BULK_BYTES_MIN
        {
            let _counted = Arc::clone(&self.waiting);
            let _turn = tokio::time::timeout(WAIT_MAX, self.turns.acquire()).await;
            // The runtime serves its other tasks and its sockets first.
            tokio::task::yield_now().await;
        }
        message
    }

    pub(super) fn is_congested(&self) -> bool {
        Arc::strong_count(&self.waiting) > WAITING_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_session_that_gets_no_turn_sends_anyway() {
        let gate = Arc::new(BulkGate::default());
        let _taken = gate.turns.acquire_many(TURNS_AT_ONCE as u32).await.unwrap();
        let shared = vec![vec![0; BULK_BYTES_MIN].into()];
        let map = wire::v1::NetworkMap { shared, ..Default::default() };

        let passing =
            Arc::clone(&gate).pass(ManagerMessage { message: Some(Out::NetworkMap(map)) });
        assert!(tokio::time::timeout(WAIT_MAX * 10, passing).await.is_ok());
    }
}
