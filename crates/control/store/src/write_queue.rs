//! Hands proposals to openraft in order, and in groups if there are many.
//!
//! openraft only batches the proposals that are waiting for it. Its thread has a higher priority
//! than the proposers, so it would take each one at once, and pay for a round of messages and syncs
//! on every manager.

use std::sync::Arc;
use std::time::Duration;

use openraft::impls::ProgressResponder;
use openraft::raft::ClientWriteResult;
use tokio::sync::mpsc;

use crate::machine::Machine;
use crate::raft_types::{Leader, Payload, Types};
use crate::store::RaftOf;

const QUEUED_MAX: usize = 4_096;
/// With fewer proposers, none of them waits for others.
const GROUP_PROPOSERS_MIN: usize = 16;
const GROUP_DELAY: Duration = Duration::from_millis(2);

struct Write {
    payload: Payload,
    leader: Option<Leader>,
    responder: ProgressResponder<Types, ClientWriteResult<Types>>,
}

pub(crate) struct WriteQueue {
    writes: mpsc::Sender<Write>,
    /// Each proposer holds a reference until it has its result.
    proposers: Arc<()>,
}

impl WriteQueue {
    /// Returns the queue, and the loop that must run on Raft's thread.
    pub(crate) fn new<M: Machine>(raft: RaftOf<M>) -> (Self, impl Future<Output = ()>) {
        let (writes, mut queued) = mpsc::channel(QUEUED_MAX);
        let proposers = Arc::new(());
        let counted = Arc::downgrade(&proposers);

        let forward = async move {
            let mut group = Vec::new();
            while queued.recv_many(&mut group, QUEUED_MAX).await > 0 {
                for Write { payload, leader, responder } in group.drain(..) {
                    let mut request = raft.write(payload).responder(responder);
                    if let Some(leader) = leader {
                        request = request.with_leader(leader);
                    }
                    // If openraft has stopped, the dropped responder tells the proposer.
                    let _ = tokio::task::unconstrained(request.into_future()).await;
                }
                if counted.strong_count() > GROUP_PROPOSERS_MIN {
                    tokio::time::sleep(GROUP_DELAY).await;
                }
            }
        };
        (Self { writes, proposers }, forward)
    }

    /// Returns `None` if openraft has stopped. It compares `leader` where it appends, so no
    /// election can come between the two.
    pub(crate) async fn write(
        &self,
        payload: Payload,
        leader: Option<Leader>,
    ) -> Option<ClientWriteResult<Types>> {
        let _counted = Arc::clone(&self.proposers);
        let (responder, result) = ProgressResponder::complete_only();
        self.writes.send(Write { payload, leader, responder }).await.ok()?;
        result.await.ok()
    }
}
