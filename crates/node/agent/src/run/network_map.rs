//! Applies the managers' network map updates, one at a time and in order.
//!
//! A failed update is retried until it succeeds or a full update replaces it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use base::{Millis, chain};
use interfaces::network::NodeNetworking;
use interfaces::runtime::ContainerBackend;
use interfaces::{Clock, SessionDialer};
use parking_lot::Mutex;
use slices::SliceUpdate;
use supervision::Backoff;
use tokio::sync::{Notify, watch};
use types::{Fault, NetworkMapUpdate};
use wire::v1::node_message::Message as Out;
use wire::v1::{self, ManagerMessage, NodeMessage};

use super::{Agent, Connection};
use crate::logs::LogUplink;
use crate::task::{TaskContext, TaskUpdate};

/// Queue capacity. On overflow the session restarts and gets one full update.
const QUEUE_MAX: usize = 256;
/// Initial and maximum delay before retrying a failed update.
const RETRY: Backoff = Backoff::from_millis(Millis(100), Millis::from_secs(5));

/// A queued update.
struct Item {
    /// Sequence number of the update within this process.
    number: u64,
    epoch: u64,
    update: NetworkMapUpdate,
}

/// Updates that wait to be applied to the node's network.
#[derive(Default)]
pub(crate) struct Queue {
    items: Mutex<VecDeque<Item>>,
    filled: Notify,
    /// The last attempt to apply an update has failed.
    is_failing: AtomicBool,
}

impl Queue {
    /// Returns `false` if the queue is full. A full update replaces all earlier ones.
    fn push(&self, item: Item) -> bool {
        let mut items = self.items.lock();
        if item.update.full {
            items.clear();
        }
        if items.len() >= QUEUE_MAX {
            return false;
        }
        items.push_back(item);
        self.filled.notify_one();
        true
    }

    async fn pop(&self) -> Item {
        loop {
            if let Some(item) = self.items.lock().pop_front() {
                return item;
            }
            self.filled.notified().await;
        }
    }

    fn has_full(&self) -> bool {
        self.items.lock().iter().any(|item| item.update.full)
    }
}

/// Applies queued updates until the agent aborts it.
pub(crate) async fn apply_queued<R: ContainerBackend, N: NodeNetworking, C: Clock>(
    node: Arc<TaskContext<R, N, C>>,
    queue: Arc<Queue>,
    carried: watch::Sender<u64>,
) {
    loop {
        let item = queue.pop().await;
        let epoch = item.epoch;
        let index = item.update.index;
        if try_until_done(&node, &queue, item.update).await {
            carried.send_replace(item.number);
            // Sending fails only if the agent has stopped.
            let _ = node.updates.send(TaskUpdate::Programmed { epoch, index }).await;
        }
    }
}

/// Retries until the update is applied. Returns `false` if a full update supersedes it.
async fn try_until_done<R: ContainerBackend, N: NodeNetworking, C: Clock>(
    node: &TaskContext<R, N, C>,
    queue: &Queue,
    update: NetworkMapUpdate,
) -> bool {
    let mut failures: u32 = 0;
    loop {
        // Many nodes get the same map, so one that causes a panic must not make them exit.
        let result = supervision::catch_future(node.network.update(update.clone())).await;
        queue.is_failing.store(!matches!(result, Ok(Ok(_))), Ordering::Relaxed);
        let error = match result {
            Ok(Ok(_)) => return true,
            Ok(Err(error)) => chain(&error).to_string(),
            Err(panic) => panic.to_string(),
        };
        tracing::warn!(%error, failures, "cannot configure the networks; retrying");
        let wait = RETRY.millis_after(failures);
        failures += 1;
        let at = Millis(node.clock.monotonic().0 + wait.0);
        node.clock.sleep_until(at).await;
        if queue.has_full() {
            return false;
        }
    }
}

impl<R, N, C, D> Agent<R, N, C, D>
where
    R: ContainerBackend,
    N: NodeNetworking,
    C: Clock,
    D: SessionDialer<NodeMessage, ManagerMessage> + LogUplink,
{
    /// Returns the slices that a new session doesn't have to send again.
    pub(super) fn resume_network_map(&mut self) -> v1::SliceInventory {
        // An update that keeps failing can only be skipped by a full one.
        if self.map_queue.is_failing.load(Ordering::Relaxed) {
            self.slices.restart();
        }
        (&self.slices.inventory()).into()
    }

    /// Collects the messages of an update, then queues the parts that it changes.
    pub(super) fn receive_slices(&mut self, message: v1::SliceUpdate) {
        let Connection::Up(session) = &mut self.connection else { return };
        let v1::SliceUpdate { epoch, more, .. } = message;
        let piece = match SliceUpdate::try_from(message) {
            Ok(piece) => piece,
            Err(fault) => return self.reject_network_map(&fault),
        };
        match &mut session.slices {
            Some(gathered) => gathered.join(piece),
            none => *none = Some(piece),
        }

        let Some(update) = session.slices.take_if(|_| !more) else { return };
        match self.slices.apply(update, self.node.clock.monotonic()) {
            Ok(update) => self.queue_network_map(epoch, update),
            Err(fault) => self.reject_network_map(&fault),
        }
    }

    fn queue_network_map(&mut self, epoch: u64, update: NetworkMapUpdate) {
        self.network_maps += 1;
        if !self.map_queue.push(Item { number: self.network_maps, epoch, update }) {
            self.slices.restart();
            self.close_session("too many pending network updates");
        }
    }

    fn reject_network_map(&mut self, fault: &Fault) {
        tracing::error!(%fault, "received an invalid network map");
        self.close_session("received an invalid network map");
    }

    /// Reports to the manager how much of the network map has been applied.
    pub(super) fn programmed(&mut self, epoch: u64, index: u64) {
        self.send(Out::Programmed(v1::Programmed { epoch, index }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(number: u64, full: bool) -> Item {
        let update = NetworkMapUpdate { full, ..NetworkMapUpdate::default() };
        Item { number, epoch: 0, update }
    }

    #[tokio::test]
    async fn a_full_update_replaces_earlier_ones() {
        let queue = Queue::default();
        for number in 0..QUEUE_MAX as u64 {
            assert!(queue.push(item(number, false)));
        }
        assert!(!queue.push(item(999, false)), "the queue is bounded");
        assert!(queue.push(item(1_000, true)) && queue.has_full());
        assert!(queue.push(item(1_001, false)));
        assert_eq!((queue.pop().await.number, queue.pop().await.number), (1_000, 1_001));
    }
}
