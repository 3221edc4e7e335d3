//! Hands proposals to openraft in order, and in groups if there are many.
//!
//! openraft only batches the proposals that are waiting for it. Its thread has a higher priority
//! than the proposers, so it would take each one at once, and pay for a round of messages and syncs
//! on every manager. So only two groups are under way at a time, and the proposals that arrive
//! meanwhile form the next. The slower the commits are, the larger the groups get.

use futures::future::select_all;
use openraft::impls::ProgressResponder;
use openraft::raft::ClientWriteResult;
use tokio::sync::{mpsc, oneshot};

use crate::machine::Machine;
use crate::raft_types::{Leader, Payload, Types};
use crate::store::RaftOf;

const QUEUED_MAX: usize = 4_096;
/// One group is replicated while the other is applied.
const GROUPS_IN_FLIGHT_MAX: usize = 2;

struct Write {
    payload: Payload,
    leader: Option<Leader>,
    responder: ProgressResponder<Types, ClientWriteResult<Types>>,
    /// Closes once the proposer has its result, or has given up.
    proposer: oneshot::Sender<()>,
}

pub(crate) struct WriteQueue {
    writes: mpsc::Sender<Write>,
}

impl WriteQueue {
    /// Returns the queue, and the loop that must run on Raft's thread.
    pub(crate) fn new<M: Machine>(raft: RaftOf<M>) -> (Self, impl Future<Output = ()>) {
        let (writes, mut queued) = mpsc::channel(QUEUED_MAX);
        let forward = async move {
            let mut group = Vec::new();
            let mut in_flight: Vec<oneshot::Sender<()>> = Vec::new();
            while queued.recv_many(&mut group, QUEUED_MAX).await > 0 {
                in_flight.retain(|last| !last.is_closed());
                if in_flight.len() >= GROUPS_IN_FLIGHT_MAX {
                    // After an election, the older group may stay undecided for a long time.
                    select_all(in_flight.iter_mut().map(|last| Box::pin(last.closed()))).await;
                    group.extend((0..queued.len()).map_while(|_| queued.try_recv().ok()));
                }
                in_flight.extend(submit::<M>(&raft, std::mem::take(&mut group)).await);
            }
        };
        (Self { writes }, forward)
    }

    /// Returns `None` if openraft has stopped. It compares `leader` where it appends, so no
    /// election can come between the two.
    pub(crate) async fn write(
        &self,
        payload: Payload,
        leader: Option<Leader>,
    ) -> Option<ClientWriteResult<Types>> {
        let (proposer, _is_waiting) = oneshot::channel();
        let (responder, result) = ProgressResponder::complete_only();
        self.writes.send(Write { payload, leader, responder, proposer }).await.ok()?;
        result.await.ok()
    }
}

/// Returns the last proposer of the group, whose result comes last.
async fn submit<M: Machine>(raft: &RaftOf<M>, group: Vec<Write>) -> Option<oneshot::Sender<()>> {
    let mut last = None;
    for Write { payload, leader, responder, proposer } in group {
        let mut request = raft.write(payload).responder(responder);
        if let Some(leader) = leader {
            request = request.with_leader(leader);
        }
        // If openraft has stopped, the dropped responder tells the proposer.
        let _ = tokio::task::unconstrained(request.into_future()).await;
        last = Some(proposer);
    }
    last
}
