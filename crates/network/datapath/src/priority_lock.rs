//! Serializes changes to the node's data path, and lets urgent ones go first.
//!
//! The kernel has a single lock for all of this anyway. An urgent change waits for at most one
//! other, because managers stop a task ten seconds after telling the nodes to drain it, whether or
//! not they have.

use std::sync::Arc;

use tokio::sync::{Mutex, OwnedMutexGuard};

/// An async lock, so waiting for it costs no thread.
#[derive(Debug, Default)]
pub(crate) struct PriorityLock {
    inner: Arc<Mutex<()>>,
    /// Ordinary changes queue here, so only one of them at a time waits for the inner lock.
    outer: Arc<Mutex<()>>,
}

/// Its holder may change the node.
pub(crate) struct PriorityGuard {
    _inner: OwnedMutexGuard<()>,
    _outer: Option<OwnedMutexGuard<()>>,
}

impl PriorityLock {
    pub(crate) async fn lock(&self) -> PriorityGuard {
        let outer = Arc::clone(&self.outer).lock_owned().await;
        PriorityGuard { _inner: Arc::clone(&self.inner).lock_owned().await, _outer: Some(outer) }
    }

    /// Goes ahead of the other waiters, except for one that may already be at the inner lock.
    pub(crate) async fn lock_urgent(&self) -> PriorityGuard {
        PriorityGuard { _inner: Arc::clone(&self.inner).lock_owned().await, _outer: None }
    }

    /// Stands in for a long queue of ordinary changes.
    #[cfg(test)]
    pub(crate) async fn block_ordinary_changes(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.outer).lock_owned().await
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    #[tokio::test]
    async fn an_urgent_change_waits_only_for_the_current_one() {
        let gate = Arc::new(PriorityLock::default());
        let order = Arc::new(Mutex::new(Vec::new()));
        let under_way = gate.lock().await;
        let mut all = Vec::new();
        for name in ["second", "third", "first"] {
            let gate = Arc::clone(&gate);
            let order = Arc::clone(&order);
            all.push(tokio::spawn(async move {
                let is_first = name == "first";
                let turn = if is_first { gate.lock_urgent().await } else { gate.lock().await };
                order.lock().push(name);
                drop(turn);
            }));
            // Make sure that it is waiting before the next one arrives.
            tokio::task::yield_now().await;
        }
        assert!(order.lock().is_empty(), "one change at a time");
        drop(under_way);
        for item in all {
            item.await.unwrap();
        }
        assert_eq!(*order.lock(), ["first", "second", "third"]);
    }
}
